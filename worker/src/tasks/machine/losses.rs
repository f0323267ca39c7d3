//! Events that a task has lost, and what its exit code says about them.

use super::Run;
use serde::{Deserialize, Serialize};

/// The runtime whose exit codes are known here.
pub(super) const TROY: &str = "troy";
/// A flow in Troy has ended in order, but dropped events before. A restart would not bring them back.
const FINISHED_WITH_LOSS: i32 = 3;

/// As the task has reported them. They are stored in `task.json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Losses {
    pub(crate) dropped: u64,
    pub(crate) invalid: u64,
}

impl Losses {
    pub(super) const fn plus(self, other: Self) -> Self {
        Self {
            dropped: self.dropped.saturating_add(other.dropped),
            invalid: self.invalid.saturating_add(other.invalid),
        }
    }

    /// Parts of the task's message.
    pub(super) fn notes(self) -> impl Iterator<Item = String> {
        let counts = [(self.dropped, "dropped"), (self.invalid, "invalid")].into_iter().filter(|(count, _)| *count > 0);
        counts.map(|(count, what)| format!("{count} event{} {what}", if count == 1 { "" } else { "s" }))
    }
}

impl Run {
    /// Whether the program has come to its end, with or without losses.
    pub(super) fn has_finished(&self, code: Option<i32>) -> bool {
        code == Some(0) || (self.spec.runtime == TROY && code == Some(FINISHED_WITH_LOSS))
    }

    /// For a run that was stopped: whether it has ended with events under way.
    pub(super) fn has_failed_to_drain(&self, code: Option<i32>) -> bool {
        self.spec.runtime == TROY && self.ready && !self.has_finished(code)
    }
}
