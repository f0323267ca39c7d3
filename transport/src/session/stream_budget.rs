//! Reserves memory for the receive windows of streams, so that data which a peer has credit for always fits.
//!
//! ```text
//! 0                                                       limit
//! ├─ initial windows ──────────────────────────┬─ growth ─────┤
//! ├─ internal ───┤ at most
//! ```
//!
//! Credit cannot be taken back, so a full budget refuses new connections and further growth. It never affects an open
//! stream, and never refuses a stream that the cluster itself needs.

use longshore_wire::frame::MIN_WINDOW_BYTES;
use longshore_wire::{Code, Failure, class};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const DEFAULT_LIMIT_BYTES: usize = 256 * 1024 * 1024;
const WINDOW_BYTES: usize = MIN_WINDOW_BYTES as usize;

/// A memory limit for the receive windows of streams. Clones share the limit. Nothing is allocated until data arrives.
#[derive(Debug, Clone)]
pub struct StreamBudget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// In bytes.
    limit: usize,
    usage: Mutex<Usage>,
}

/// The reserved bytes of a budget.
#[derive(Debug, Default)]
struct Usage {
    initial_windows: usize,
    /// The part of `initial_windows` that belongs to internal streams.
    internal_windows: usize,
    growth: usize,
}

/// What a stream is for, which decides what happens to it when the budget is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A connection to a service, or an API caller's connection to a port or file of a worker. It is refused.
    Connection,
    /// A tunnel, download, snapshot or other stream of the cluster itself. It opens without a reservation.
    Internal,
}

impl Purpose {
    pub(super) fn of(class: &str) -> Self {
        if [class::FORWARD, class::FILE_READ, class::DATA_READ, class::SERVICE, class::LANE].contains(&class) {
            Self::Connection
        } else {
            Self::Internal
        }
    }
}

/// One stream's part of a budget, which is returned on drop.
#[derive(Debug)]
pub(super) struct Reservation {
    budget: StreamBudget,
    pub(super) purpose: Purpose,
    /// Whether the initial window is reserved. False for an internal stream that did not fit.
    pub(super) has_initial_window: bool,
    growth: u32,
}

impl Default for StreamBudget {
    fn default() -> Self {
        Self::new(DEFAULT_LIMIT_BYTES)
    }
}

impl StreamBudget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Shared { limit, usage: Mutex::default() }))
    }

    /// Creates a budget in which one session can carry `count` connections. It is no smaller than the default.
    pub fn for_connections(count: u32) -> Self {
        Self::new((count as usize).saturating_mul(2 * WINDOW_BYTES).max(DEFAULT_LIMIT_BYTES))
    }

    /// Returns the size of the budget, in bytes.
    pub fn limit(&self) -> usize {
        self.0.limit
    }

    /// Returns the number of reserved bytes.
    pub fn reserved(&self) -> usize {
        let usage = self.usage();
        usage.initial_windows + usage.growth
    }

    /// Returns how many connections one side of a session may open. Their initial windows take half of the budget.
    pub(super) fn max_connections(&self) -> u32 {
        u32::try_from(self.0.limit / 2 / WINDOW_BYTES).unwrap_or(u32::MAX)
    }

    /// Reserves the initial window of a new stream.
    ///
    /// # Errors
    /// Returns `busy` for a connection that does not fit.
    pub(super) fn reserve(&self, purpose: Purpose) -> Result<Reservation, Failure> {
        let quarter = self.0.limit / 4;
        let mut usage = self.usage();
        let mut fits = usage.initial_windows + WINDOW_BYTES <= 3 * quarter;
        if purpose == Purpose::Internal {
            fits &= usage.internal_windows + WINDOW_BYTES <= quarter;
        } else if !fits {
            let message = format!(
                "cannot open a connection: a node on its path has reserved all of its {} MiB for streams; close \
                 unused connections, or raise limits.stream_memory_mib on the control nodes",
                self.0.limit >> 20
            );
            return Err(Failure::new(Code::Busy, message));
        }
        if fits {
            usage.initial_windows += WINDOW_BYTES;
            if purpose == Purpose::Internal {
                usage.internal_windows += WINDOW_BYTES;
            }
        }
        Ok(Reservation { budget: self.clone(), purpose, has_initial_window: fits, growth: 0 })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reservation {
    /// Returns the bytes that the budget has for the growth of all windows.
    pub(super) fn growth_limit(&self) -> usize {
        self.budget.0.limit / 4
    }

    /// Returns the growth of all windows in the budget, in bytes.
    pub(super) fn total_growth(&self) -> usize {
        self.budget.usage().growth
    }

    /// Reserves up to `bytes` more, as long as the growth of all windows stays within `ceiling`. Returns how many.
    pub(super) fn grow(&mut self, bytes: u32, ceiling: usize) -> u32 {
        let mut usage = self.budget.usage();
        let available = ceiling.saturating_sub(usage.growth);
        let granted = bytes.min(u32::try_from(available).unwrap_or(u32::MAX));
        usage.growth += granted as usize;
        self.growth += granted;
        granted
    }

    /// Returns `bytes` of this stream's growth to the budget.
    pub(super) fn shrink(&mut self, bytes: u32) {
        self.growth -= bytes;
        self.budget.usage().growth -= bytes as usize;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usage = self.budget.usage();
        usage.growth -= self.growth as usize;
        if self.has_initial_window {
            usage.initial_windows -= WINDOW_BYTES;
            if self.purpose == Purpose::Internal {
                usage.internal_windows -= WINDOW_BYTES;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_refuses_connections_but_not_internal_streams() {
        let budget = StreamBudget::new(16 * WINDOW_BYTES);
        let internal: Vec<_> = (0..6).map(|_| budget.reserve(Purpose::Internal).unwrap()).collect();
        assert_eq!(internal.iter().filter(|reservation| reservation.has_initial_window).count(), 4);
        let connections: Vec<_> = std::iter::from_fn(|| budget.reserve(Purpose::Connection).ok()).collect();
        assert_eq!(connections.len(), 8);
        assert_eq!(budget.reserve(Purpose::Connection).unwrap_err().code, Code::Busy);
        drop((internal, connections));
        assert_eq!(budget.reserved(), 0);
    }
}
