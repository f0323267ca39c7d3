//! Accounts for the memory that a session holds for its peer: request bodies, queued frames and unread stream data.
//!
//! All sessions with the same options share one budget. A session that holds little memory is not charged, so it has no
//! accounting overhead and keeps working when other sessions have exhausted the budget.

use super::state::State;
use crate::budget::{Account, Budget};
use longshore_wire::NodeId;

/// A session is charged once it holds this many bytes, and the charge is updated in steps of the same size.
pub(super) const STEP: usize = 64 * 1024;

/// The session's charge against the shared budget.
#[derive(Default)]
pub(super) struct Memory {
    account: Option<Box<Account>>,
    counted: usize,
    /// Whether the last update exceeded the budget. While it is set, the peer may not add more data.
    pub(super) is_full: bool,
}

impl State {
    /// Charges the budget for the bytes held plus `additional` bytes about to arrive. Returns whether they fit.
    pub(super) fn count(&mut self, budget: &Budget, peer: NodeId, more: usize) -> bool {
        let kept = self.bodies + self.queued() + self.writing + self.unread + more;
        let memory = &mut self.memory;
        if !memory.is_full && kept.abs_diff(memory.counted) < STEP {
            return true;
        }
        if kept < STEP {
            *memory = Memory::default();
            return true;
        }
        let fits = match &memory.account {
            Some(account) => account.hold(kept),
            None => {
                memory.account = budget.open(&peer.to_string(), kept).map(Box::new);
                if let Some(account) = &memory.account {
                    // Only a peer that stalls this side may be evicted, and this one is not stalling.
                    account.works();
                }
                memory.account.is_some()
            }
        };
        memory.is_full = !fits;
        if fits {
            memory.counted = kept;
        }
        fits
    }
}
