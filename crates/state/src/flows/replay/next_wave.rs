//! Chooses the tasks of a rollout's next wave. Nothing here changes the state.

use crate::flows::Flows;
use crate::flows::numbered_specs::Specification;
use crate::flows::record::Instance;
use crate::flows::replay::ReplayRules;
use crate::flows::rollout::{CanaryPhase, Rollout, TargetPlacement};
use crate::flows::tasks::Task;
use longshore_wire::NodeId;
use longshore_wire::deployment::Phase;
use longshore_wire::task::TaskState;
use std::collections::BTreeSet;

/// The workers that a rollout wave (one batch of task changes) affects, grouped by what happens to their tasks.
#[derive(Debug, Default)]
pub(super) struct Wave {
    /// The tasks on these workers get the target specification without a restart.
    pub(super) unchanged: Vec<NodeId>,
    /// The workers whose tasks switch to the target specification.
    pub(super) replaced: Vec<NodeId>,
    /// The workers whose tasks still run the target, and give up a change that has not taken effect. Nothing restarts
    /// there, so the batch size does not apply.
    pub(super) unstaged: Vec<NodeId>,
    /// The workers that prepare the target specification now, and switch in a later wave.
    pub(super) staged: Vec<NodeId>,
    /// The workers that get a new task. For exclusive tasks only the length matters, because the placer chooses the
    /// workers.
    pub(super) added: Vec<NodeId>,
    /// The workers whose tasks are unassigned.
    pub(super) removed: Vec<NodeId>,
    /// Whether the rollout has more to do later: when a window opens, or when a canary's worker reconnects.
    pub(super) is_waiting: bool,
}

impl Wave {
    /// The number of tasks that the leader must evaluate.
    pub(super) const fn len(&self) -> usize {
        self.replaced.len() + self.unstaged.len() + self.added.len() + self.removed.len()
    }
}

impl ReplayRules<'_> {
    /// Chooses the next wave. Unhealthy tasks are replaced first. Healthy tasks are removed last, after the target has
    /// been tried wherever possible.
    pub(super) fn next_wave(self, instance: &Instance, rollout: &Rollout) -> Wave {
        let to = rollout.spec();
        let is_testing = rollout.canary_phase == Some(CanaryPhase::Testing);
        let mut wave = Wave::default();
        if rollout.limit.is_some()
            && !is_testing
            && let Some(placement) = TargetPlacement::for_spec(self.flows, instance, to)
        {
            wave.added = self.flows.moves().workers_to_add(instance, &placement);
            wave.removed = self.flows.moves().workers_to_remove(instance, to, &placement);
        }
        let target = instance.specification(to);
        let review = Review::new(self.flows, instance, rollout, &target);
        let leaving = BTreeSet::from_iter(wave.removed.iter().copied());
        let mut to_replace = Vec::new();
        for (task, node) in self.flows.placed_tasks(instance).filter(|(_, node)| !leaving.contains(&node.id)) {
            if review.must_unstage(task) {
                wave.unstaged.push(node.id);
            } else if !review.needs_change(task) {
                // Before the promotion, only earlier canaries follow, and only if the target leaves them in place.
                let is_kept = || {
                    TargetPlacement::for_spec(self.flows, instance, to).is_some_and(|placement| placement.matches(node))
                };
                if task.spec() != to && (!is_testing || (task.spec() != instance.spec() && is_kept())) {
                    wave.unchanged.push(node.id);
                }
            } else if node.is_disconnected() {
                continue;
            } else if !review.waits_for_window(task) {
                to_replace.push((task, node));
            } else {
                wave.is_waiting = true;
                if !rollout.has_staged(task) {
                    wave.staged.push(node.id);
                }
            }
        }
        if is_testing {
            self.select_canaries(instance, rollout, &mut to_replace);
            wave.replaced = to_replace.into_iter().map(|(_, node)| node.id).collect();
            wave.is_waiting = self.awaits_canary(instance, rollout);
            return wave;
        }
        to_replace.sort_by_key(|(task, node)| (review.is_healthy(task), task.spec() == instance.spec(), node.short_id));
        wave.replaced = to_replace.into_iter().map(|(_, node)| node.id).collect();
        let mut remaining =
            rollout.options.batch.size_for(self.flows.placed_tasks(instance).count() + wave.added.len());
        for part in [&mut wave.replaced, &mut wave.added, &mut wave.removed] {
            part.truncate(remaining);
            remaining -= part.len();
        }
        wave
    }

    /// Whether a task that needs a wave already runs the target's workload, so that its worker would restart nothing.
    /// That includes a version which changes no watched file of one that this series of rollouts has not proved.
    pub(super) fn must_force_restart(self, instance: &Instance, rollout: &Rollout, task: &Task) -> bool {
        let to = rollout.spec();
        let needs_verifying = || {
            task.spec() != instance.spec()
                && task.attempt() >= rollout.first_revision
                && !task.was_not_restarted_since(task.attempt())
                && (task.is_down()
                    || task.status.as_ref().is_some_and(|it| it.restarts > 0 || it.state == TaskState::Starting))
        };
        task.runs_desired_spec()
            && (!self.flows.needs_restart(instance, task, &instance.specification(to))
                || (needs_verifying() && !self.flows.specs().process_differs(instance, task.spec(), to)))
    }
}

/// Decides what a rollout must do with each task.
struct Review<'a> {
    flows: &'a Flows,
    instance: &'a Instance,
    rollout: &'a Rollout,
    target: &'a Specification,
    /// Whether a task that has exited with code 0 counts as healthy.
    may_complete: bool,
}

impl<'a> Review<'a> {
    fn new(flows: &'a Flows, instance: &'a Instance, rollout: &'a Rollout, target: &'a Specification) -> Self {
        let may_complete = !(rollout.long_running && flows.replay().must_keep_running(instance, rollout));
        Self { flows, instance, rollout, target, may_complete }
    }

    /// Whether the task is running, is on its schedule, or has completed where that is allowed.
    fn is_healthy(&self, task: &Task) -> bool {
        task.state() == TaskState::Running
            || task.is_on_schedule()
            || (self.may_complete && task.state() == TaskState::Complete)
    }

    /// Whether the task is about to leave a specification that is equivalent to the target.
    fn must_unstage(&self, task: &Task) -> bool {
        let running = task.running_spec();
        task.is_before_switch()
            && task.spec() != self.rollout.spec()
            && self
                .instance
                .specs
                .get(&running)
                .is_some_and(|running| !self.flows.specs().work_differs(self.instance, running, self.target))
    }

    /// Whether the task has yet to be part of a wave.
    fn needs_change(&self, task: &Task) -> bool {
        let rollout = self.rollout;
        if task.spec() == rollout.spec() && task.attempt() >= rollout.revision {
            // The window may have closed before the worker received its wave.
            let has_closed_window = task.phase() == Some(Phase::Staged);
            return rollout.has_staged(task)
                || (!task.waits_for_wave() && (has_closed_window || self.missed_wave(task)));
        }
        let is_retry = rollout.spec() == self.instance.spec() && !rollout.is_rollback;
        task.is_staged()
            || self.failed_before(task)
            || (is_retry && task.is_behind(rollout.ignores_window()))
            || (task.spec() != rollout.spec() && self.flows.needs_restart(self.instance, task, self.target))
    }

    /// Whether the task's worker was disconnected during its wave, and has not switched since. A local rollback is
    /// retried only on a canary, without whose result the rollout cannot continue.
    fn missed_wave(&self, task: &Task) -> bool {
        let is_testing = self.rollout.canary_phase == Some(CanaryPhase::Testing);
        task.deployment.as_ref().is_some_and(|record| record.catch_up.is_some())
            && task.is_before_switch()
            && (is_testing || task.phase() != Some(Phase::RolledBack))
    }

    /// Whether an earlier rollout of the same series failed on this task. It must then be retried, rather than count as
    /// a success.
    fn failed_before(&self, task: &Task) -> bool {
        let has_not_crashed = task.current_status().is_some_and(|status| status.restarts == 0)
            || task.was_not_restarted_since(task.attempt());
        let has_succeeded = self.is_healthy(task) && has_not_crashed && task.change().is_none();
        (self.rollout.first_revision..self.rollout.revision).contains(&task.attempt()) && !has_succeeded
    }

    /// Whether the task must not switch yet, because its worker has not reported the maintenance window as open.
    fn waits_for_window(&self, task: &Task) -> bool {
        let is_due = self.rollout.has_staged(task) && task.phase() == Some(Phase::Due);
        self.instance.uses_window(self.rollout)
            && self.rollout.spec() > task.running_spec()
            && !task.leased
            && self.flows.nodes().can_stage(task.node)
            && !is_due
            && !self.flows.replay().must_force_restart(self.instance, self.rollout, task)
    }
}

impl Task {
    /// Whether the task's last change of specification has failed, or waits for a maintenance window that the operator
    /// wants to skip.
    pub(super) fn is_behind(&self, ignores_window: bool) -> bool {
        self.phase().is_some_and(|phase| phase.is_failure() || (ignores_window && phase == Phase::Staged))
    }
}
