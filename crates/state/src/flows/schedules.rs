//! Scheduled tasks: manual runs, and the claims that prevent a tick from running twice when a task moves.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::options::{Distribution, WhenLost};
use crate::flows::record::DesiredInstanceState;
use crate::flows::tasks::Task;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::data::is_default;
use longshore_wire::level::{INCIDENTS, RIGHTS, SAFE_CHANGES};
use longshore_wire::schedule::{RunResult, Schedule, ScheduleStatus, TickClaim};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};

/// How far the time of a claimed scheduled run may be ahead of the leader's clock. A claim from a worker with a wrong
/// clock would block all earlier runs.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

/// What the cluster remembers of the runs of a scheduled task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledRuns {
    /// The revision at which an operator requested an unscheduled run; 0 once that run has finished.
    #[serde(rename = "run_request", default, skip_serializing_if = "is_default")]
    pub request: u64,
    /// The last tick that the task was granted, in Unix milliseconds; 0 if none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) claimed_tick_ms: u64,
    /// When a scheduled run last succeeded, or else when the first one was expected. In Unix
    /// milliseconds by the cluster's clock.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) success_ms: u64,
    /// The start of that run by the worker's clock, which only identifies it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) successful_run_ms: u64,
}

/// The newest scheduled run (tick) of an instance that has been claimed, and the workers that have claimed it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TickClaims {
    /// The scheduled time of the tick, in Unix milliseconds.
    tick_ms: u64,
    /// The workers that have claimed this scheduled run.
    holders: Vec<Claimant>,
    /// Ticks before this time are not granted: the instance was paused, or had another schedule or number of tasks.
    #[serde(default, skip_serializing_if = "is_default")]
    valid_from_ms: u64,
}

/// A worker that has claimed a schedule tick.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Claimant {
    node: NodeId,
    /// The token of the worker's claim. A repeated claim with the same token succeeds again.
    token: u64,
    /// The partitions that the task held when it claimed the tick.
    partitions: Vec<u32>,
    /// Under `--per`, the task's label value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    /// From feature level 10 each value of `--per` has its own newest tick, so that a site cannot outdate the ticks of
    /// others. `None` stands for [`TickClaims::tick_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tick_ms: Option<u64>,
}

/// The settings that decide which ticks an instance's tasks claim, and how often each is granted.
#[derive(PartialEq)]
struct TickRules<'a> {
    schedule: Option<&'a Schedule>,
    on: Distribution,
    per: Option<String>,
    when_lost: WhenLost,
}

impl Task {
    /// Whether the worker has accepted the task's schedule. Rollouts treat such a task as ready.
    pub fn is_on_schedule(&self) -> bool {
        self.current_status().is_some_and(|status| status.schedule.is_some())
            && matches!(self.state(), TaskState::Scheduled | TaskState::Starting | TaskState::Running)
    }

    /// The run history of a scheduled task on its worker, including runs of earlier revisions.
    pub fn schedule_status(&self) -> Option<&ScheduleStatus> {
        self.status.as_ref()?.schedule.as_ref()
    }

    /// Whether a scheduled run was in progress at the last report, or a granted tick has no result.
    pub(crate) fn has_unfinished_run(&self) -> bool {
        let Some((status, schedule)) = self.status.as_ref().zip(self.schedule_status()) else {
            return self.status.is_none() && self.runs.claimed_tick_ms > 0;
        };
        // A run also claims the ticks that it skips.
        let handled_ms = schedule
            .results
            .last()
            .map_or(0, |run| run.tick_ms.unwrap_or(0).max(run.started_ms.saturating_add(run.duration_ms)));
        match status.state {
            TaskState::Starting | TaskState::Running | TaskState::Stopping => true,
            TaskState::Paused => false,
            _ => self.runs.claimed_tick_ms > handled_ms,
        }
    }

    /// The most recent run, if it failed and the task has not been started anew since.
    pub fn failed_run(&self) -> Option<&RunResult> {
        let last = self.current_status()?.schedule.as_ref()?.results.last()?;
        let started = self.deployment_status().map_or(self.revision, |reported| reported.started_revision);
        ((started..=self.revision).contains(&last.revision) && last.failure.is_some()).then_some(last)
    }
}

impl<'a> Catalog<'a> {
    /// The rules of an instance's current specification, and of the target of its unfinished rollout.
    fn tick_rules(self, name: &str) -> Vec<TickRules<'a>> {
        let Some(instance) = self.instances.get(name) else { return Vec::new() };
        let numbers = instance.unfinished_rollout().map(|rollout| rollout.spec()).into_iter().chain([instance.spec()]);
        let rules = numbers.map(|number| {
            let spec = instance.specification(number);
            let schedule =
                self.apps.flow_of(instance, spec.version).and_then(|(_, flow)| flow.settings.schedule.as_ref());
            TickRules { schedule, on: spec.on, per: spec.per.clone(), when_lost: spec.when_lost }
        });
        rules.collect()
    }
}

impl Flows {
    /// Triggers an unscheduled run of all tasks of an instance, or only of the one on `node`.
    pub(crate) fn run_now(&mut self, ctx: ApplyContext, name: &str, node: Option<NodeId>) -> Outcome {
        let instance = self.instances.find_active(name)?;
        let conflict = |reason: String| Err(Failure::new(Code::Conflict, format!("the instance '{name}' {reason}")));
        if instance.desired_state == DesiredInstanceState::Paused {
            return conflict(format!("is paused; see `longshore flow resume {name}`"));
        }
        let mut tasks: Vec<&Task> = self.placed_tasks(instance).map(|(task, _)| task).collect();
        tasks.retain(|task| node.is_none_or(|node| task.node == node));
        if tasks.is_empty() {
            let location = node.map(|node| format!(" on '{}'", self.nodes().node_name(node))).unwrap_or_default();
            return conflict(format!("has no task{location}; see `longshore flow show {name}`"));
        }
        let nodes: Vec<NodeId> =
            tasks.into_iter().filter(|task| self.catalog().schedule_of(task).is_some()).map(|task| task.node).collect();
        if nodes.is_empty() {
            return conflict("has no schedule; to run a task again, use `longshore task restart`".to_owned());
        }
        let new_revision = self.next_revision(ctx);
        for node in nodes {
            self.tasks.modify(name, node, |task| {
                task.runs.request = new_revision;
                task.update = new_revision;
            });
        }
        Ok(Reply::Done)
    }

    /// Grants a scheduled run (tick) to a worker's task. A run is granted to at most the instance's task count, and
    /// once per partition. [`Code::Conflict`] means that the worker must not retry.
    pub(crate) fn claim_tick(&mut self, ctx: ApplyContext, node: NodeId, claim: &TickClaim) -> Outcome {
        let TickClaim { task: id, revision, tick_ms, token } = claim;
        let is_current = |task: &&Task| task.node == node && task.should_run() && task.may_run(*revision);
        // Retryable: the worker may get a new revision of the task, which inherits the tick.
        let lease_expired =
            || Failure::new(Code::NotFound, format!("lease {revision} of task {id} is no longer valid"));
        let task = self.task(id).filter(is_current).ok_or_else(lease_expired)?;
        let instance = self.instances.find_active(&task.instance)?;
        if *tick_ms > ctx.now_ms.saturating_add(MAX_CLOCK_SKEW_MS) {
            return Err(Failure::new(
                Code::Invalid,
                "cannot claim the scheduled run: the worker's clock is ahead of the control nodes' clocks",
            ));
        }
        let TickClaims { tick_ms: shared_ms, holders, valid_from_ms } = instance.claims.clone();
        let group = self.grouping().task_group(&instance.for_placement(), task).map(str::to_owned);
        let has_own_tick = group.is_some() && self.level() >= RIGHTS;
        let (others, mut holders): (Vec<_>, Vec<_>) =
            holders.into_iter().partition(|holder| has_own_tick && holder.group != group);
        let newest = holders.iter().filter_map(|holder| holder.tick_ms).max().unwrap_or(shared_ms);
        if newest != *tick_ms {
            holders.clear();
        }
        if holders.iter().any(|holder| (holder.node, holder.token) == (node, *token)) {
            return Ok(Reply::Done);
        }
        let partitions: Vec<u32> = task.held_partitions().collect();
        let granted = holders.iter().filter(|holder| group.is_none() || holder.group == group).count();
        let is_free = match instance.on {
            Distribution::All => true,
            Distribution::One => granted == 0,
            Distribution::Count(count) => granted < count.get() as usize,
            Distribution::Partitions(_) => {
                holders.iter().flat_map(|holder| &holder.partitions).all(|taken| !partitions.contains(taken))
            }
        };
        // A time in the future was recorded before the clocks were set back. It must not hold up ticks that are due now.
        let may_follow_clock = self.level() >= SAFE_CHANGES && tick_ms.saturating_add(MAX_CLOCK_SKEW_MS) >= ctx.now_ms;
        let is_before = |time_ms: u64| {
            let is_future = time_ms > ctx.now_ms.saturating_add(MAX_CLOCK_SKEW_MS);
            *tick_ms < time_ms && !(may_follow_clock && is_future)
        };
        let is_outdated = is_before(newest) || is_before(instance.started_ms);
        if !is_free || is_outdated || holders.iter().any(|holder| holder.node == node) {
            return Err(Failure::new(
                Code::Conflict,
                "this scheduled run is already claimed, or was due before the instance started",
            ));
        }
        if is_before(valid_from_ms) {
            return Err(Failure::new(
                Code::Conflict,
                "this scheduled run was due before the instance was resumed or changed",
            ));
        }
        holders.push(Claimant { node, token: *token, partitions, group, tick_ms: has_own_tick.then_some(*tick_ms) });
        holders.extend(others);
        let shared_ms = if has_own_tick { shared_ms } else { *tick_ms };
        let name = instance.name.clone();
        self.instances
            .modify(&name, |instance| instance.claims = TickClaims { tick_ms: shared_ms, holders, valid_from_ms });
        if self.level() >= INCIDENTS {
            self.tasks.modify(&name, node, |task| task.runs.claimed_tick_ms = *tick_ms);
        }
        Ok(Reply::Done)
    }

    /// Makes an instance reject the claims for ticks before `time_ms`, if its tasks claim ticks.
    pub(crate) fn reject_ticks_before(&mut self, name: &str, time_ms: u64) {
        let claims_ticks = |rules: &TickRules<'_>| rules.schedule.is_some() && rules.when_lost == WhenLost::Replace;
        if self.catalog().tick_rules(name).iter().any(claims_ticks) {
            self.instances.modify(name, |instance| instance.claims.valid_from_ms = time_ms);
        }
    }

    /// Whether the specifications of an instance, before and after a command, differ in the ticks that they run.
    pub(crate) fn tick_rules_differ(&self, before: &Self, name: &str) -> bool {
        let mut rules = before.catalog().tick_rules(name);
        rules.extend(self.catalog().tick_rules(name));
        rules.iter().any(|each| *each != rules[0])
    }
}
