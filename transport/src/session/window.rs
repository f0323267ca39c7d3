//! Sizes the receive window of a stream. Pure logic without IO.
//!
//! The receiver returns credit as it reads, half a window at a time. It grows the window while that is the bottleneck.
//! A stream that stalls keeps its growth, so the less a stream has shown that it is read, the less it may take.

use super::stream_budget::{Purpose, Reservation};
use longshore_wire::frame::{INITIAL_WINDOW_BYTES, MIN_WINDOW_BYTES};
use std::time::Duration;
use tokio::time::Instant;

/// The window that any busy stream gets if the budget allows it.
const BULK_WINDOW: u32 = 1024 * 1024;
/// Maximum receive window of one stream, in bytes.
const MAX_WINDOW: u32 = 16 * 1024 * 1024;
/// Maximum total growth of all receive windows of a session, in bytes.
const MAX_SESSION_GROWTH: u32 = 64 * 1024 * 1024;
/// Credit can take this long to return even in a LAN, while the processes on its way wait for a core.
const LAN_RTT: Duration = Duration::from_millis(2);
/// A stream is busy if half of its window is read within this time, or within two round trips.
const BUSY_READ_TIME: Duration = Duration::from_millis(100);
/// A stream is slow if reading half of its window takes longer than this, and longer than eight round trips.
const SLOW_READ_TIME: Duration = Duration::from_secs(1);
/// Socket buffers absorb less than this for a reader that never reads.
const STARTED_BYTES: u32 = 512 * 1024;
/// Socket buffers and a [`BULK_WINDOW`] on the next hop together absorb less than this.
const ESTABLISHED_BYTES: u32 = 2 * 1024 * 1024;

/// The claim of a stream to the budget for growth, from weakest to strongest.
#[derive(Debug, Clone, Copy)]
enum Priority {
    /// The stream gains little, because it is in a LAN and has a [`BULK_WINDOW`].
    Lan,
    /// The stream has just opened.
    HeadStart,
    NewConnection,
    /// At least [`STARTED_BYTES`] were read.
    StartedConnection,
    /// At least [`ESTABLISHED_BYTES`] were read.
    EstablishedConnection,
    Internal,
}

impl Priority {
    /// Returns the total growth up to which a stream of this priority may grow: in the budget, and in its session.
    fn ceilings(self, growth_limit: usize) -> (usize, u32) {
        let session_limit = u32::try_from(growth_limit).unwrap_or(u32::MAX).min(MAX_SESSION_GROWTH);
        match self {
            Self::Lan => (growth_limit / 8, session_limit / 16),
            Self::HeadStart => (growth_limit / 4, session_limit / 16),
            Self::NewConnection => (growth_limit / 2, session_limit / 4),
            Self::StartedConnection => (growth_limit / 8 * 5, session_limit / 8 * 3),
            Self::EstablishedConnection => (growth_limit / 4 * 3, session_limit / 2),
            Self::Internal => (growth_limit, session_limit),
        }
    }
}

/// The receiving side of a stream's flow control. Methods that resize it update the session's total growth.
pub(super) struct ReceiveWindow {
    /// Bytes that the peer may still send.
    pub(super) credit: u32,
    /// The most bytes that the peer may have in flight.
    pub(super) size: u32,
    /// Bytes read since credit was last granted to the peer.
    read_since_grant: u32,
    /// Bytes read in all. Saturates.
    total_read: u32,
    /// When credit was last granted to the peer.
    granted_at: Instant,
    /// `None` if the peer does not negotiate.
    reservation: Option<Reservation>,
}

impl ReceiveWindow {
    pub(super) fn new(reservation: Reservation) -> Self {
        Self { credit: MIN_WINDOW_BYTES, size: MIN_WINDOW_BYTES, reservation: Some(reservation), ..Self::legacy() }
    }

    /// Creates the window for a peer that does not negotiate. It is too large to reserve.
    pub(super) fn legacy() -> Self {
        Self {
            credit: INITIAL_WINDOW_BYTES,
            size: INITIAL_WINDOW_BYTES,
            read_since_grant: 0,
            total_read: 0,
            granted_at: Instant::now(),
            reservation: None,
        }
    }

    pub(super) fn purpose(&self) -> Purpose {
        self.reservation.as_ref().map_or(Purpose::Internal, |reservation| reservation.purpose)
    }

    /// Whether the whole window is reserved. If not, unread data counts against the session's memory budget.
    pub(super) fn is_reserved(&self) -> bool {
        self.reservation.as_ref().is_some_and(|reservation| reservation.has_initial_window)
    }

    /// Returns the bytes by which the window exceeds its initial size.
    pub(super) fn growth(&self) -> u32 {
        self.size - if self.reservation.is_some() { MIN_WINDOW_BYTES } else { INITIAL_WINDOW_BYTES }
    }

    /// Grows a new window while the budget is nearly unused, which saves a transfer one round trip. Returns the credit
    /// to grant.
    pub(super) fn head_start(&mut self, session_growth: &mut u32) -> u32 {
        let growth = self.grow(BULK_WINDOW.saturating_sub(self.size), Priority::HeadStart, session_growth);
        self.credit += growth;
        growth
    }

    /// Records that data worth `cost` bytes of credit was read. Returns the credit to grant, which is often 0.
    pub(super) fn on_read(&mut self, cost: u32, rtt: Option<Duration>, session_growth: &mut u32) -> u32 {
        self.read_since_grant += cost;
        self.total_read = self.total_read.saturating_add(cost);
        if self.read_since_grant < self.size / 2 {
            return 0;
        }
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.granted_at, now);
        let rtt = rtt.unwrap_or_default().max(LAN_RTT);
        let mut granted = std::mem::take(&mut self.read_since_grant);
        if self.size < BULK_WINDOW && elapsed < BUSY_READ_TIME.max(2 * rtt) {
            granted += self.grow(BULK_WINDOW - self.size, self.priority(), session_growth);
        } else if elapsed < 2 * rtt {
            let priority = if rtt > LAN_RTT { self.priority() } else { Priority::Lan };
            granted += self.grow(self.size.min(MAX_WINDOW - self.size), priority, session_growth);
        } else if elapsed > SLOW_READ_TIME.max(8 * rtt) {
            granted -= self.shrink(session_growth);
        }
        self.credit += granted;
        granted
    }

    fn priority(&self) -> Priority {
        match self.purpose() {
            // A relayed stream passes on its first window even if the next hop is stalled.
            Purpose::Internal if self.total_read < 2 * MIN_WINDOW_BYTES => Priority::HeadStart,
            Purpose::Internal => Priority::Internal,
            Purpose::Connection if self.total_read < STARTED_BYTES => Priority::NewConnection,
            Purpose::Connection if self.total_read < ESTABLISHED_BYTES => Priority::StartedConnection,
            Purpose::Connection => Priority::EstablishedConnection,
        }
    }

    /// Grows the window by up to `bytes`, and returns by how many.
    fn grow(&mut self, bytes: u32, priority: Priority, session_growth: &mut u32) -> u32 {
        let growth = match &mut self.reservation {
            Some(reservation) => {
                let (budget_ceiling, session_ceiling) = priority.ceilings(reservation.growth_limit());
                reservation.grow(bytes.min(session_ceiling.saturating_sub(*session_growth)), budget_ceiling)
            }
            None if matches!(priority, Priority::Lan | Priority::HeadStart) => 0,
            None => bytes.min(MAX_SESSION_GROWTH - *session_growth),
        };
        self.size += growth;
        *session_growth += growth;
        growth
    }

    /// Halves the window if new connections lack memory to grow. Returns the credit to withhold.
    fn shrink(&mut self, session_growth: &mut u32) -> u32 {
        let bytes = self.growth().min(self.size / 2);
        let Some(reservation) = &mut self.reservation else { return 0 };
        let (budget_ceiling, session_ceiling) = Priority::NewConnection.ceilings(reservation.growth_limit());
        if reservation.total_growth() < budget_ceiling && *session_growth < session_ceiling {
            return 0;
        }
        reservation.shrink(bytes);
        self.size -= bytes;
        *session_growth -= bytes;
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamBudget;

    const LONG_RTT: Option<Duration> = Some(Duration::from_secs(3600));

    /// Lets the peer use all of its credit and reads the data, `rounds` times. Returns the final window size.
    fn transfer(window: &mut ReceiveWindow, rounds: usize, rtt: Option<Duration>, session_growth: &mut u32) -> u32 {
        for _ in 0..rounds {
            let sent = std::mem::take(&mut window.credit);
            window.on_read(sent, rtt, session_growth);
            assert_eq!(window.credit, window.size);
        }
        window.size
    }

    fn open(budget: &StreamBudget, purpose: Purpose) -> ReceiveWindow {
        ReceiveWindow::new(budget.reserve(purpose).unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_window_in_a_lan_grows_only_while_it_is_used_up_at_once_and_leaves_growth_for_others() {
        let (budget, mut growth) = (StreamBudget::default(), 0);
        let [mut first, mut second] = [(); 2].map(|()| open(&budget, Purpose::Connection));
        assert_eq!(transfer(&mut first, 1, None, &mut growth), BULK_WINDOW);
        first.granted_at -= 2 * LAN_RTT;
        assert_eq!(transfer(&mut first, 1, None, &mut growth), BULK_WINDOW);
        assert_eq!(transfer(&mut first, 20, None, &mut growth), 4 * BULK_WINDOW + MIN_WINDOW_BYTES);
        assert_eq!(transfer(&mut second, 20, None, &mut growth), BULK_WINDOW);
    }

    #[test]
    fn legacy_windows_grow_only_at_high_rtt_and_within_limits() {
        let mut growth = 0;
        let mut window = ReceiveWindow::legacy();
        assert_eq!(window.head_start(&mut growth), 0);
        assert_eq!(transfer(&mut window, 20, None, &mut growth), INITIAL_WINDOW_BYTES);
        assert_eq!(transfer(&mut window, 20, Some(LAN_RTT), &mut growth), INITIAL_WINDOW_BYTES);
        assert_eq!(transfer(&mut window, 20, LONG_RTT, &mut growth), MAX_WINDOW);
        for _ in 0..20 {
            transfer(&mut ReceiveWindow::legacy(), 20, LONG_RTT, &mut growth);
        }
        assert_eq!(growth, MAX_SESSION_GROWTH);
    }

    #[test]
    fn a_window_reaches_one_mib_at_once_or_after_one_round_trip() {
        let budget = StreamBudget::default();
        let mut growth = 0;
        assert_eq!(open(&budget, Purpose::Connection).head_start(&mut growth), BULK_WINDOW - MIN_WINDOW_BYTES);
        let mut window = open(&budget, Purpose::Connection);
        assert_eq!(transfer(&mut window, 1, LONG_RTT, &mut growth), BULK_WINDOW);
        assert_eq!(transfer(&mut window, 4, LONG_RTT, &mut growth), MAX_WINDOW);
    }

    #[test]
    fn stalled_connections_leave_growth_for_streams_that_are_read() {
        let budget = StreamBudget::default();
        let mut growth = 0;
        let mut windows: Vec<_> = (0..1000).map(|_| open(&budget, Purpose::Connection)).collect();
        for window in &mut windows {
            window.head_start(&mut growth);
            transfer(window, 1, LONG_RTT, &mut growth);
        }
        assert!(transfer(&mut open(&budget, Purpose::Connection), 20, LONG_RTT, &mut growth) > 8 * BULK_WINDOW);
        // Even if connections in many sessions stall with large windows, a snapshot gets the largest one.
        for window in &mut windows {
            transfer(window, 20, LONG_RTT, &mut 0);
        }
        let mut snapshot = open(&budget, Purpose::Internal);
        assert_eq!(transfer(&mut snapshot, 20, LONG_RTT, &mut 0), MAX_WINDOW);
        assert!(budget.reserved() <= 1001 * MIN_WINDOW_BYTES as usize + budget.limit() / 4);
        drop((windows, snapshot));
        assert_eq!(budget.reserved(), 0);
    }

    #[test]
    fn a_slow_reader_returns_growth_that_others_need() {
        let budget = StreamBudget::new(8 * BULK_WINDOW as usize);
        let mut growth = 0;
        let mut window = open(&budget, Purpose::Connection);
        let grown = transfer(&mut window, 20, LONG_RTT, &mut growth);
        window.granted_at -= 2 * SLOW_READ_TIME;
        assert_eq!(transfer(&mut window, 1, None, &mut growth), grown / 2);
        assert_eq!(budget.reserved(), window.size as usize);
    }
}
