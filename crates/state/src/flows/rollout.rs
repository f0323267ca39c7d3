//! The records of rollouts, and the steps that change them. `rollouts` decides on those steps.
//!
//! The instance retains its old specification until the last wave succeeds, so new tasks and reconnecting workers get
//! one that is known to work.

mod apply;
mod catch_up;
mod change;
mod checks;
mod moves;
mod new_tasks;
mod steps;
mod warnings;

pub(crate) use catch_up::CatchUps;
pub use catch_up::Freeze;
pub use change::Update;
pub(crate) use moves::TargetPlacement;
pub use steps::RolloutPlan;
pub(crate) use steps::{Baseline, Purpose, RolloutSubject, Step, TaskStep, Turn, TurnResult, Turns};
pub use warnings::VersionWarning;

use crate::flows::Flows;
use crate::flows::options::{Canary, UpgradeOptions};
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::data::is_default;
use longshore_wire::{Failure, TaskId};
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
    /// For `replay`: whether the tasks being replaced were long-running, unlike those of a job.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "service")]
    pub(crate) long_running: bool,
    /// Whether any task has had a turn. The target must then pass somewhere, even if those tasks are gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_had_tasks: bool,
    /// The target app version.
    pub to: u32,
    pub options: UpgradeOptions,
    pub state: RolloutState,
    /// The number of the current wave, starting at 1.
    pub wave: u32,
    /// The revision at which the current wave started, or the rollout ended.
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
    /// For `replay`: the specification number of the current wave's tasks, if a secret update has changed the
    /// rollout's target since the wave started.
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
    #[serde(rename = "excused", default, skip_serializing_if = "is_default")]
    pub already_failing: usize,
    /// Whether the rollout only retries tasks that could not switch to the instance's specification.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_retry: bool,
    /// Whether a restore has failed it. Unlike after another failure, the tasks that it has moved stay where they are.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_interrupted: bool,
    /// For `replay`: whether this retries tasks after an automatic rollback.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) follows_auto_rollback: bool,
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

/// How far a rollout with a canary has progressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CanaryPhase {
    /// Only the canaries get the target specification.
    Testing,
    /// The canaries have succeeded, and the rollout waits for `flow promote`.
    #[serde(rename = "held")]
    AwaitingPromotion,
    /// The remaining tasks follow in waves.
    Promoted,
}

impl Canary {
    /// Checks the syntax of a canary's selector.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        match self {
            Self::Selector(text) => Selector::parse_for_flow(text).map(drop),
            Self::Off | Self::Count(_) => Ok(()),
        }
    }

    /// Returns a predicate for the workers that may be canaries.
    pub(crate) fn matcher(&self) -> impl Fn(&Node) -> bool + use<> {
        let selector = match self {
            Self::Selector(text) => Selector::parse_for_flow(text).ok(),
            Self::Off | Self::Count(_) => None,
        };
        move |node| selector.as_ref().is_none_or(|selector| selector.matches(node, node.state))
    }
}

impl Rollout {
    /// The number of the target specification.
    pub fn spec(&self) -> u32 {
        self.spec.unwrap_or(self.to)
    }

    /// Whether the canaries have succeeded, and the rollout waits for `flow promote`. Its state is then `Running`.
    pub fn awaits_promotion(&self) -> bool {
        self.state == RolloutState::Running && self.canary_phase == Some(CanaryPhase::AwaitingPromotion)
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
}

impl Instance {
    /// Increases with each start and each rollout. An update can be made conditional on this value.
    pub fn spec_revision(&self) -> u64 {
        let rollouts = self.rollout.iter().chain(self.secret_rollout.iter().map(|last| &last.rollout));
        rollouts.map(|rollout| rollout.revision).fold(self.revision, u64::max)
    }

    /// The current rollout, if it is running or has failed.
    pub fn unfinished_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state != RolloutState::Complete)
    }

    /// The current rollout, if it is running.
    pub(crate) fn running_rollout(&self) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
    }

    /// Whether the next waves of this rollout wait for the instance's window. Canaries do not.
    pub(crate) fn uses_window(&self, rollout: &Rollout) -> bool {
        let is_past_canaries = matches!(rollout.canary_phase, None | Some(CanaryPhase::Promoted));
        self.window.is_some() && !rollout.ignores_window() && is_past_canaries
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
        if rollout.awaits_promotion() {
            // The API of 0.5.0 has this text in `waits`.
            return Some("it is held after its canaries");
        }
        let is_untried = rollout.succeeded == 0 && rollout.spec() != instance.spec();
        let has_lost_its_tasks =
            rollout.has_had_tasks && rollout.limit.is_none() && self.placed_tasks(instance).next().is_none();
        if is_untried && has_lost_its_tasks {
            return Some("no task is left to try the change on");
        }
        self.instance_wait_reason(instance, is_untried && !self.moves().can_move(instance, rollout))
    }

    /// The reason why no wave of this instance can be evaluated. If `needs_worker` is set, the target has not worked
    /// anywhere yet, so the rollout must not complete while all workers are disconnected.
    pub(crate) fn instance_wait_reason(&self, instance: &Instance, needs_worker: bool) -> Option<&'static str> {
        let mut placed = self.placed_tasks(instance).peekable();
        let is_away = |node: &Node| node.is_disconnected() || self.nodes().passes_by(node);
        if self.placed_tasks(instance).any(|(task, _)| self.leases().restore_wait_reason(task).is_some()) {
            Some("its tasks are waiting for their workers to report after a restore")
        } else if instance.desired_state == DesiredInstanceState::Paused {
            Some("the instance is paused")
        } else if needs_worker && placed.peek().is_some() && placed.all(|(_, node)| is_away(node)) {
            let is_connected = self.placed_tasks(instance).any(|(_, node)| !node.is_disconnected());
            Some(if is_connected {
                "its connected workers must be upgraded first"
            } else {
                "no worker of the instance is connected"
            })
        } else {
            None
        }
    }

    /// The tasks of an instance that should run, with their workers. Excludes draining workers.
    pub fn placed_tasks(&self, instance: &Instance) -> impl Iterator<Item = (&Task, &Node)> {
        self.tasks.placed(self.nodes(), instance)
    }
}
