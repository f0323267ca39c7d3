//! What a task needs to get the newest secret values and labels.

use super::{Need, RolloutView};
use crate::flows::rollout::{Baseline, RolloutState, RolloutSubject, TurnResult};
use crate::flows::secrets::Halt;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::rollouts::planner::Position;
use crate::rollouts::stage::{Attempt, Skip, Stage};
use crate::timers::Timers;
use longshore_wire::NodeId;
use longshore_wire::verdict::Verdict;

impl RolloutView<'_> {
    pub(super) fn secrets_need(&self, task: &Task, node: &Node) -> Need {
        let flows = &self.state.flows;
        let is_due = match self.rollout {
            Some(_) => flows.resolver().awaits_secrets(task),
            // A fix also reaches a broken task that was offline until its rollout had failed.
            None if flows.verdicts().fails_with_values(task) && self.waves.is_none() => {
                flows.resolver().awaits_secrets(task) && node.takes_changes()
            }
            None => flows.must_catch_up_secrets(self.instance, task, node),
        };
        if is_due && (!self.holds_values_back(task) || flows.resolver().has_erased_secret(task)) {
            Need::Change
        } else if self.turn(task).is_some() || (self.waves.is_none() && secrets_revision(task).is_some()) {
            Need::Sent
        } else {
            Need::Nothing
        }
    }

    /// Whether a task gets no new values, apart from the replacements of erased ones.
    pub(in crate::rollouts) fn holds_values_back(&self, task: &Task) -> bool {
        let last = self.instance.secret_rollout.as_ref();
        let is_held = self.is_replacing_erased()
            || self.awaits_other_trial(task)
            || last.is_some_and(|it| it.rollout.state == RolloutState::Failed);
        (is_held || self.halt().is_some()) && !self.state.flows.verdicts().fails_with_values(task)
    }

    /// See [`Input::halt`](crate::rollouts::planner::Input::halt). A revocation has done its work without those tasks.
    pub(super) fn halt_reason(&self) -> Option<(NodeId, &'static str)> {
        if self.subject != RolloutSubject::Secrets || self.is_revoking() {
            return None;
        }
        let (flows, halt) = (&self.state.flows, self.halt()?);
        let is_left = flows.placed_tasks(self.instance).any(|(task, _)| flows.resolver().awaits_secrets(task));
        is_left.then_some((halt.worker, Halt::REASON))
    }

    fn halt(&self) -> Option<&Halt> {
        let flows = &self.state.flows;
        self.halt.get_or_init(|| flows.resolver().halt(self.instance, flows.verdicts())).as_ref()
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
        flows.must_catch_up_secrets(self.instance, task, node)
            && !self.holds_values_back(task)
            && flows.catch_ups().halted_rollout(self.instance, RolloutSubject::Secrets).is_none()
    }

    /// A revocation stops at no failure, so it brings other values only once it has replaced the erased ones.
    fn is_replacing_erased(&self) -> bool {
        let flows = &self.state.flows;
        let has_erased =
            |(task, node): (&Task, &Node)| node.takes_changes() && flows.resolver().has_erased_secret(task);
        self.is_revoking() && *self.has_erased.get_or_init(|| flows.placed_tasks(self.instance).any(has_erased))
    }

    /// Whether another task is still trying values, although a later command has taken it out of its wave.
    fn awaits_other_trial(&self, task: &Task) -> bool {
        let flows = &self.state.flows;
        let is_outside_wave = |(other, node): &(&Task, &Node)| {
            flows.verdicts().is_trying_values(other)
                && node.takes_changes()
                && (self.turn(other).is_none() || flows.resolver().awaits_secrets(other))
        };
        let find =
            || flows.placed_tasks(self.instance).filter(is_outside_wave).map(|(_, node)| node.id).take(2).collect();
        self.rollout.is_some() && self.open_trials.get_or_init(find).iter().any(|worker| *worker != task.node)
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
