//! Rollouts move an instance from one specification to another in waves. Apply chooses each wave (`waves`), and the
//! leader, which has a clock, evaluates it (`Deadlines`).
//!
//! The instance retains its old specification until the last wave succeeds, so new tasks and reconnecting workers get
//! one that is known to work.

mod canary;
mod checks;
mod moves;
mod next_wave;
mod outcomes;
mod start;
mod waves;

pub use outcomes::VersionWarning;
pub use start::Update;

use crate::flows::Flows;
use crate::flows::options::{Canary, UpgradeOptions};
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use canary::CanaryPhase;
use longshore_wire::data::is_default;
use longshore_wire::{NodeId, TaskId};
use serde::{Deserialize, Serialize};

/// An upgrade, an update or a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// The revision at which the rollout started, which identifies it.
    pub revision: u64,
    /// The revision of the first rollout in the current series of unfinished ones. Tasks with a later revision were
    /// restarted by one of these rollouts.
    #[serde(rename = "first")]
    pub(crate) first_revision: u64,
    /// Whether this is a rollback. Retrying a rollback must not reverse it.
    #[serde(rename = "goes_back")]
    pub(crate) is_rollback: bool,
    /// Whether the tasks being replaced were long-running, unlike those of a job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "service")]
    pub(crate) long_running: bool,
    /// The target app version.
    pub to: u32,
    pub options: UpgradeOptions,
    pub state: RolloutState,
    /// The number of the current wave, starting at 1.
    pub wave: u32,
    /// The revision assigned to the tasks of the current wave.
    pub(crate) wave_revision: u64,
    /// The number of tasks that succeeded in their waves.
    #[serde(rename = "good")]
    pub succeeded: usize,
    /// The number of tasks that failed.
    pub failures: usize,
    /// A description of the most recent failure.
    pub reason: Option<String>,
    /// The number of the target specification; `None` if none is stored, in which case `to` identifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spec: Option<u32>,
    /// The specification number of the current wave's tasks, if a secret update has changed the rollout's target since
    /// the wave started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) wave_spec: Option<u32>,
    /// How many tasks the instance may have during the current wave. Set only if the rollout changes placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<usize>,
    /// For an automatic rollback, the rollout that failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoes: Option<Box<Rollout>>,
    /// The tasks that try the target first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<Canary>,
    /// How far the rollout has progressed with its canaries; `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) canary_phase: Option<CanaryPhase>,
    /// Whether the operator has asked to ignore the instance's maintenance window.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) now: bool,
    /// The number of tasks that were failing before the rollout and still are. They do not count as failures.
    #[serde(default, skip_serializing_if = "is_default")]
    pub excused: usize,
    /// Whether the rollout only retries tasks that could not switch to the instance's specification.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_retry: bool,
    /// The task that `reason` is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_task: Option<TaskId>,
}

/// The progress of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Waves are in progress.
    Running,
    /// The rollout has stopped, and needs an operator's decision.
    Failed,
    /// The instance has the new specification.
    Complete,
}

/// The leader's evaluation of a wave.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WaveResult {
    pub(crate) instance: String,
    /// The revision that identifies the evaluated wave.
    pub(crate) wave_revision: u64,
    /// The number of the wave's tasks that succeeded.
    #[serde(rename = "good")]
    pub(crate) succeeded: usize,
    /// The number of the wave's tasks that failed.
    pub(crate) failures: usize,
    /// A description of one of the failures.
    pub(crate) reason: Option<String>,
    /// The number of the wave's tasks that failed, but had been failing before.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) excused: usize,
    /// The workers whose tasks failed while they were waiting for a later wave, and are counted in `failures` or
    /// `excused`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failed_staged: Vec<NodeId>,
    /// The task that `reason` is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failed_task: Option<TaskId>,
}

impl Rollout {
    /// The number of the target specification.
    pub fn spec(&self) -> u32 {
        self.spec.unwrap_or(self.to)
    }

    /// Whether the canaries have succeeded, and the rollout waits for `flow promote`. Its state is then `Running`.
    pub fn is_held(&self) -> bool {
        self.state == RolloutState::Running && self.canary_phase == Some(CanaryPhase::Held)
    }

    /// The rollout's canary, until the rollout is promoted.
    pub fn pending_canary(&self) -> Option<&Canary> {
        if self.canary_phase == Some(CanaryPhase::Promoted) { None } else { self.canary.as_ref() }
    }

    /// Whether the rollout returns to an earlier specification or secret value.
    pub const fn is_rollback(&self) -> bool {
        self.is_rollback
    }

    /// Whether tasks switch without waiting for the instance's window.
    pub const fn ignores_window(&self) -> bool {
        self.now || self.is_rollback
    }

    /// The number of failures that the rollout tolerates at this point. Every canary must succeed.
    pub(crate) fn max_failures(&self) -> usize {
        if self.canary_phase == Some(CanaryPhase::Testing) { 0 } else { self.options.max_failures }
    }

    /// Adds the result of a wave, and identifies the next wave by `next_revision`.
    pub(crate) fn record_result(&mut self, result: &WaveResult, next_revision: u64) {
        // The reason of an excused task never replaces that of a failure.
        if result.reason.is_some() && (result.failures > 0 || self.failures == 0) {
            self.reason.clone_from(&result.reason);
            self.failed_task.clone_from(&result.failed_task);
        }
        self.succeeded += result.succeeded;
        self.failures += result.failures;
        self.excused += result.excused;
        self.wave_revision = next_revision;
        self.wave_spec = None;
    }

    /// Whether this rollout has sent its target specification to a task in advance, and the task now waits for its
    /// wave.
    pub(crate) fn has_staged(&self, task: &Task) -> bool {
        let has_failed = task.deployment.as_ref().is_some_and(|record| record.failure_counted);
        task.should_run()
            && task.is_staged()
            && task.spec() == self.spec()
            && task.attempt() >= self.revision
            && !has_failed
    }

    /// Whether a task belongs to the current wave.
    pub(crate) fn is_in_wave(&self, task: &Task) -> bool {
        task.should_run()
            && !task.is_on_hold()
            && task.attempt() >= self.wave_revision
            && (task.spec() == self.spec() || Some(task.spec()) == self.wave_spec)
    }
}

impl Instance {
    /// Increases with each start and each rollout. An update can be made conditional on this value.
    pub fn spec_revision(&self) -> u64 {
        let rollouts = self.rollout.iter().chain(self.secret_rollout.iter().map(|last| &last.rollout));
        rollouts.map(|rollout| rollout.revision).max().unwrap_or(self.revision)
    }

    /// The current rollout, if it is running or has failed.
    pub(crate) fn unfinished_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state != RolloutState::Complete)
    }

    /// The current rollout, if it is running.
    pub(crate) fn running_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
    }

    /// The number of the specification with which a task starts on this worker.
    pub(crate) fn spec_for_new_task(&self, worker: NodeId) -> u32 {
        let is_usable = |number: &u32| self.specs.contains_key(number);
        let started = self.started_specs.get(&worker).copied().filter(is_usable);
        match self.running_rollout() {
            Some(rollout) if !rollout.is_rollback => started.unwrap_or(self.spec()),
            _ => self.spec(),
        }
    }

    /// Whether the next waves of this rollout wait for the instance's window. Canaries do not.
    pub(crate) fn uses_window(&self, rollout: &Rollout) -> bool {
        let is_past_canaries = matches!(rollout.canary_phase, None | Some(CanaryPhase::Promoted));
        self.window.is_some() && !rollout.ignores_window() && is_past_canaries
    }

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
                (rollout.state == RolloutState::Failed || rollout.is_held())
                    && task.attempt() < rollout.first_revision
                    && ![task.spec(), self.spec()].contains(&rollout.spec())
            }
            None => true,
        }
    }
}

impl Flows {
    /// The reason why a running rollout of either kind cannot proceed at the moment, if any.
    pub fn rollout_wait_reason(&self, instance: &Instance, rollout: &Rollout) -> Option<&'static str> {
        if let Some(current) = instance.secret_rollout.as_ref().filter(|last| last.rollout.revision == rollout.revision)
        {
            return self.secret_wait_reason(instance, current);
        }
        if rollout.state != RolloutState::Running {
            return None;
        }
        if rollout.is_held() {
            return Some("it is held after its canaries");
        }
        let is_untried = rollout.succeeded == 0 && rollout.spec() != instance.spec();
        self.instance_wait_reason(instance, is_untried && !self.can_move(instance, rollout))
    }

    /// The reason why no wave of this instance can be evaluated. If `needs_worker` is set, the target has not worked
    /// anywhere yet, so the rollout must not complete while all workers are disconnected.
    pub(crate) fn instance_wait_reason(&self, instance: &Instance, needs_worker: bool) -> Option<&'static str> {
        let mut placed = self.placed_tasks(instance).peekable();
        if self.placed_tasks(instance).any(|(task, _)| self.restore_wait_reason(task).is_some()) {
            Some("its tasks are waiting for their workers to report after a restore")
        } else if instance.desired_state == DesiredInstanceState::Paused {
            Some("the instance is paused")
        } else if needs_worker && placed.peek().is_some() && placed.all(|(_, node)| node.is_disconnected()) {
            Some("no worker of the instance is connected")
        } else {
            None
        }
    }

    /// Records the specification of a task that is ending, if the running rollout has moved it past the instance's.
    pub(crate) fn record_started_spec(&mut self, name: &str, worker: NodeId) {
        let (Some(instance), Some(task)) = (self.instance(name), self.task_at(name, worker)) else { return };
        let Some(rollout) = instance.running_rollout().filter(|rollout| !rollout.is_rollback) else { return };
        let started = task.running_spec();
        let is_ahead = started > instance.spec() && task.attempt() >= rollout.first_revision;
        if self.has_deployments() && task.status.is_some() && is_ahead {
            self.modify_instance(name, |instance| {
                instance.started_specs.insert(worker, started);
            });
        }
    }

    /// The tasks of an instance that should run, with their workers. Excludes draining workers.
    pub fn placed_tasks(&self, instance: &Instance) -> impl Iterator<Item = (&Task, &Node)> {
        let tasks = self.tasks_of_instance(&instance.name).filter(|task| task.should_run());
        tasks.filter_map(|task| Some((task, self.node(task.node).filter(|node| !node.is_draining())?)))
    }
}
