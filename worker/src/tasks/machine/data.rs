//! What a task takes from the record of its data directory, and what it adds to it.

use super::{Run, StopReason, TaskMachine};
use crate::tasks::data::lineage::{DataUse, Lineage, Origin, VersionStamp};
use longshore_wire::ClusterId;
use longshore_wire::deployment::Deployment;
use longshore_wire::task::TaskState;

impl TaskMachine {
    /// Returns what must be recorded with the data, at the latest before a process starts.
    pub(crate) fn data_use(&self, cluster: Option<ClusterId>) -> DataUse {
        let run = self.run.as_ref().filter(|run| !self.is_replaced(run));
        DataUse {
            origin: Origin::new(cluster, &self.spec),
            policy: self.spec.data.policy,
            running: run.map(|_| VersionStamp::of(&self.spec)),
            has_started: run.is_some_and(|run| run.started.is_some())
                || self.history.result == Some(TaskState::Complete),
            last_good: self.deployment.last_good.as_ref().map(VersionStamp::of),
        }
    }

    /// Whether this worker process has asked the current run to stop, for another reason than a failure.
    pub(crate) fn is_stopping_cleanly(&self) -> bool {
        let run = self.run.as_ref().filter(|run| run.is_confirmed);
        run.and_then(Run::stop_reason).is_some_and(|reason| reason != StopReason::Failure)
    }

    /// Whether the task has never started on this worker.
    pub(crate) const fn is_new(&self) -> bool {
        self.deployment.is_new
    }

    /// The cluster also sends fallbacks to a task whose data has kept it from starting.
    pub(crate) fn may_inherit(&self, deployment: &Deployment) -> bool {
        self.is_new() || !deployment.fallbacks.is_empty()
    }

    /// Gives a new task the last good specification that its data remembers, if the deployment has it.
    pub(crate) fn inherit_last_good(&mut self, lineage: &Lineage, deployment: &Deployment) {
        if let (None, Some(good)) = (&self.deployment.last_good, lineage.last_good) {
            let spec = [&deployment.spec].into_iter().chain(&deployment.fallbacks).find(|spec| good.matches(spec));
            self.deployment.last_good = spec.filter(|spec| super::trial::can_return_to(spec)).cloned();
        }
    }

    /// Cancels the run that is about to start if a newer version has run on the data. Returns whether it may start.
    /// Otherwise the task waits for its next command.
    pub(crate) fn admit_run(&mut self, lineage: Option<&Lineage>) -> bool {
        self.history.data_conflict = lineage.and_then(|lineage| lineage.last_run.conflict_with(&self.spec));
        if self.history.data_conflict.is_some() {
            self.run = None;
        }
        self.run.is_some()
    }

    /// Returns why the staged specification must not follow the active one on its data, if that is so.
    pub(super) fn staged_data_conflict(&self) -> Option<String> {
        let staged = self.staged().filter(|_| !self.is_new())?;
        VersionStamp::of(&self.spec).conflict_with(&staged.spec)
    }
}
