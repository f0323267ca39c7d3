//! Times a run: it must become ready before the deadline of its trial, and works once it has stayed ready.

use super::Run;
use longshore_wire::deployment::{MIN_READY_TIME_MS, Trial};
use longshore_wire::task::TaskState;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TrialTimer {
    /// How long a run must stay ready to count as working; `None` for the default.
    pub(super) min_ready_ms: Option<u64>,
    /// The `min_ready_ms` of the latest deployment. That of a staged specification must not cut the active one's trial
    /// short, so it applies only once the task starts anew.
    pub(super) next_min_ready_ms: Option<u64>,
    /// It starts again after a pause or a restart of the worker.
    pub(super) readiness: Option<Readiness>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Readiness {
    /// The run has been starting under a trial since this time.
    AwaitedSince(u64),
    ReadySince(u64),
}

impl TrialTimer {
    /// Follows the run's state, and fails a run that misses the deadline of its trial.
    pub(super) fn advance(&mut self, run: &mut Run, trial: Option<Trial>, now: u64) {
        let previous = self.readiness.take();
        match (run.state(), trial) {
            (TaskState::Running, _) if run.is_confirmed && !run.is_orphan() && !run.has_service_in_trouble() => {
                let since = if let Some(Readiness::ReadySince(since)) = previous { since } else { now };
                self.readiness = Some(Readiness::ReadySince(since));
            }
            // The copy of an adoption takes as long as it takes.
            (TaskState::Starting, Some(Trial { deadline_ms, .. })) if run.adoption_change().is_none() => {
                let since = if let Some(Readiness::AwaitedSince(since)) = previous { since } else { now };
                self.readiness = Some(Readiness::AwaitedSince(since));
                if now >= since.saturating_add(deadline_ms) {
                    let deadline = longshore_input::format_millis(deadline_ms);
                    run.fail(format!("not ready within {deadline}"), now);
                }
            }
            _ => {}
        }
    }

    /// Returns from when the run has been ready for long enough, if it is ready.
    pub(super) fn passes_at(&self) -> Option<u64> {
        let Readiness::ReadySince(since) = self.readiness? else { return None };
        Some(since.saturating_add(self.min_ready_ms.unwrap_or(MIN_READY_TIME_MS)))
    }

    /// Returns when the run passes or fails, unless its state changes.
    pub(super) fn deadline(&self, trial: Option<Trial>) -> Option<u64> {
        match self.readiness? {
            Readiness::AwaitedSince(since) => Some(since.saturating_add(trial?.deadline_ms)),
            Readiness::ReadySince(_) => self.passes_at(),
        }
    }
}
