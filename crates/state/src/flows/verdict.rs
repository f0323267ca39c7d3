//! Reads the verdict on a task, from which rollouts, `status` and the CLI all learn whether it works.

use crate::flows::tasks::Task;
use crate::flows::{Flows, legacy};
use longshore_wire::deployment::Phase;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{Cause, Lifetime, Verdict};

impl Flows {
    /// The verdict on what a task last reported to run.
    pub fn verdict(&self, task: &Task) -> Verdict {
        self.verdict_after(task, u64::MAX)
    }

    /// Like [`Self::verdict`], for a task that has been in its state for `age_ms`. Only the tasks of workers before
    /// 0.6.0 are judged by that time.
    pub fn verdict_after(&self, task: &Task, age_ms: u64) -> Verdict {
        if let Some(verdict) = task.deployment_status().and_then(|reported| reported.verdict.clone()) {
            return verdict;
        }
        let restart = self.running_settings(task).map(|settings| settings.restart).unwrap_or_default();
        legacy::verdict::derive(task, self.lifetime(task), restart, age_ms)
    }

    /// Why the task's desired specification does not work on its worker: it cannot be prepared, it was rolled back
    /// there, or it has been failing since the worker caught up.
    pub fn change_failure(&self, task: &Task) -> Option<String> {
        let failure = task.recorded_change_failure()?;
        (task.phase().is_some_and(Phase::is_failure) || self.verdict(task).is_failing()).then_some(failure)
    }

    /// Whether a task works with its newest secret values, or has had a stable run since it failed with them.
    pub fn has_worked_with_secrets(&self, task: &Task) -> bool {
        self.works_with_secrets(task) || task.secret_turn.is_some_and(|turn| turn.recovered_ms.is_some())
    }

    pub(super) fn works_with_secrets(&self, task: &Task) -> bool {
        self.works(task) && !self.has_pending_secrets(task)
    }

    pub(super) fn works(&self, task: &Task) -> bool {
        let verdict = self.verdict(task);
        verdict != Verdict::Pending && !verdict.is_failing()
    }

    /// Whether a task has finished although its flow used to keep running, and does not declare itself a job.
    pub fn has_finished_unexpectedly(&self, task: &Task) -> bool {
        let spec = self.instance(&task.instance).and_then(|instance| instance.specs.get(&task.running_spec()));
        task.state() == TaskState::Complete
            && spec.is_some_and(|spec| spec.long_running || spec.was_long_running)
            && self.running_settings(task).is_some_and(|settings| Lifetime::of(settings, true) != Lifetime::Job)
    }

    pub(crate) fn lifetime(&self, task: &Task) -> Lifetime {
        let spec = self.instance(&task.instance).and_then(|instance| instance.specs.get(&task.running_spec()));
        let long_running = spec.is_some_and(|spec| spec.long_running);
        self.running_settings(task).map_or(Lifetime::Job, |settings| Lifetime::of(settings, long_running))
    }

    /// The settings of the version that a task runs.
    pub fn running_settings(&self, task: &Task) -> Option<&TaskSettings> {
        Some(&self.flow_of(self.instance(&task.instance)?, task.running_version())?.1.settings)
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
