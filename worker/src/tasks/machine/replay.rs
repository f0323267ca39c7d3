//! What `task.json` needs for the releases before 0.5.0, which know no deployments. A worker reads their files after its
//! upgrade, and they read its files after a failed trial.

use super::{RestartReason, Run, TaskMachine};

impl TaskMachine {
    /// Returns the revisions of the task and of its run, for a release that takes them for those of what runs. While a
    /// change is pending they are earlier ones.
    pub(super) fn stored_revisions(&self) -> (u64, Option<u64>) {
        let mut revision = self.specs.active.revision;
        if !self.specs.is_orphan() && (self.specs.staged.is_some() || self.process.is_outdated(&self.specs.active)) {
            // Revision 0 would mark the task as an orphan.
            revision = self.specs.requested_revision.min(revision - 1).max(1);
        }
        let is_replaced = self.process.lasting_run().is_none();
        let of_run = |run: &Run| if is_replaced { run.spec.revision.min(revision.saturating_sub(1)) } else { revision };
        (revision, self.run().map(of_run))
    }

    /// Derives the deployment state of a task that was stored without one.
    pub(super) fn restore_deployment_state(&mut self) {
        let started_revision = self.run().map_or(&self.specs.active, Run::spec).revision;
        let is_replacing = started_revision != self.specs.active.revision;
        self.specs.requested_revision = self.specs.active.revision;
        // Readiness is not stored across runs for such a task, so any run counts.
        self.specs.has_been_ready = !is_replacing && (self.run().is_some() || self.process.history.is_restart);
        self.process.started_revision = started_revision;
        self.process.restart = is_replacing.then_some(RestartReason::Deployment);
    }
}
