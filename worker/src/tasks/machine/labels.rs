//! What a change of the worker's labels means for a task with templates.

use super::{Machine, Reason};
use longshore_wire::task::RestartPolicy;

impl Machine {
    /// Its templates give another result now. Work that must not run twice finishes with the old one.
    pub(in crate::tasks) fn outdate(&mut self, now: u64) {
        if let Some(run) = self
            .run
            .as_mut()
            .filter(|run| run.spec.settings.restart != RestartPolicy::Never && run.spec.settings.schedule.is_none())
        {
            run.replace(Reason::Labels, now);
        }
    }

    /// What has kept it from starting may be mended.
    pub(in crate::tasks) const fn retry_now(&mut self) {
        self.history.next_start = 0;
    }
}
