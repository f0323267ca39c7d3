//! Builds the planner's input: what each task needs, and its stage.
//!
//! Without a running rollout, the target is the instance's current specification or its newest secret values, and the
//! tasks that have missed them *catch up*, in further waves of the rollout that has brought them.
//!
//! Rollouts that follow each other without one completing form a *series*. A task that an earlier one of the series has
//! changed must prove itself again, and is not skipped for a failure that the series has caused.

mod moves;
mod secrets;
mod specs;

use super::planner::{Input, Member, Policy, Position, Tally};
use super::stage::{Attempt, Skip, Stage};
use crate::flows::deployments::ready_deadline_ms;
use crate::flows::options::{Batch, Canary, UpgradeOptions};
use crate::flows::record::Instance;
use crate::flows::rollout::{
    Baseline, CanaryPhase, Freeze, Rollout, RolloutSubject, TargetPlacement, Turn, TurnResult,
};
use crate::flows::secrets::Halt;
use crate::flows::tasks::Task;
use crate::gate::{Availability, Gate};
use crate::machine::State;
use crate::nodes::record::Node;
use crate::timers::Timers;
use longshore_wire::NodeId;
use longshore_wire::deployment::{MIN_READY_TIME_MS, Phase};
use longshore_wire::verdict::Verdict;
use std::cell::OnceCell;
use std::collections::BTreeSet;

/// The tasks of one instance, relative to one target.
pub(super) struct RolloutView<'a> {
    state: &'a State,
    instance: &'a Instance,
    subject: RolloutSubject,
    /// `None` for a catch-up.
    rollout: Option<&'a Rollout>,
    /// The rollout in which tasks take their turns: `rollout`, or else the one with which they catch up.
    pub(super) waves: Option<&'a Rollout>,
    freeze: Freeze,
    /// Whether a connected task has yet to catch up.
    has_stragglers: OnceCell<bool>,
    /// Whether an adoption that an earlier rollout has released is still in progress.
    has_earlier_adoption: OnceCell<bool>,
    halt: OnceCell<Option<Halt>>,
    /// Whether any task still has a value that was revoked or removed.
    has_erased: OnceCell<bool>,
    /// The workers of up to two tasks that try values outside a wave.
    open_trials: OnceCell<Vec<NodeId>>,
    /// The target specification.
    pub(super) to: u32,
    placement: OnceCell<Option<TargetPlacement<'a>>>,
}

/// What a task needs to reach the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Nothing,
    /// It has been sent the target.
    Sent,
    /// It has the target's version and arguments under another number.
    Renumber,
    /// It runs the target already, and is judged without a restart.
    Verify,
    /// It still runs the target, and gives up another change.
    Unstage,
    Change,
    /// The same process has failed or never became ready. It is restarted, without waiting for the window.
    Restart,
}

impl<'a> RolloutView<'a> {
    pub(super) fn new(
        state: &'a State,
        instance: &'a Instance,
        subject: RolloutSubject,
        rollout: Option<&'a Rollout>,
    ) -> Self {
        let to = match (subject, rollout) {
            (RolloutSubject::Spec, Some(rollout)) => rollout.spec(),
            _ => instance.spec(),
        };
        Self {
            state,
            instance,
            subject,
            rollout,
            waves: rollout.or_else(|| state.flows.catch_ups().missed_rollout(instance, subject)),
            freeze: instance.freeze(),
            has_stragglers: OnceCell::new(),
            has_earlier_adoption: OnceCell::new(),
            halt: OnceCell::new(),
            has_erased: OnceCell::new(),
            open_trials: OnceCell::new(),
            to,
            placement: OnceCell::new(),
        }
    }

    pub(super) fn input(&self, timers: &mut Timers) -> Input<'a> {
        let Self { state, instance, .. } = *self;
        let mut tasks: Vec<_> = state.flows.placed_tasks(instance).collect();
        let (joining, removed) = match self.moving_placement() {
            // Canaries come before any move, but the planner must know if none can come.
            Some(placement) if self.canary().is_none() || tasks.is_empty() => (
                state.flows.moves().workers_to_add(instance, placement),
                state.flows.moves().workers_to_remove(instance, self.to, placement),
            ),
            _ => (Vec::new(), Vec::new()),
        };
        let policy = self.policy(tasks.len() + joining.len());
        let downloads = tasks.iter().filter_map(|(task, _)| task.change()?.download);
        let downloaded_bytes = downloads.fold(0, |sum: u64, download| sum.wrapping_add(download.bytes));
        let is_leaving = BTreeSet::from_iter(removed.iter().copied());
        tasks.retain(|(_, node)| !is_leaving.contains(&node.id));
        // Tasks that have failed in this series come first, and then those that are not on the instance's
        // specification, so earlier canaries are used again.
        let series_turn = |task: &Task| task.turn_since(self.subject, self.rollout?.first_revision);
        let has_failed = |task: &Task| {
            series_turn(task).is_some_and(|turn| matches!(turn.result, Some(TurnResult::Failed | TurnResult::Relapsed)))
        };
        tasks.sort_by_cached_key(|(task, node)| {
            (!has_failed(task), task.running_spec() == instance.spec(), node.short_id)
        });

        let relapsed = tasks.iter().filter(|(task, _)| self.has_relapsed(task)).count();
        let can_be_canary = self.canary_matcher();
        let gate = Gate::new(state);
        let site = |node: &'a Node| node.label(instance.site_label()).flatten();
        let returning = gate.awaited_machines(&instance.name).filter_map(|node| Some((node.id, site(node)?))).collect();
        let mut member = |(task, node): (&'a Task, &'a Node)| {
            let stage = self.stage(task, node, downloaded_bytes, timers);
            let position = self.position(task, node, self.need(task, node), &stage);
            let availability = match stage {
                // The change may be what has taken its worker down.
                Stage::Skipped(Skip::Lost { .. }) => {
                    gate.availability(instance, task, node).min(Availability::NotReady)
                }
                _ if position == Position::InWave && stage.is_active() => Availability::Changing,
                _ => gate.availability(instance, task, node),
            };
            let was_tried = series_turn(task).is_some_and(|turn| turn.baseline == Baseline::Working);
            let can_be_canary = can_be_canary(node);
            Member { worker: node.id, site: site(node), stage, position, availability, can_be_canary, was_tried }
        };
        let members = tasks.into_iter().map(&mut member).collect();
        let leaving =
            removed.iter().filter_map(|id| state.flows.tasks.at(&instance.name, *id).zip(state.nodes().node(*id)));
        let leaving = leaving.map(member).collect();
        let tally = self.waves.map(|it| Tally {
            passed: it.succeeded.saturating_sub(relapsed),
            failed: it.failures,
            already_failing: it.already_failing,
        });
        let (preflight, moves) = (self.due_preflight(&removed), self.moves(&removed, timers));
        Input {
            policy,
            tally: tally.unwrap_or_default(),
            members,
            leaving,
            joining,
            returning,
            preflight,
            moves,
            halt: self.halt_reason(),
        }
    }

    pub(super) fn need(&self, task: &Task, node: &Node) -> Need {
        match self.subject {
            RolloutSubject::Spec => self.spec_need(task, node),
            RolloutSubject::Secrets => self.secrets_need(task, node),
        }
    }

    /// `downloaded_bytes` is that of [`Attempt`].
    pub(super) fn stage(&self, task: &Task, node: &Node, downloaded_bytes: u64, timers: &mut Timers) -> Stage {
        let turn = self.turn(task);
        match (self.need(task, node), turn.and_then(|turn| turn.result)) {
            (Need::Nothing | Need::Renumber | Need::Verify, _) => return Stage::Skipped(Skip::Unaffected),
            (Need::Change | Need::Restart, _) if !node.takes_changes() => return Stage::Skipped(Skip::Offline),
            (Need::Change | Need::Restart | Need::Unstage, _) => return Stage::Waiting,
            (Need::Sent, Some(result)) => return counted_stage(result),
            (Need::Sent, None) => (),
        }
        let baseline = turn.map_or(Baseline::Working, |turn| turn.baseline);
        let attempt = Attempt { downloaded_bytes, ..self.attempt(task, node, baseline) };
        match self.subject {
            RolloutSubject::Spec => attempt.spec_stage(timers),
            RolloutSubject::Secrets => self.secrets_stage(attempt, timers),
        }
    }

    fn attempt<'t>(&'t self, task: &'t Task, node: &'t Node, baseline: Baseline) -> Attempt<'t> {
        // An adoption is reported as starting until it has passed, and its worker needs time to undo it.
        let min_ready_ms = self.options().min_ready_ms.unwrap_or(MIN_READY_TIME_MS);
        let adoption_ms = if task.is_adopting() { min_ready_ms.saturating_add(self.options().deadline_ms) } else { 0 };
        Attempt {
            flows: &self.state.flows,
            task,
            node,
            subject: self.subject,
            baseline,
            since: task.attempt().max(self.waves.map_or(0, |rollout| rollout.first_revision)),
            stall_deadline_ms: self.options().deadline_ms,
            ready_deadline_ms: self.ready_deadline_ms(task.version).saturating_add(adoption_ms),
            // The longer a version is watched, the likelier is an outage that it has not caused.
            lost_deadline_ms: self
                .ready_deadline_ms(task.version)
                .saturating_add(self.options().min_ready_ms.unwrap_or(0)),
            downloaded_bytes: 0,
        }
    }

    fn position(&self, task: &Task, node: &Node, need: Need, stage: &Stage) -> Position {
        if need == Need::Sent && self.turn(task).is_some_and(|turn| turn.result.is_some()) {
            return Position::Counted;
        }
        let position = match self.subject {
            RolloutSubject::Spec => self.spec_position(task, node, need),
            RolloutSubject::Secrets => self.secrets_position(task, need),
        };
        let has_left_wave = position == Position::InWave && *stage == Stage::Skipped(Skip::Offline);
        if has_left_wave { Position::Eligible } else { position }
    }

    /// How the task was doing before this series of rollouts, unless one of them has repaired it.
    pub(super) fn baseline(&self, task: &Task) -> Baseline {
        match self.rollout.and_then(|rollout| task.turn_since(self.subject, rollout.first_revision)) {
            Some(Turn { baseline: Baseline::Failing, result: Some(TurnResult::Passed), .. })
                if self.state.flows.verdicts().of(task) == Verdict::Healthy =>
            {
                Baseline::Working
            }
            Some(earlier) => earlier.baseline,
            None if self.subject == RolloutSubject::Secrets && self.state.flows.verdicts().fails_with_values(task) => {
                Baseline::Working
            }
            None if self.state.flows.verdicts().of(task).is_failing() => Baseline::Failing,
            None if self.subject == RolloutSubject::Spec && task.phase().is_some_and(Phase::is_failure) => {
                Baseline::Behind
            }
            None => Baseline::Working,
        }
    }

    /// The rollout's canary, until the canaries have passed.
    pub(super) fn canary(&self) -> Option<&'a Canary> {
        self.rollout.filter(|rollout| rollout.canary_phase == Some(CanaryPhase::Testing))?.canary.as_ref()
    }

    /// A worker can have a canary if the canary's selector and the target's both match it, and it is not frozen.
    pub(super) fn canary_matcher(&self) -> impl Fn(&Node) -> bool {
        let selector = self.canary().map(Canary::matcher);
        move |node| {
            selector.as_ref().is_some_and(|matches| matches(node))
                && !self.freeze.matches(node)
                && self.moving_placement().is_none_or(|placement| placement.matches(node))
        }
    }

    /// The target's placement, if the rollout moves tasks.
    pub(super) fn moving_placement(&self) -> Option<&TargetPlacement<'a>> {
        self.rollout?.limit?;
        self.placement()
    }

    fn placement(&self) -> Option<&TargetPlacement<'a>> {
        self.placement.get_or_init(|| TargetPlacement::for_spec(&self.state.flows, self.instance, self.to)).as_ref()
    }

    fn policy(&self, task_count: usize) -> Policy {
        let options = self.options();
        let is_of_spec = self.subject == RolloutSubject::Spec;
        let erases = !is_of_spec && self.instance.secret_rollout.as_ref().is_some_and(|last| last.kind.erases());
        let batches = [options.batch, self.stored_batch_for_unfrozen().unwrap_or(options.batch)];
        let batch = batches[0].size_for(task_count).min(batches[1].size_for(task_count));
        Policy {
            batch: if self.waves.is_some() { batch } else { usize::MAX },
            spares_sites: batches != [Batch::Percent(100); 2] || matches!(self.canary(), Some(Canary::Count(_))),
            max_failures: options.max_failures,
            stops_early: !erases,
            needs_proof: is_of_spec && self.waves.is_some_and(|rollout| !rollout.is_rollback),
            canaries: self.canary().map(|canary| if let Canary::Count(count) = canary { *count } else { usize::MAX }),
            is_catch_up: self.rollout.is_none(),
        }
    }

    /// The stored batch size, while a task catches up for which the command's own was not meant.
    fn stored_batch_for_unfrozen(&self) -> Option<Batch> {
        let outside_plan = &self.instance.specs.get(&self.to)?.outside_plan;
        let mut stragglers = self.state.flows.catch_ups().stragglers(self.instance);
        let applies = self.subject == RolloutSubject::Spec
            && self.rollout.is_none()
            && !outside_plan.is_empty()
            && stragglers.any(|(_, node)| outside_plan.contains(&node.short_id));
        applies.then(|| self.instance.rollout_defaults.options().batch)
    }

    /// A catch-up has the options of the rollout that it has missed.
    fn options(&self) -> UpgradeOptions {
        self.waves
            .or(self.instance.rollout_of(self.subject))
            .map_or_else(UpgradeOptions::default, |rollout| rollout.options)
    }

    fn ready_deadline_ms(&self, version: u32) -> u64 {
        let options = self.options();
        let flow = self.state.flows.apps.flow_of(self.instance, version);
        flow.map_or(options.deadline_ms, |(_, flow)| ready_deadline_ms(flow, &options))
    }

    fn turn(&self, task: &Task) -> Option<Turn> {
        let revision = self.waves?.revision;
        let turn = task.turn_since(self.subject, revision).filter(|turn| turn.rollout == revision)?;
        // A task that can start a change on which it has failed, for example with a new label, catches up anew.
        let is_prepared = task.is_staged() && matches!(task.phase(), Some(Phase::Staged | Phase::Due));
        if self.subject == RolloutSubject::Spec && self.rollout.is_none() && turn.result.is_some() && is_prepared {
            return None;
        }
        let turn = if self.has_relapsed(task) { Turn { result: None, ..turn } } else { turn };
        (self.subject == RolloutSubject::Secrets || task.spec() == self.to).then_some(turn)
    }
}

fn counted_stage(result: TurnResult) -> Stage {
    let reason = || "has failed in its wave".to_owned();
    match result {
        TurnResult::Passed | TurnResult::Accepted => Stage::Passed,
        TurnResult::Failed | TurnResult::Relapsed => Stage::Failed(reason()),
        TurnResult::AlreadyFailing => Stage::Skipped(Skip::AlreadyFailing(reason())),
    }
}
