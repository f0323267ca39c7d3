//! Infers a task's place in a rollout, and whether it is failing, from its counters and its last report.

use super::WaveResult;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::replay::ReplayRules;
use crate::flows::rollout::{CanaryPhase, Rollout, RolloutState};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use longshore_wire::deployment::Phase;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::task::{RestartPolicy, TaskState};

impl Rollout {
    /// The number of failures that the rollout tolerates at this point. Every canary must succeed.
    pub(super) fn max_failures(&self) -> usize {
        if self.canary_phase == Some(CanaryPhase::Testing) { 0 } else { self.options.max_failures }
    }

    /// Adds the result of a wave, and identifies the next wave by `next_revision`.
    pub(super) fn record_result(&mut self, result: &WaveResult, next_revision: u64) {
        // The reason of a task that was already failing never replaces that of a failure.
        if result.reason.is_some() && (result.failures > 0 || self.failures == 0) {
            self.reason.clone_from(&result.reason);
            self.failed_task.clone_from(&result.failed_task);
        }
        self.succeeded += result.succeeded;
        self.failures += result.failures;
        self.already_failing += result.already_failing;
        self.wave_revision = next_revision;
        self.wave_spec = None;
    }

    /// Whether this rollout has sent its target specification to a task in advance, and the task now waits for its
    /// wave.
    pub(super) fn has_staged(&self, task: &Task) -> bool {
        let has_failed = task.deployment.as_ref().is_some_and(|record| record.failure_counted);
        task.should_run()
            && task.is_staged()
            && task.spec() == self.spec()
            && task.attempt() >= self.revision
            && !has_failed
    }

    /// Whether a task belongs to the current wave.
    pub(super) fn is_in_wave(&self, task: &Task) -> bool {
        task.should_run()
            && !task.waits_for_wave()
            && task.attempt() >= self.wave_revision
            && (task.spec() == self.spec() || Some(task.spec()) == self.wave_spec)
    }
}

impl Instance {
    /// Whether a task must be updated to the instance's specification outside of a wave.
    pub(crate) fn must_catch_up(&self, task: &Task, node: &Node) -> bool {
        if !task.should_run() || task.spec() == self.spec() {
            return false;
        }
        match self.unfinished_rollout().filter(|rollout| !rollout.is_retry || rollout.state == RolloutState::Running) {
            // The worker disconnected before it received its wave's specification, which may be faulty.
            // With a trial, the worker may have switched alone, and rolls back by itself if it must.
            _ if node.is_disconnected() => {
                let has_trial = task.deployment.as_ref().is_some_and(|record| record.trial.is_some());
                let is_rolling_out = self.running_rollout().is_some_and(|rollout| rollout.spec() == task.spec());
                task.status_since_attempt().is_none() && !(has_trial && is_rolling_out)
            }
            _ if self.desired_state == DesiredInstanceState::Paused => false,
            Some(rollout) => {
                (rollout.state == RolloutState::Failed || rollout.awaits_promotion())
                    && task.attempt() < rollout.first_revision
                    && ![task.spec(), self.spec()].contains(&rollout.spec())
            }
            None => true,
        }
    }
}

impl Task {
    /// Whether the last status shows a task that has failed, is crashing, or could not follow its last rollout.
    pub(in crate::flows) fn is_failing(&self) -> bool {
        self.is_down() || self.phase().is_some_and(Phase::is_failure)
    }

    /// Like [`Task::is_failing`], but false for a task that still works at an earlier specification.
    pub(in crate::flows) fn is_down(&self) -> bool {
        let Some(status) = &self.status else { return false };
        let has_no_working_process = match status.state {
            TaskState::Pending if self.phase() == Some(Phase::PrepareFailed) => true,
            TaskState::Pending => status.restarts > 0 || status.exit_code.is_some_and(|code| code != 0),
            TaskState::Starting => status.restarts > 0,
            TaskState::Fetching => self.phase() == Some(Phase::PrepareFailed),
            TaskState::Failed => true,
            _ => false,
        };
        has_no_working_process
            || status.health.as_ref().is_some_and(|health| health.reason.is_some())
            || self.deployment_status().is_some_and(|reported| reported.is_failing)
    }

    /// Whether the task, or its previous change, was already failing before the current rollout, so that its failure
    /// does not count against the rollout.
    pub(super) fn is_already_failing(&self) -> bool {
        self.deployment
            .as_ref()
            .is_some_and(|record| record.was_failing || (record.previous_change_failed && self.change().is_some()))
    }
}

impl ReplayRules<'_> {
    /// Whether an immediate exit with code 0 counts as a failure in this rollout. `restart.policy = "never"` declares a
    /// job, for which it does not.
    pub(super) fn must_keep_running(self, instance: &Instance, rollout: &Rollout) -> bool {
        let is_rollback = rollout.is_rollback || rollout.spec() == instance.spec();
        let is_job = self
            .flows
            .apps
            .flow_of(instance, rollout.to)
            .is_some_and(|(_, flow)| flow.settings.restart == RestartPolicy::Never);
        // Below that feature level the rollout does not record this, so it is inferred from the tasks not yet upgraded.
        !is_rollback
            && !is_job
            && (rollout.long_running || (self.flows.level() < DURABLE_WORKERS && self.is_long_running(instance)))
    }

    /// The value of [`Rollout::long_running`] for a new rollout. It is inherited from an unfinished rollout, which may
    /// already have replaced all running tasks.
    pub(in crate::flows) fn replaces_long_running_tasks(self, instance: &Instance) -> bool {
        self.flows.level() >= DURABLE_WORKERS
            && self.flows.nodes().replays_old_rollouts()
            && (instance.unfinished_rollout().is_some_and(|last| last.long_running) || self.is_long_running(instance))
    }

    /// Whether some task with the instance's current specification is running, and none has completed.
    fn is_long_running(self, instance: &Instance) -> bool {
        let states = || {
            self.flows
                .tasks
                .of_instance(&instance.name)
                .filter(|task| task.assigned && task.spec() == instance.spec())
                .map(Task::state)
        };
        instance.completed == 0
            && instance.completed_partitions.is_empty()
            && states().all(|state| state != TaskState::Complete)
            && states().any(|state| matches!(state, TaskState::Running | TaskState::Paused))
    }
}
