//! The steps that a rollout's plan commits, and what they record in a task. These types are stored in the Raft log.

use crate::flows::deployments::SwitchPolicy;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Canary, Failover, RolloutOptions, UpgradeOptions};
use crate::flows::record::Instance;
use crate::flows::rollout::Rollout;
use crate::flows::tasks::Task;
use longshore_wire::data::is_default;
use longshore_wire::deployment::Window;
use longshore_wire::{NodeId, ShortId, TaskId};
use serde::{Deserialize, Serialize};

/// Changes to one instance and its tasks, which are applied together or not at all.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RolloutPlan {
    pub instance: String,
    /// The last revision of the state that the plan was made from.
    pub(crate) based_on: u64,
    pub(crate) steps: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    /// Replaces the instance's `managed_by`, stored options and window, which belong to no specification.
    Configure(Option<String>, RolloutOptions, Option<Window>),
    /// Stores a specification under this number.
    DefineSpec(u32, Box<Specification>),
    /// Allows this specification to start on the data of every version that was chosen before.
    Choose(u32),
    /// Replaces the instance's rollout with one to this specification.
    Begin(u32, Purpose, Option<Canary>),
    /// Sets the rollout's options, and whether it ignores the window.
    SetOptions(UpgradeOptions, bool),
    /// Replaces the selector that is frozen until the next change.
    SetFreeze(Option<String>),
    BeginSecretRollback(UpgradeOptions),
    StartWave(RolloutSubject),
    /// Lets the placer add tasks up to this total.
    SetLimit(usize),
    /// Changes the tasks on these workers. A task that has ended meanwhile is skipped.
    /// Short ids keep the plans for 10,000 workers within the size of a log entry.
    Tasks(TaskStep, Vec<ShortId>),
    /// Counts a failure to stop or place a task.
    FailMove,
    /// Describes the latest failure.
    SetReason(RolloutSubject, String, Option<TaskId>),
    #[serde(rename = "hold")]
    AwaitPromotion,
    Promote,
    Fail(RolloutSubject),
    Complete(RolloutSubject),
    SetFailover(Failover),
    /// Lets the instance start without its data on these workers.
    ReleasePins(Vec<NodeId>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TaskStep {
    /// Gives the task a turn in the rollout.
    Enroll(RolloutSubject, Baseline),
    /// Takes back the task's failure in a catch-up, so that it gets another turn.
    Reopen,
    /// Ends its turn, and counts the result.
    Record(RolloutSubject, TurnResult),
    /// Gives it a specification with the same version and arguments.
    Renumber(u32),
    /// Starts an attempt at this specification: the worker stages it, and switches as the policy allows.
    Deploy(u32, SwitchPolicy),
    #[serde(rename = "set_terms")]
    SetSwitchPolicy(SwitchPolicy),
    /// Makes the attempt that has just started replace the process, even if the workload is the same.
    Restart,
    /// Sends the worker the same attempt again, because a detail of the specification has changed.
    Resend,
    /// Has a failure soon after the switch reported as that of the change, although its rollout is complete.
    Watch,
    #[serde(rename = "deliver_secrets")]
    UpdateSecrets,
    /// Replaces only the secret values that are erased, because the other new values have failed elsewhere.
    ReplaceErasedSecrets,
    /// Creates a task that is not exclusive.
    Add,
    Remove,
}

/// What a rollout changes. An instance can have one of each at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RolloutSubject {
    Spec,
    Secrets,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Purpose {
    Change,
    /// Brings the tasks that could not switch to the instance's current specification.
    Retry,
    Rollback,
    /// Undoes the rollout that has just failed.
    AutoRollback,
}

/// A task's turn in the last rollout of each kind that included it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Turns {
    #[serde(rename = "turn", default, skip_serializing_if = "Option::is_none")]
    pub(crate) spec: Option<Turn>,
    #[serde(rename = "secret_turn", default, skip_serializing_if = "Option::is_none")]
    pub(crate) secrets: Option<Turn>,
}

impl Turns {
    pub(super) fn get_mut(&mut self, subject: RolloutSubject) -> &mut Option<Turn> {
        if subject == RolloutSubject::Spec { &mut self.spec } else { &mut self.secrets }
    }
}

/// A task's part in one rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Turn {
    /// The revision that identifies the rollout.
    pub(crate) rollout: u64,
    pub(crate) baseline: Baseline,
    pub(crate) result: Option<TurnResult>,
    /// For secret values with which the task has failed: when it began to work with them, in Unix milliseconds by the
    /// cluster's clock.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) recovered_ms: Option<u64>,
}

impl Turn {
    pub(crate) const fn new(rollout: u64, baseline: Baseline, result: Option<TurnResult>) -> Self {
        Self { rollout, baseline, result, recovered_ms: None }
    }
}

/// How a task was doing before the first of a series of unfinished rollouts reached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Baseline {
    Working,
    /// It worked, but its last change had failed.
    Behind,
    Failing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TurnResult {
    Passed,
    /// A canary whose failure the operator has accepted with `--force`. It counts as passed, and is not judged again.
    Accepted,
    Failed,
    /// It had passed, and has failed since the end of the rollout. That counts only until it works again.
    Relapsed,
    /// It has failed as it did before the rollout.
    AlreadyFailing,
}

impl Instance {
    pub(crate) fn rollout_of(&self, subject: RolloutSubject) -> Option<&Rollout> {
        match subject {
            RolloutSubject::Spec => self.rollout.as_ref(),
            RolloutSubject::Secrets => self.secret_rollout.as_ref().map(|last| &last.rollout),
        }
    }

    pub(super) fn rollout_mut(&mut self, subject: RolloutSubject) -> Option<&mut Rollout> {
        match subject {
            RolloutSubject::Spec => self.rollout.as_mut(),
            RolloutSubject::Secrets => self.secret_rollout.as_mut().map(|last| &mut last.rollout),
        }
    }
}

impl Task {
    /// The task's turn in a rollout that has started at `revision` or later.
    pub(crate) fn turn_since(&self, subject: RolloutSubject, revision: u64) -> Option<Turn> {
        let turn = if subject == RolloutSubject::Spec { self.turns.spec } else { self.turns.secrets };
        turn.filter(|turn| turn.rollout >= revision)
    }
}
