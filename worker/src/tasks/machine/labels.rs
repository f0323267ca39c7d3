//! How a task with templates reacts to a change of the worker's labels.

use super::{StopReason, TaskMachine};
use longshore_wire::task::RestartPolicy;

impl TaskMachine {
    /// Restarts the run because its templates now render differently. A run that must not execute twice, because it is
    /// scheduled or never restarts, finishes with the old values.
    pub(in crate::tasks) fn restart_for_labels(&mut self, now: u64) {
        if let Some(run) = &mut self.run
            && run.spec.settings.restart != RestartPolicy::Never
            && run.spec.settings.schedule.is_none()
        {
            run.replace(StopReason::Labels, now);
        }
    }

    /// Cancels the restart delay, because the new labels may have fixed what prevented the start.
    pub(in crate::tasks) const fn retry_now(&mut self) {
        self.history.next_start = 0;
    }
}
