//! Decides what a rollout does next. This pure function serves specifications, secret values and catch-ups alike.
//!
//! 1. A failure counts at once, also that of a task which has passed. More than [`Policy::max_failures`] of them fail
//!    the rollout.
//! 2. A wave ends when none of its tasks is active. Its tasks that have passed are counted then.
//! 3. The next wave replaces tasks, adds tasks and removes tasks, in that order, up to the batch size. It takes tasks
//!    that are not ready first, and then from each site in turn. It takes none whose [gate](crate::gate) is closed.
//!    A task whose window is closed is only staged.
//! 4. While there are canaries, only they change, and none may fail. The rollout then awaits promotion.
//! 5. If a task must exit before its replacement is placed, its worker stages the target before the first wave.
//! 6. When no task on a connected worker is left, the rollout is complete, unless tasks have failed and none has passed.
//!    A task that waits for a broken one of its site keeps the rollout open only until another task has had its turn.
//! 7. The other tasks catch up by the same rules. They return one by one, so each starts as soon as there is room.
//!
//! The change may be what took a lost worker down. Until a task has passed, such a worker is awaited, and then fails.
//! Later it only takes up room, so the change is never unproven or failed on more tasks than one wave and the
//! tolerated failures.

use super::stage::{Skip, Stage};
use crate::flows::rollout::TurnResult;
use crate::gate::{Availability, Operation, Site};
use longshore_wire::NodeId;
use std::collections::BTreeMap;

pub(super) struct Input<'a> {
    pub(super) policy: Policy,
    /// The results that have been counted.
    pub(super) tally: Tally,
    /// The tasks that stay. Earlier ones change first.
    pub(super) members: Vec<Member<'a>>,
    /// The tasks that the target's placement removes. Earlier ones go first.
    pub(super) leaving: Vec<Member<'a>>,
    /// The workers that can take the tasks which the target's placement lacks.
    pub(super) joining: Vec<NodeId>,
    /// The rebooting workers that get their tasks back afterwards, each with its site.
    pub(super) returning: Vec<(NodeId, &'a str)>,
    /// The worker of a leaving task that has yet to be sent the target, to show that it can be prepared.
    pub(super) preflight: Option<NodeId>,
    /// How far that preparation has come, and later how far the last wave's tasks have been stopped and placed.
    pub(super) moves: Stage,
    /// Set if tasks are left out because the values of earlier commands still fail: a failing task's worker, and why.
    pub(super) halt: Option<(NodeId, &'static str)>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    pub(super) batch: usize,
    /// False for `--batch 100%`, which means all at once.
    pub(super) spares_sites: bool,
    pub(super) max_failures: usize,
    /// False if the old secret values are erased, so that every task must get the new ones.
    pub(super) stops_early: bool,
    /// Whether the target has to pass somewhere. A rollback or a secret value is not blamed for tasks that it could
    /// not repair.
    pub(super) needs_proof: bool,
    /// Until the canaries have passed: how many of the members that can be canaries become one.
    pub(super) canaries: Option<usize>,
    /// Whether the rollout has ended, so that there are only further waves.
    pub(super) is_catch_up: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    pub(super) passed: usize,
    pub(super) failed: usize,
    pub(super) already_failing: usize,
}

/// A task, as the planner sees it.
#[derive(Debug, Clone)]
pub(super) struct Member<'a> {
    pub(super) worker: NodeId,
    pub(super) site: Option<&'a str>,
    pub(super) stage: Stage,
    pub(super) position: Position,
    pub(super) availability: Availability,
    pub(super) can_be_canary: bool,
    /// Whether it has worked until an earlier attempt of this series changed it.
    pub(super) was_tried: bool,
}

/// Where a task is relative to the waves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    /// No wave can take it yet. It is new, and would start with the change whatever the window, or its new secret values
    /// or an earlier adoption come first.
    Deferred,
    /// No wave can take it until its worker reports the window as open.
    BeforeWindow,
    /// The next wave can take it.
    Eligible,
    /// No limit applies: it only gives up a change that has not taken effect, or an erased secret value.
    Exempt,
    InWave,
    /// Its result is in the tally.
    Counted,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Decision {
    /// The results to count.
    pub(super) results: Vec<(NodeId, TurnResult)>,
    /// A new failure to show as the rollout's reason, with its task's worker.
    pub(super) reason: Option<(Option<NodeId>, String)>,
    pub(super) next: Next,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Wait,
    Preflight(NodeId),
    Wave(Wave),
    AwaitPromotion,
    Fail,
    Complete,
}

/// The workers that a wave affects.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wave {
    /// They prepare the change, and switch in a later wave.
    pub(super) stage: Vec<NodeId>,
    pub(super) switch: Vec<NodeId>,
    pub(super) add: Vec<NodeId>,
    pub(super) remove: Vec<NodeId>,
}

impl Policy {
    const fn operation(self) -> Operation {
        if self.stops_early { Operation::Change } else { Operation::Removal }
    }

    const fn is_exceeded_by(self, tally: Tally) -> bool {
        self.stops_early && tally.failed > if self.canaries.is_some() { 0 } else { self.max_failures }
    }
}

impl Member<'_> {
    const fn has_changed(&self) -> bool {
        matches!(self.position, Position::InWave | Position::Counted)
    }

    /// Whether the task is on a connected worker, and has yet to be part of a wave.
    fn awaits_wave(&self) -> bool {
        self.position != Position::InWave && matches!(self.stage, Stage::Waiting | Stage::Preparing | Stage::Staged)
    }
}

pub(super) fn plan(input: &Input) -> Decision {
    let policy = input.policy;
    let uncounted = || input.members.iter().filter(|member| member.position != Position::Counted);
    let passed: Vec<NodeId> = uncounted().filter(|it| it.stage == Stage::Passed).map(|it| it.worker).collect();
    let mut tally = Tally { passed: input.tally.passed + passed.len(), ..input.tally };
    let lacks_proof = policy.needs_proof && tally.passed == 0;

    let mut decision = Decision { results: Vec::new(), reason: None, next: Next::Wait };
    let mut is_wave_active = input.moves.is_active();
    for member in uncounted() {
        let (result, reason) = match &member.stage {
            Stage::Failed(reason) => (TurnResult::Failed, reason.as_str()),
            Stage::Skipped(Skip::AlreadyFailing(reason)) => (TurnResult::AlreadyFailing, reason.as_str()),
            Stage::Skipped(Skip::Lost { is_overdue: true }) if lacks_proof => {
                (TurnResult::Failed, "was lost after it had started this version")
            }
            stage => {
                let is_awaited = lacks_proof && matches!(stage, Stage::Skipped(Skip::Lost { .. }));
                is_wave_active |= is_awaited || (member.position == Position::InWave && stage.is_active());
                continue;
            }
        };
        // The reason of a task that was already failing never replaces that of a failure.
        if result == TurnResult::Failed || tally.failed == 0 {
            decision.reason = Some((Some(member.worker), reason.to_owned()));
        }
        tally.failed += usize::from(result == TurnResult::Failed);
        tally.already_failing += usize::from(result == TurnResult::AlreadyFailing);
        decision.results.push((member.worker, result));
    }
    if let Stage::Failed(reason) = &input.moves {
        tally.failed += 1;
        decision.reason = Some((None, reason.clone()));
    }

    if policy.is_catch_up {
        decision.next = Next::Wave(next_wave(input, tally));
    } else if policy.is_exceeded_by(tally) {
        decision.next = Next::Fail;
    } else if is_wave_active {
        return decision;
    } else {
        decision.next = after_wave(input, tally);
    }
    if let (Next::Complete, Some((worker, reason))) = (&decision.next, input.halt) {
        decision.next = Next::Fail;
        decision.reason.get_or_insert((Some(worker), reason.to_owned()));
    }
    decision.results.extend(passed.into_iter().map(|worker| (worker, TurnResult::Passed)));
    decision
}

fn after_wave(input: &Input, tally: Tally) -> Next {
    let policy = input.policy;
    let wave = next_wave(input, tally);
    let has_failures = tally.failed > 0 || (policy.needs_proof && tally.already_failing > 0);
    if let Some(worker) = input.preflight {
        Next::Preflight(worker)
    } else if wave != Wave::default() {
        Next::Wave(wave)
    } else if has_tasks_left(input, tally) {
        Next::Wait
    } else if tally.failed > policy.max_failures || (has_failures && tally.passed == 0) {
        Next::Fail
    } else if policy.canaries.is_none() {
        Next::Complete
    } else if tally.passed == 0 && expects_canary(input) {
        Next::Wait
    } else {
        Next::AwaitPromotion
    }
}

/// Whether a canary has yet to connect or to be placed. Workers that join get their tasks only after the promotion.
fn expects_canary(input: &Input) -> bool {
    input.members.iter().any(|member| member.can_be_canary) || (input.members.is_empty() && input.joining.is_empty())
}

/// How many more tasks may change now. Lost ones use up the tolerated failures first.
fn room(input: &Input, tally: Tally) -> usize {
    let policy = input.policy;
    if policy.is_exceeded_by(tally) {
        return 0;
    }
    let active = input.members.iter().filter(|it| it.position == Position::InWave && it.stage.is_active()).count();
    let tolerated = policy.max_failures.saturating_sub(tally.failed);
    policy.batch.saturating_sub(active + lost_workers(input).count().saturating_sub(tolerated))
}

/// The workers that have disconnected between their switch and their verdict, if the change can be to blame.
pub(super) fn lost_workers<'a>(input: &'a Input) -> impl Iterator<Item = NodeId> + 'a {
    let lost = input.members.iter().filter(|member| matches!(member.stage, Stage::Skipped(Skip::Lost { .. })));
    lost.filter(|_| input.policy.needs_proof).map(|member| member.worker)
}

/// Whether tasks wait for a wave that has no room until a lost worker returns.
pub(super) fn waits_for_lost_workers(input: &Input) -> bool {
    room(input, input.tally) == 0
        && input.members.iter().all(|member| !member.stage.is_active())
        && (candidates(input).next().is_some() || !input.leaving.is_empty())
}

pub(super) fn next_wave(input: &Input, tally: Tally) -> Wave {
    let may_stage = !input.policy.is_exceeded_by(tally);
    let mut wave = Wave::default();
    let mut eligible = Vec::new();
    for member in candidates(input) {
        match member.position {
            Position::BeforeWindow if may_stage && member.stage == Stage::Waiting => wave.stage.push(member.worker),
            Position::Exempt => wave.switch.push(member.worker),
            Position::Eligible => eligible.push(member),
            _ => (),
        }
    }
    let is_testing = input.policy.canaries.is_some();
    // The tasks of earlier waves have used their sites' turns.
    let changed = input.members.iter().filter(|member| member.has_changed());
    let mut eligible = in_turns(changed.chain(eligible).collect());
    eligible.retain(|member| !member.has_changed());
    // Broken tasks go first, except as canaries, where they would prove nothing. The tasks of an earlier attempt are
    // used again, or else each retry would break one more site. The sort is stable.
    eligible.sort_by_key(|member| {
        let is_ready = member.availability.is_ready();
        (if is_testing { !is_ready && !member.was_tried } else { is_ready }, !is_testing && !member.was_tried)
    });

    let mut sites = Sites::new(input);
    let mut room = room(input, tally).min(missing_canaries(input).unwrap_or(usize::MAX));
    let replaced = sites.take(input.policy.operation(), eligible, room);
    room -= replaced.len();
    wave.switch.extend(replaced);
    if !is_testing {
        wave.add = input.joining.iter().copied().take(room).collect();
        wave.remove = sites.take(Operation::Removal, in_turns(input.leaving.iter().collect()), room - wave.add.len());
    }
    wave
}

/// Whether nothing happens until a window opens.
pub(super) fn waits_for_window(input: &Input) -> bool {
    plan(input) == Decision { results: Vec::new(), reason: None, next: Next::Wait }
        && !input.moves.is_active()
        && input.members.iter().all(|member| !member.stage.is_active())
        && input.members.iter().any(|member| member.stage == Stage::Staged)
        && closed_gates(input).is_empty()
}

/// If only closed gates keep the next wave from starting: the workers of the tasks that wait, each with its obstacle.
pub(super) fn closed_gates(input: &Input) -> Vec<(NodeId, (Availability, NodeId))> {
    let is_idle = input.members.iter().all(|it| it.position != Position::InWave || !it.stage.is_active());
    let has_room = room(input, input.tally) > 0 && missing_canaries(input) != Some(0);
    if !is_idle || !has_room || next_wave(input, input.tally) != Wave::default() {
        return Vec::new();
    }
    let sites = Sites::new(input);
    let changing =
        candidates(input).filter(|it| it.position == Position::Eligible).map(|it| (input.policy.operation(), it));
    let members = changing.chain(input.leaving.iter().map(|member| (Operation::Removal, member)));
    members.filter_map(|(operation, member)| Some((member.worker, sites.obstacle(operation, member)?))).collect()
}

fn candidates<'a>(input: &'a Input) -> impl Iterator<Item = &'a Member<'a>> {
    let is_testing = input.policy.canaries.is_some();
    input.members.iter().filter(move |member| member.awaits_wave() && (member.can_be_canary || !is_testing))
}

fn has_tasks_left(input: &Input, tally: Tally) -> bool {
    let sites = Sites::new(input);
    let catches_up_later = |member| {
        tally.passed + tally.failed > 0
            && matches!(sites.obstacle(input.policy.operation(), member), Some((Availability::NotReady, _)))
    };
    let has_candidates = !candidates(input).all(catches_up_later);
    match missing_canaries(input) {
        Some(missing) => has_candidates && missing > 0,
        None => has_candidates || !input.leaving.is_empty(),
    }
}

fn missing_canaries(input: &Input) -> Option<usize> {
    Some(input.policy.canaries?.saturating_sub(input.members.iter().filter(|member| member.has_changed()).count()))
}

/// Orders members so that the first of every site come before the second of any.
fn in_turns<'a>(members: Vec<&'a Member<'a>>) -> Vec<&'a Member<'a>> {
    let mut counts = BTreeMap::<_, usize>::new();
    let mut turns = Vec::new();
    for member in members {
        let count = counts.entry(member.site).or_default();
        turns.push((if member.site.is_some() { *count } else { 0 }, member));
        *count += 1;
    }
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, member)| member).collect()
}

/// Asks the gate for the tasks of one wave. `None` if the operator has asked for all at once.
struct Sites<'a>(Option<BTreeMap<&'a str, Site>>);

impl<'a> Sites<'a> {
    fn new(input: &Input<'a>) -> Self {
        let members =
            input.members.iter().chain(&input.leaving).filter_map(|it| Some((it.worker, it.site?, it.availability)));
        let returning = input.returning.iter().map(|(worker, site)| (*worker, *site, Availability::Rebooting));
        let mut sites = BTreeMap::<_, Site>::new();
        for (worker, site, availability) in members.chain(returning) {
            sites.entry(site).or_default().insert(worker, availability);
        }
        Self(input.policy.spares_sites.then_some(sites))
    }

    fn obstacle(&self, operation: Operation, member: &Member) -> Option<(Availability, NodeId)> {
        let sites = self.0.as_ref()?;
        operation.obstacle(member.worker, member.availability, member.site.and_then(|name| sites.get(name)))
    }

    /// Returns the workers of the first `limit` members that can change together.
    fn take(&mut self, operation: Operation, members: Vec<&Member>, limit: usize) -> Vec<NodeId> {
        let mut taken = Vec::new();
        for member in members {
            if taken.len() < limit && self.obstacle(operation, member).is_none() {
                taken.push(member.worker);
                if let Some(site) = member.site.and_then(|name| self.0.as_mut()?.get_mut(name)) {
                    site.take(member.worker, member.availability);
                }
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests;
