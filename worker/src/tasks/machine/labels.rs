//! How a task with templates reacts to a change of the worker's labels.

use super::{StopReason, TaskMachine};
use longshore_wire::task::TaskSpec;

impl TaskMachine {
    /// Whether the reaction to a label change must wait, because the task cannot or must not be restarted for it now.
    pub(crate) fn defers_label_change(&self) -> bool {
        self.spec.paused || self.is_orphan() || self.is_run_outdated() || !self.has_inputs(&self.spec)
    }

    /// Returns the specification of the current run, unless that is being replaced. Its templates must be rendered
    /// again after a label change.
    pub(crate) fn spec_to_render_again(&self) -> Option<&TaskSpec> {
        let run = self.run.as_ref()?;
        if self.is_replaced(run) { None } else { Some(&run.spec) }
    }

    /// Restarts the run because its templates now render differently, unless it must finish with the old values.
    pub(crate) fn restart_for_labels(&mut self, now: u64) {
        if let Some(run) = &mut self.run
            && run.kind().may_repeat()
        {
            run.replace(StopReason::Labels, now);
        }
    }

    /// Cancels the restart delay, because the new labels may have fixed what prevented the start.
    pub(crate) const fn retry_now(&mut self) {
        self.history.next_start = 0;
    }
}
