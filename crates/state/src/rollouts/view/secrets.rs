//! What a task needs to get the newest secret values.

use super::{Need, RolloutView};
use crate::flows::rollout::{Baseline, RolloutSubject, TurnResult};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::rollouts::planner::Position;
use crate::rollouts::stage::{Attempt, Skip, Stage};
use crate::timers::Timers;
use longshore_wire::verdict::Verdict;

impl RolloutView<'_> {
    pub(super) fn secrets_need(&self, task: &Task, node: &Node) -> Need {
        let flows = &self.state.flows;
        match self.rollout {
            Some(_) if flows.resolver().awaits_secrets(task) => Need::Change,
            None if flows.legacy().must_catch_up_secrets(self.instance, task, node) => Need::Change,
            _ if self.turn(task).is_some() => Need::Sent,
            _ if self.waves.is_none() && secrets_revision(task).is_some() => Need::Sent,
            _ => Need::Nothing,
        }
    }

    pub(super) fn secrets_stage(&self, attempt: Attempt, timers: &mut Timers) -> Stage {
        let task = attempt.task;
        let since = secrets_revision(task).unwrap_or(task.revision);
        let attempt = Attempt { since, ..attempt };
        let stage = attempt.secrets_stage(timers);
        if !self.is_changing_spec(task, since) || self.is_revoking() || attempt.baseline == Baseline::Failing {
            return stage;
        }
        match (stage, self.state.flows.verdicts().of(task)) {
            // Either change may be to blame. The wave waits, so that a rollback of the version can clear the new value.
            (Stage::Failed(_), _) if attempt.until_deadline(Stage::Verifying, timers).is_active() => Stage::Verifying,
            (Stage::Skipped(Skip::Offline), Verdict::Failed(fault)) if !task.has_secrets_in_transit() => {
                Stage::Failed(fault.to_string())
            }
            (stage, _) => stage,
        }
    }

    pub(super) fn secrets_position(&self, task: &Task, need: Need) -> Position {
        match need {
            Need::Sent => Position::InWave,
            // Only the waves of the revocation itself may delay the end of an erased value.
            Need::Change if !self.is_revoking() && self.state.flows.resolver().has_erased_secret(task) => {
                Position::Exempt
            }
            // A hand-run project does not use the values.
            Need::Change if task.is_hand_run() => Position::Exempt,
            _ => Position::Eligible,
        }
    }

    pub(super) fn is_catching_up_secrets(&self, task: &Task, node: &Node) -> bool {
        let flows = &self.state.flows;
        flows.legacy().must_catch_up_secrets(self.instance, task, node)
            && flows.catch_ups().halted_rollout(self.instance, RolloutSubject::Secrets).is_none()
    }

    fn is_revoking(&self) -> bool {
        self.instance.running_secret_rollout().is_some_and(|running| running.kind.erases())
    }

    fn is_changing_spec(&self, task: &Task, since: u64) -> bool {
        let turn =
            self.instance.unfinished_rollout().and_then(|other| task.turn_since(RolloutSubject::Spec, other.revision));
        let is_unproven = turn.is_some_and(|turn| turn.result != Some(TurnResult::Passed));
        !task.is_staged() && (task.attempt() > since || is_unproven)
    }
}

/// The revision at which the task was last sent new secret values.
pub(super) fn secrets_revision(task: &Task) -> Option<u64> {
    Some(task.deployment.as_ref()?.secret_update?.revision)
}
