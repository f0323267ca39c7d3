//! Accounts for the memory that a session holds for its peer: request bodies, queued frames, and the unread data
//! of streams that have no reservation in the [`StreamBudget`](super::StreamBudget).
//!
//! All sessions with the same options share one budget. A session that holds little memory is not charged, so it has no
//! accounting overhead and keeps working when other sessions have exhausted the budget.

use super::state::State;
use crate::budget::{Account, Budget};
use longshore_wire::NodeId;

/// A session is charged once it holds this many bytes, and the charge is updated in steps of the same size.
pub(super) const ACCOUNTING_STEP_BYTES: usize = 64 * 1024;

/// The session's charge against the shared budget.
#[derive(Default)]
pub(super) struct MemoryCharge {
    /// The session's account in the memory budget, or `None` while the session is not charged.
    account: Option<Box<Account>>,
    charged_bytes: u32,
    /// Whether the last update exceeded the budget. While it is set, the peer may not add more data.
    pub(super) is_full: bool,
}

impl State {
    /// Charges the budget for the bytes held plus `additional` bytes about to arrive. Returns whether they fit.
    #[inline]
    pub(super) fn update_memory_charge(&mut self, budget: &Budget, peer: NodeId, additional: usize) -> bool {
        let total = self.inbound_body_bytes + self.queued_bytes() + self.writing_bytes + self.unread_bytes + additional;
        if !self.memory.is_full && total.abs_diff(self.memory.charged_bytes as usize) < ACCOUNTING_STEP_BYTES {
            return true;
        }
        self.resize_memory_charge(budget, peer, total)
    }

    /// Charges the budget for `total` bytes. Returns whether they fit.
    #[cold]
    fn resize_memory_charge(&mut self, budget: &Budget, peer: NodeId, total: usize) -> bool {
        let memory = &mut self.memory;
        if total < ACCOUNTING_STEP_BYTES {
            *memory = MemoryCharge::default();
            return true;
        }
        let fits = match &memory.account {
            Some(account) => account.try_resize(total),
            None => {
                memory.account = budget.open(&peer.to_string(), total).map(Box::new);
                if let Some(account) = &memory.account {
                    // Only a peer that stalls this side may be evicted, and this one is not stalling.
                    account.mark_active();
                }
                memory.account.is_some()
            }
        };
        memory.is_full = !fits;
        if fits {
            memory.charged_bytes = u32::try_from(total).unwrap_or(u32::MAX);
        }
        fits
    }
}
