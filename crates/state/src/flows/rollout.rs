//! Rollouts move an instance from one specification to another in waves. Apply chooses each wave (`waves`), and the
//! leader, which has a clock, evaluates it (`Deadlines`).
//!
//! The instance retains its old specification until the last wave succeeds, so new tasks and reconnecting workers get
//! one that is known to work.

mod checks;
mod moves;
mod outcomes;
mod start;
mod waves;

pub use outcomes::VersionWarning;
pub use start::Update;

use crate::flows::Flows;
use crate::flows::options::UpgradeOptions;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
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
}

impl Rollout {
    /// The number of the target specification.
    pub fn spec(&self) -> u32 {
        self.spec.unwrap_or(self.to)
    }

    /// Whether a task belongs to the current wave.
    pub(crate) fn is_in_wave(&self, task: &Task) -> bool {
        task.should_run()
            && task.revision >= self.wave_revision
            && (task.spec() == self.spec() || Some(task.spec()) == self.wave_spec)
    }
}

impl Instance {
    /// Increases with each start and each rollout. An update can be made conditional on this value.
    pub fn spec_revision(&self) -> u64 {
        self.rollout.as_ref().map_or(self.revision, |rollout| rollout.revision)
    }

    /// The current rollout, if it is running or has failed.
    pub(crate) fn unfinished_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state != RolloutState::Complete)
    }

    /// The current rollout, if it is running.
    pub(crate) fn running_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
    }

    /// Whether a task must be updated to the instance's specification outside of a wave.
    pub(crate) fn must_catch_up(&self, task: &Task, node: &Node) -> bool {
        if !task.should_run() || task.spec() == self.spec() {
            return false;
        }
        match self.unfinished_rollout() {
            // The worker disconnected before it received its wave's specification, which may be faulty.
            _ if node.is_disconnected() => task.current_status().is_none(),
            _ if self.desired_state == DesiredInstanceState::Paused => false,
            Some(rollout) => {
                rollout.state == RolloutState::Failed
                    && task.revision < rollout.first_revision
                    && ![task.spec(), self.spec()].contains(&rollout.spec())
            }
            None => true,
        }
    }
}

impl Flows {
    /// The reason why a running rollout cannot proceed at the moment, if any.
    pub fn rollout_wait_reason(&self, instance: &Instance, rollout: &Rollout) -> Option<&'static str> {
        let is_untried = rollout.succeeded == 0 && rollout.spec() != instance.spec();
        let mut placed = self.placed_tasks(instance).peekable();
        match rollout.state {
            RolloutState::Running
                if self.placed_tasks(instance).any(|(task, _)| self.restore_wait_reason(task).is_some()) =>
            {
                Some("its tasks are waiting for their workers to report after a restore")
            }
            RolloutState::Running if instance.desired_state == DesiredInstanceState::Paused => {
                Some("the instance is paused")
            }
            RolloutState::Running
                if is_untried
                    && placed.peek().is_some()
                    && placed.all(|(_, node)| node.is_disconnected())
                    && !self.can_move(instance, rollout) =>
            {
                Some("no worker of the instance is connected")
            }
            _ => None,
        }
    }

    /// The tasks of an instance that should run, with their workers. Excludes draining workers.
    pub fn placed_tasks(&self, instance: &Instance) -> impl Iterator<Item = (&Task, &Node)> {
        let tasks = self.tasks_of_instance(&instance.name).filter(|task| task.should_run());
        tasks.filter_map(|task| Some((task, self.node(task.node).filter(|node| !node.is_draining())?)))
    }
}
