//! What a task needs to reach a specification.

use super::secrets::secrets_revision;
use super::{Need, RolloutView};
use crate::flows::rollout::{Rollout, RolloutSubject, TurnResult};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::rollouts::planner::Position;
use crate::rollouts::stage::is_kept_since;
use crate::rollouts::switch_policy;
use longshore_wire::deployment::Phase;
use longshore_wire::task::TaskState;
use longshore_wire::verdict::Cause;

impl RolloutView<'_> {
    pub(super) fn spec_need(&self, task: &Task, node: &Node) -> Need {
        let turn = self.turn(task);
        let need = match self.rollout {
            _ if turn.is_some() => Need::Sent,
            Some(rollout) => self.rollout_need(rollout, task),
            None => self.catch_up_need(task, node),
        };
        let would_switch = match need {
            Need::Change | Need::Restart => true,
            Need::Sent => switch_policy::is_pending(task) && turn.is_none_or(|turn| turn.result.is_none()),
            Need::Nothing | Need::Renumber | Need::Verify | Need::Unstage => false,
        };
        // The cluster does not know the arguments of a kept task, so giving up a change may restart it too.
        let is_kept = self.state.flows.catch_ups().is_kept(self.instance, task);
        let stays =
            if is_kept { would_switch || need == Need::Unstage } else { would_switch && self.freeze.matches(node) };
        if stays { Need::Nothing } else { need }
    }

    pub(super) fn spec_position(&self, task: &Task, node: &Node, need: Need) -> Position {
        let flows = &self.state.flows;
        let is_due = task.phase() == Some(Phase::Due) && task.has_current_switch_policy();
        match need {
            Need::Sent if !switch_policy::is_pending(task) || !task.waits_for_wave() => Position::InWave,
            Need::Sent if task.switch_policy().uses_window && !is_due => Position::BeforeWindow,
            Need::Change if switch_policy::uses_window(flows, self.instance, task, self.to) => {
                let is_new = task.status.is_none() && flows.deployments().is_on_its_way(task);
                if is_new { Position::Deferred } else { Position::BeforeWindow }
            }
            // The new version may need the new values.
            Need::Change if self.rollout.is_none() && self.is_catching_up_secrets(task, node) => Position::Deferred,
            Need::Unstage => Position::Exempt,
            _ if task.is_hand_run() && self.has_earlier_adoption() => Position::Deferred,
            _ => Position::Eligible,
        }
    }

    fn has_earlier_adoption(&self) -> bool {
        let is_in_wave =
            |task: &Task| self.turn(task).is_some_and(|turn| turn.result.is_none()) && !switch_policy::is_pending(task);
        let may_begin = |task: &Task| {
            let has_earlier_turn =
                task.turns.spec.is_some_and(|turn| turn.result.is_none()) && self.turn(task).is_none();
            has_earlier_turn && task.may_begin_adoption()
        };
        *self.has_earlier_adoption.get_or_init(|| {
            let mut tasks = self.state.flows.placed_tasks(self.instance);
            tasks.any(|(task, node)| {
                node.takes_changes() && (may_begin(task) || (task.is_adopting() && !is_in_wave(task)))
            })
        })
    }

    /// The need of a task that has had no turn in this rollout. A *series* is the rollout and the unfinished ones that
    /// it has replaced: what they started has yet to be judged.
    fn rollout_need(&self, rollout: &Rollout, task: &Task) -> Need {
        let is_of_series = task
            .turn_since(RolloutSubject::Spec, rollout.first_revision)
            .is_some_and(|turn| !rollout.is_retry || turn.result != Some(TurnResult::Passed));
        let is_target_new = !self.has_target_work(self.instance.spec());
        let is_unproven = || {
            let has_failed = self.state.flows.verdicts().of(task).fault().is_some();
            let is_starting = task.state() == TaskState::Starting && !task.is_on_schedule();
            (has_failed || is_starting) && !is_kept_since(task, rollout.first_revision)
        };
        let keeps_process = || {
            task.runs_desired_spec()
                && !self.state.flows.specs().process_differs_on(self.instance, task.node, task.spec(), self.to)
        };
        let is_refused = rollout.is_retry && task.has_newer_data();
        if rollout.is_rollback && (task.is_hand_run() || task.is_adopting()) {
            Need::Nothing
        } else if task.is_hand_run() {
            Need::Change
        } else if (is_refused || (is_of_series && is_unproven())) && keeps_process() {
            Need::Restart
        } else if !self.has_target_work(task.spec()) {
            self.change_need(task)
        } else if is_of_series || is_target_new {
            if task.runs_desired_spec() { Need::Verify } else { Need::Change }
        } else if !rollout.is_rollback && self.to == self.instance.spec() && task.change().is_some() {
            Need::Change
        } else if task.spec() == self.to {
            Need::Nothing
        } else {
            Need::Renumber
        }
    }

    /// The need of a task that was last sent other work than the target's.
    fn change_need(&self, task: &Task) -> Need {
        let runs_target = task.is_before_switch()
            && task.running_version() == self.instance.specification(self.to).version
            && self.has_target_work(task.running_spec());
        if runs_target { Need::Unstage } else { Need::Change }
    }

    fn catch_up_need(&self, task: &Task, node: &Node) -> Need {
        if task.spec() == self.to {
            let is_watched = task.deployment.as_ref().is_some_and(|record| record.catch_up.is_some());
            return match self.waves {
                Some(_) if task.is_staged() && task.phase() != Some(Phase::RolledBack) => Need::Change,
                None if task.is_staged() || is_watched => Need::Sent,
                _ => Need::Nothing,
            };
        }
        // Each attempt to adopt stops the site, so only a new version tries again by itself.
        let was_tried = task.is_adopting() || (task.is_hand_run() && task.phase() == Some(Phase::RolledBack));
        if was_tried && self.to < task.spec() {
            return Need::Nothing;
        }
        if !node.takes_changes() || !self.placement().is_some_and(|it| it.keeps(&self.state.flows, task, node)) {
            return Need::Nothing;
        }
        // What a failed or unpromoted rollout has changed stays until the operator decides, and so does what a failed
        // rollback has not reached.
        if let Some(rollout) = self.instance.unfinished_rollout().filter(|rollout| !rollout.is_retry) {
            let is_of_series = task.turn_since(RolloutSubject::Spec, rollout.first_revision).is_some();
            if is_of_series || [task.spec(), self.to].contains(&rollout.spec()) {
                return Need::Nothing;
            }
        }
        if self.has_target_work(task.spec()) { Need::Renumber } else { self.change_need(task) }
    }

    /// Whether a task that has passed is failing now, which cancels its pass. A rollout with a window runs for days,
    /// so a single crash does not count there. After the rollout, a failure counts only while it can stop another task.
    pub(super) fn has_relapsed(&self, task: &Task) -> bool {
        let Some(rollout) = self.waves.filter(|rollout| self.subject == RolloutSubject::Spec && !rollout.is_rollback)
        else {
            return false;
        };
        let has_passed = task
            .turn_since(RolloutSubject::Spec, rollout.revision)
            .is_some_and(|turn| turn.result == Some(TurnResult::Passed));
        let is_own_process = task.spec() == self.to
            && task.runs_desired_spec()
            && !is_kept_since(task, task.attempt().max(rollout.first_revision))
            && secrets_revision(task).is_none_or(|revision| revision <= task.attempt());
        let has_stragglers =
            || self.state.flows.catch_ups().stragglers(self.instance).any(|(_, node)| node.takes_changes());
        if !has_passed
            || !is_own_process
            || (self.rollout.is_none() && !self.has_stragglers.get_or_init(has_stragglers))
        {
            return false;
        }
        let verdict = self.state.flows.verdicts().of(task);
        let is_failing =
            if self.instance.uses_window(rollout) { verdict.is_persistent() } else { verdict.is_failing() };
        is_failing
            && verdict.fault().is_some_and(|fault| !matches!(fault.cause, Cause::Interrupted | Cause::Unprepared))
    }

    /// Whether this specification has the target's version and arguments.
    pub(super) fn has_target_work(&self, number: u32) -> bool {
        let Self { state, instance, to, .. } = *self;
        number == to
            || !state.flows.specs().work_differs(instance, &instance.specification(number), &instance.specification(to))
    }
}
