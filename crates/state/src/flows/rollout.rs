//! Rollouts: an instance goes from one specification to another in waves. Apply chooses each wave (`waves`); the leader, which
//! has a clock, judges it (`Deadlines`).
//!
//! The instance keeps its old specification until the last wave is good. So new tasks, and workers that come back, get one that
//! is known to work.

mod begin;
mod checks;
mod moves;
mod verdict;
mod waves;

pub use begin::Update;
pub use verdict::VersionWarning;

use crate::flows::Flows;
use crate::flows::options::UpgradeOptions;
use crate::flows::record::{Instance, Wanted};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use serde::{Deserialize, Serialize};

/// An upgrade, an update or a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    /// When it began; tells it from others.
    pub revision: u64,
    /// When the first one began that has not led to a complete version. Tasks with later revisions were touched by one of these.
    pub(crate) first: u64,
    /// Whether it is a rollback. Its repeat must not undo it.
    pub(crate) goes_back: bool,
    /// Whether the tasks that it replaces kept running, unlike those of a job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) service: bool,
    /// The version that the tasks get.
    pub to: u32,
    /// How.
    pub options: UpgradeOptions,
    /// How far it is.
    pub state: RolloutState,
    /// Number of the present wave, from 1.
    pub wave: u32,
    /// The revision that the tasks of this wave got.
    pub(crate) wave_revision: u64,
    /// Tasks that were good in their waves.
    pub good: usize,
    /// Tasks that have failed.
    pub failures: usize,
    /// The last failure.
    pub reason: Option<String>,
    /// See [`Rollout::spec`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spec: Option<u32>,
    /// The specification that the tasks of this wave got, if a newer secrets pin has changed the target since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) wave_spec: Option<u32>,
    /// Set if it changes where tasks run: how many the instance may have in this wave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<usize>,
    /// Set in an automatic rollback: the rollout that has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoes: Option<Box<Rollout>>,
}

/// How far a rollout is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Waves are under way.
    Running,
    /// It has stopped, and an operator must decide.
    Failed,
    /// The instance has the new specification.
    Complete,
}

/// How a wave went.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WaveResult {
    pub(crate) instance: String,
    pub(crate) wave_revision: u64,
    pub(crate) good: usize,
    pub(crate) failures: usize,
    pub(crate) reason: Option<String>,
}

impl Rollout {
    /// The number of the specification that the tasks get.
    pub fn spec(&self) -> u32 {
        self.spec.unwrap_or(self.to)
    }

    /// Whether a task counts in the present wave.
    pub(crate) fn is_in_wave(&self, task: &Task) -> bool {
        task.is_wanted()
            && task.revision >= self.wave_revision
            && (task.spec() == self.spec() || Some(task.spec()) == self.wave_spec)
    }
}

impl Instance {
    /// Rises with each start and each rollout. An update can name the one that it expects.
    pub fn spec_revision(&self) -> u64 {
        self.rollout.as_ref().map_or(self.revision, |rollout| rollout.revision)
    }

    /// The rollout that runs or has failed.
    pub(crate) fn unfinished(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state != RolloutState::Complete)
    }

    /// The rollout that runs.
    pub(crate) fn rolling(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
    }

    /// Whether a task must get the instance's specification outside of a wave.
    pub(crate) fn must_catch_up(&self, task: &Task, node: &Node) -> bool {
        if !task.is_wanted() || task.spec() == self.spec() {
            return false;
        }
        match self.unfinished() {
            // It went away before it got the specification of its wave, which may be a bad one.
            _ if node.is_away() => task.current().is_none(),
            _ if self.wanted == Wanted::Paused => false,
            Some(rollout) => {
                rollout.state == RolloutState::Failed
                    && task.revision < rollout.first
                    && ![task.spec(), self.spec()].contains(&rollout.spec())
            }
            None => true,
        }
    }
}

impl Flows {
    /// Why a running rollout cannot go on now.
    pub fn upgrade_waits(&self, instance: &Instance, rollout: &Rollout) -> Option<&'static str> {
        let is_untried = rollout.good == 0 && rollout.spec() != instance.spec();
        let mut placed = self.placed(instance).peekable();
        match rollout.state {
            RolloutState::Running if self.placed(instance).any(|(task, _)| self.restore_reason(task).is_some()) => {
                Some("its tasks wait after a restore")
            }
            RolloutState::Running if instance.wanted == Wanted::Paused => Some("the instance is paused"),
            RolloutState::Running
                if is_untried
                    && placed.peek().is_some()
                    && placed.all(|(_, node)| node.is_away())
                    && !self.can_move(instance, rollout) =>
            {
                Some("no worker of the instance is connected")
            }
            _ => None,
        }
    }

    /// The tasks that a rollout concerns, with their workers.
    pub fn placed(&self, instance: &Instance) -> impl Iterator<Item = (&Task, &Node)> {
        let tasks = self.tasks_of_instance(&instance.name).filter(|task| task.is_wanted());
        tasks.filter_map(|task| Some((task, self.node(task.node).filter(|node| !node.is_draining())?)))
    }
}
