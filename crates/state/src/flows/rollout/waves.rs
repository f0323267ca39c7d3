//! Finishes a wave, then chooses and starts the next one.

use super::moves::TargetPlacement;
use super::{Rollout, RolloutState, WaveResult};
use crate::flows::Flows;
use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Failure, NodeId};
use std::collections::BTreeSet;

/// The workers that a wave affects.
#[derive(Debug, Default)]
struct Wave {
    /// The tasks on these workers get the target specification without a restart.
    unchanged: Vec<NodeId>,
    /// The workers whose tasks are restarted with the target specification.
    replaced: Vec<NodeId>,
    /// The workers that get a new task. For exclusive tasks only their number matters, because placement chooses the
    /// workers later.
    added: Vec<NodeId>,
    /// The workers whose tasks are unassigned.
    removed: Vec<NodeId>,
}

impl Wave {
    /// The number of tasks that the wave replaces, adds or removes.
    const fn len(&self) -> usize {
        self.replaced.len() + self.added.len() + self.removed.len()
    }
}

impl Flows {
    /// Records the result of a rollout wave, then starts the next wave, or completes or fails the rollout.
    pub(crate) fn end_wave(&mut self, ctx: ApplyContext, result: &WaveResult) -> Outcome {
        let name = &result.instance;
        let mut instance = self.find_instance(name)?.clone();
        let Some(mut rollout) =
            instance.running_rollout().filter(|running| running.wave_revision == result.wave_revision).cloned()
        else {
            return Err(Failure::new(Code::Conflict, format!("this rollout wave of '{name}' has already finished")));
        };
        rollout.succeeded += result.succeeded;
        rollout.failures += result.failures;
        rollout.reason = result.reason.clone().or(rollout.reason);
        rollout.wave_revision = self.next_revision(ctx);
        rollout.wave_spec = None;
        let wave = self.next_wave(&instance, &rollout);
        let all_failed = wave.len() == 0 && rollout.succeeded == 0 && rollout.failures > 0;
        if rollout.failures > rollout.options.max_failures || all_failed {
            rollout.state = RolloutState::Failed;
        } else if self.rollout_wait_reason(&instance, &rollout).is_none() {
            self.start_wave(&instance, &mut rollout, wave);
        }
        self.update_version_warning(&instance, &rollout);
        let from = instance.spec();
        let to = rollout.spec();
        if rollout.state == RolloutState::Complete && to != from {
            if self.work_differs(&instance, &instance.specification(from), &instance.specification(to)) {
                instance.completed = 0;
                instance.completed_partitions.clear();
            }
            instance.previous = Some(instance.version);
            instance.previous_spec = instance.spec;
            instance.set_spec(to);
        }
        instance.rollout = Some(rollout.clone());
        if rollout.state == RolloutState::Failed && rollout.options.auto_rollback && to != from {
            return self.roll_back(ctx, instance, rollout);
        }
        self.modify_instance(name, |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Applies a wave to the tasks. An empty wave completes the rollout.
    fn start_wave(&mut self, instance: &Instance, rollout: &mut Rollout, wave: Wave) {
        let name = &instance.name;
        let to = rollout.spec();
        let revision = rollout.wave_revision;
        match wave.len() {
            0 => rollout.state = RolloutState::Complete,
            _ => rollout.wave += 1,
        }
        if let Some(limit) = &mut rollout.limit {
            *limit = self.assigned_tasks(instance).count() + wave.added.len();
        }
        for node in wave.unchanged.iter().chain(&wave.replaced) {
            self.modify_task(name, *node, |task| task.set_spec(instance, to));
        }
        for node in wave.replaced {
            self.modify_task(name, node, |task| task.restart(revision));
        }
        for node in wave.removed {
            self.modify_task(name, node, |task| task.assigned = false);
        }
        let target = instance.for_placement();
        if target.on == Distribution::All {
            let added = wave.added.iter().filter_map(|node| self.node(*node));
            for task in added.map(|node| Task::new(&target, node, revision)).collect::<Vec<_>>() {
                self.insert_task(task);
            }
        }
    }

    /// Chooses the next wave. Unhealthy tasks are replaced first. Healthy tasks are removed last, after the target has
    /// been tried wherever possible.
    fn next_wave(&self, instance: &Instance, rollout: &Rollout) -> Wave {
        let to = rollout.spec();
        let mut wave = Wave::default();
        if rollout.limit.is_some()
            && let Some(placement) = TargetPlacement::for_spec(self, instance, to)
        {
            wave.added = self.workers_to_add(instance, &placement);
            wave.removed = self.workers_to_remove(instance, to, &placement);
        }
        let may_complete = !(rollout.long_running && self.must_keep_running(instance, rollout));
        let is_healthy = |task: &Task| {
            task.state() == TaskState::Running
                || task.is_on_schedule()
                || (may_complete && task.state() == TaskState::Complete)
        };
        // If an earlier rollout of the same inputs failed on this task, it must be retried rather than count as a
        // success.
        let failed_before = |task: &Task| {
            let has_succeeded = is_healthy(task) && task.current_status().is_some_and(|status| status.restarts == 0);
            (rollout.first_revision..rollout.revision).contains(&task.revision) && !has_succeeded
        };
        let target = instance.specification(to);
        let leaving = BTreeSet::from_iter(&wave.removed);
        let mut to_replace = Vec::new();
        for (task, node) in self.placed_tasks(instance).filter(|(_, node)| !leaving.contains(&node.id)) {
            if failed_before(task) || (task.spec() != to && self.needs_restart(instance, task, &target)) {
                if !node.is_disconnected() {
                    to_replace.push((task, node));
                }
            } else if task.spec() != to {
                wave.unchanged.push(node.id);
            }
        }
        to_replace.sort_by_key(|(task, node)| (is_healthy(task), task.spec() == instance.spec(), node.short_id));
        wave.replaced = to_replace.into_iter().map(|(_, node)| node.id).collect();
        let mut remaining = rollout.options.batch.size_for(self.placed_tasks(instance).count() + wave.added.len());
        for part in [&mut wave.replaced, &mut wave.added, &mut wave.removed] {
            part.truncate(remaining);
            remaining -= part.len();
        }
        wave
    }
}
