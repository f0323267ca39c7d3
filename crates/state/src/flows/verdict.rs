//! Reads the verdict on a task, from which rollouts, `status` and the CLI all learn whether it works.

use crate::flows::catalog::Catalog;
use crate::flows::tables::Instances;
use crate::flows::tasks::Task;
use crate::flows::{Flows, replay};
use longshore_wire::deployment::Phase;
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{Cause, Lifetime, Verdict};

/// Answers whether tasks work.
#[derive(Clone, Copy)]
pub struct Verdicts<'a> {
    instances: &'a Instances,
    catalog: Catalog<'a>,
}

impl Verdicts<'_> {
    /// The verdict on what a task last reported to run.
    pub fn of(self, task: &Task) -> Verdict {
        self.after(task, u64::MAX)
    }

    /// Like [`Self::of`], for a task that has been in its state for `age_ms`. Only the tasks of workers before
    /// 0.6.0 are judged by that time.
    pub fn after(self, task: &Task, age_ms: u64) -> Verdict {
        if let Some(verdict) = task.deployment_status().and_then(|reported| reported.verdict.clone()) {
            return verdict;
        }
        let restart = self.catalog.running_settings(task).map(|settings| settings.restart).unwrap_or_default();
        replay::verdict::derive(task, self.catalog.lifetime(task), restart, age_ms)
    }

    /// Why the task's desired specification does not work on its worker: it cannot be prepared, it was rolled back
    /// there, or it has been failing since the worker caught up.
    pub fn change_failure(self, task: &Task) -> Option<String> {
        let failure = task.recorded_change_failure()?;
        (task.phase().is_some_and(Phase::is_failure) || self.of(task).is_failing()).then(|| failure.to_string())
    }

    /// Whether a task works with its newest secret values, or has had a stable run since it failed with them.
    pub fn has_worked_with_secrets(self, task: &Task) -> bool {
        self.works_with_secrets(task) || task.turns.secrets.is_some_and(|turn| turn.recovered_ms.is_some())
    }

    pub(crate) fn works_with_secrets(self, task: &Task) -> bool {
        self.works(task) && !task.has_pending_secrets()
    }

    pub(crate) fn works(self, task: &Task) -> bool {
        let verdict = self.of(task);
        verdict != Verdict::Pending && !verdict.is_failing()
    }

    /// Whether a task has finished although its flow used to keep running, and does not declare itself a job.
    pub fn has_finished_unexpectedly(self, task: &Task) -> bool {
        let spec = self.instances.get(&task.instance).and_then(|instance| instance.specs.get(&task.running_spec()));
        task.state() == TaskState::Complete
            && spec.is_some_and(|spec| spec.long_running || spec.was_long_running)
            && self.catalog.running_settings(task).is_some_and(|settings| Lifetime::of(settings, true) != Lifetime::Job)
    }
}

impl Flows {
    pub const fn verdicts(&self) -> Verdicts<'_> {
        Verdicts { instances: &self.instances, catalog: self.catalog() }
    }
}

impl Task {
    /// See [`DeploymentStatus::down_services`](longshore_wire::deployment::DeploymentStatus::down_services).
    pub fn down_services(&self) -> &[String] {
        self.deployment_status().map_or(&[], |reported| &reported.down_services)
    }

    /// Whether a scheduled task has yet to finish a run of its specification. Its verdict is healthy meanwhile.
    pub(super) fn awaits_first_run(&self) -> bool {
        let schedule = self.status.as_ref().and_then(|status| status.schedule.as_ref());
        schedule.is_some_and(|schedule| schedule.results.iter().all(|run| run.revision < self.attempt()))
    }

    /// Whether the task cannot start because a newer version has run on its data.
    pub(crate) fn has_newer_data(&self) -> bool {
        let fault = self.deployment_status().and_then(|reported| reported.verdict.as_ref()?.fault());
        fault.is_some_and(|fault| fault.cause == Cause::NewerData)
    }
}
