//! Counts the events that a task has lost, and interprets the exit codes that signal such losses.

use super::Run;
use serde::{Deserialize, Serialize};

/// The only runtime whose exit codes have a defined meaning.
pub(super) const TROY_RUNTIME: &str = "troy";
/// The exit code of a Troy flow that finished normally but dropped events earlier. A restart would not recover them.
const EXIT_FINISHED_WITH_LOSS: i32 = 3;

/// The numbers of dropped and invalid events that a task has reported. They are stored in `task.json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventLosses {
    pub(crate) dropped: u64,
    pub(crate) invalid: u64,
}

impl EventLosses {
    pub(super) const fn saturating_add(self, other: Self) -> Self {
        Self {
            dropped: self.dropped.saturating_add(other.dropped),
            invalid: self.invalid.saturating_add(other.invalid),
        }
    }

    /// Describes each non-zero count, for the task's status message.
    pub(super) fn descriptions(self) -> impl Iterator<Item = String> {
        let counts = [(self.dropped, "dropped"), (self.invalid, "invalid")].into_iter().filter(|(count, _)| *count > 0);
        counts.map(|(count, kind)| format!("{count} event{} {kind}", if count == 1 { "" } else { "s" }))
    }
}

impl Run {
    /// Whether the exit code means that the process finished its work, with or without losses.
    pub(super) fn has_finished(&self, code: Option<i32>) -> bool {
        code == Some(0) || (self.spec.runtime == TROY_RUNTIME && code == Some(EXIT_FINISHED_WITH_LOSS))
    }

    /// Whether a run that was stopped exited with events still in flight.
    pub(super) fn has_failed_to_drain(&self, code: Option<i32>) -> bool {
        self.spec.runtime == TROY_RUNTIME && self.ready && !self.has_finished(code)
    }
}
