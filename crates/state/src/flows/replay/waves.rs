//! Finishes a wave, then starts the next one.

use super::WaveResult;
use super::next_wave::Wave;
use crate::flows::deployments::{CatchUp, DeploymentRecord, SwitchPolicy};
use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::replay::{ReplayCommands, ReplayRules};
use crate::flows::rollout::{CanaryPhase, Rollout, RolloutState};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::deployment::{Phase, WaveWait};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Failure, NodeId};

/// When a worker may switch to a deployed specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Switch {
    /// As soon as the worker has prepared the specification.
    Now,
    /// When the instance's maintenance window is open.
    InWindow,
    /// When a later rollout wave releases the task. A worker that is offline and can roll back locally may also switch
    /// on its own, during the maintenance window.
    InLaterWave,
}

impl ReplayCommands<'_> {
    /// Records the result of a rollout wave, then starts the next wave, or completes or fails the rollout.
    pub(crate) fn end_wave(&mut self, ctx: ApplyContext, result: &WaveResult) -> Outcome {
        let name = &result.instance;
        let mut instance = self.flows.instances.find(name)?.clone();
        let is_evaluated = |rollout: &&Rollout| rollout.wave_revision == result.wave_revision;
        if instance.running_secret_rollout().map(|secrets| &secrets.rollout).filter(is_evaluated).is_some() {
            self.end_secret_wave(ctx, instance, result);
            return Ok(Reply::Done);
        }
        let Some(mut rollout) = instance.running_rollout().filter(is_evaluated).cloned() else {
            return Err(Failure::new(Code::Conflict, format!("this rollout wave of '{name}' has already finished")));
        };
        self.record_missed_wave(name, &rollout);
        rollout.record_result(result, self.flows.next_revision(ctx));
        for node in &result.failed_staged {
            self.flows.tasks.modify(name, *node, |task| {
                if let Some(record) = &mut task.deployment {
                    record.failure_counted = true;
                }
            });
        }
        self.advance_rollout(&instance, &mut rollout);
        self.flows.update_version_warning(&instance, &rollout);
        let from = instance.spec();
        let to = rollout.spec();
        if rollout.state == RolloutState::Complete {
            self.flows.specs().make_current(&mut instance, to);
        }
        if rollout.state != RolloutState::Running || rollout.is_rollback {
            instance.started_specs.clear();
        }
        instance.rollout = Some(rollout.clone());
        self.settle_pending_changes(&instance, &rollout);
        if rollout.state == RolloutState::Failed && rollout.options.auto_rollback && to != from {
            return self.roll_back(ctx, instance, rollout);
        }
        self.flows.instances.modify(name, |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Marks the tasks whose workers have disconnected before their switch. No wave has evaluated them, so they join a
    /// later one, or else are watched like any catch-up.
    fn record_missed_wave(&mut self, name: &str, rollout: &Rollout) {
        let has_missed_wave = |task: &&Task| {
            rollout.is_in_wave(task)
                && task.is_before_switch()
                && matches!(task.phase(), None | Some(Phase::Downloading | Phase::Preparing))
                && self.flows.nodes().node(task.node).is_some_and(Node::is_disconnected)
        };
        for node in self.flows.tasks.of_instance(name).filter(has_missed_wave).map(|task| task.node).collect::<Vec<_>>()
        {
            self.flows.tasks.modify(name, node, |task| {
                if let Some(record) = &mut task.deployment {
                    record.catch_up = Some(CatchUp::default());
                }
            });
        }
    }

    /// Fails the rollout, holds it, starts its next wave, or completes it.
    fn advance_rollout(&mut self, instance: &Instance, rollout: &mut Rollout) {
        let wave = self.flows.replay().next_wave(instance, rollout);
        let is_testing = rollout.canary_phase == Some(CanaryPhase::Testing);
        let is_over = wave.len() == 0 && !wave.is_waiting;
        // Tasks that were failing before do not stop a rollout, but they cannot show that its target works either.
        let has_failures = rollout.failures > 0 || (rollout.already_failing > 0 && !rollout.is_rollback);
        let all_failed = (is_over || is_testing)
            && rollout.succeeded == 0
            && has_failures
            && (is_testing || !self.flows.replay().already_works(instance, rollout));
        if rollout.failures > rollout.max_failures() || all_failed {
            rollout.state = RolloutState::Failed;
        } else if self.flows.rollout_wait_reason(instance, rollout).is_none() {
            self.start_wave(instance, rollout, wave);
            if is_over && is_testing {
                rollout.canary_phase = Some(CanaryPhase::AwaitingPromotion);
            } else if is_over {
                rollout.state = RolloutState::Complete;
            }
        }
    }

    /// Applies a wave to the tasks.
    fn start_wave(&mut self, instance: &Instance, rollout: &mut Rollout, wave: Wave) {
        let name = &instance.name;
        let to = rollout.spec();
        let revision = rollout.wave_revision;
        if wave.len() > 0 {
            rollout.wave += 1;
        }
        if let Some(limit) = &mut rollout.limit {
            *limit = self.flows.tasks.assigned(instance).count() + wave.added.len();
        }
        for node in wave.unchanged {
            self.flows.tasks.modify(name, node, |task| task.set_spec(instance, to));
        }
        let switch = if instance.uses_window(rollout) { Switch::InWindow } else { Switch::Now };
        for node in wave.replaced.into_iter().chain(wave.unstaged) {
            self.send_target(instance, rollout, node, switch);
        }
        for node in wave.staged {
            self.send_target(instance, rollout, node, Switch::InLaterWave);
        }
        for node in wave.removed {
            self.flows.tasks.modify(name, node, |task| task.assigned = false);
        }
        let target = instance.for_placement();
        if target.on == Distribution::All {
            let added = wave.added.iter().filter_map(|node| self.flows.nodes().node(*node));
            for task in added.map(|node| Task::new(&target, node, revision)).collect::<Vec<_>>() {
                self.flows.tasks.insert(task);
            }
        }
    }

    /// Gives the task on `node` the rollout's target specification.
    fn send_target(&mut self, instance: &Instance, rollout: &Rollout, node: NodeId, switch: Switch) {
        let Some(mut task) = self.flows.tasks.at(&instance.name, node).cloned() else { return };
        let to = rollout.spec();
        let revision = rollout.wave_revision;
        if self.flows.nodes().has_deployments() {
            // A failure that this series of rollouts has caused does not count as an earlier one.
            let (was_failing, previous_change_failed) = if task.attempt() >= rollout.first_revision {
                task.deployment
                    .as_ref()
                    .map_or((false, false), |record| (record.was_failing, record.previous_change_failed))
            } else {
                (task.is_down(), task.phase().is_some_and(Phase::is_failure))
            };
            let is_retry = self.flows.replay().must_force_restart(instance, rollout, &task);
            let record = self.flows.replay().deploy(instance, &mut task, (to, revision), switch);
            record.was_failing = was_failing;
            record.previous_change_failed = previous_change_failed;
            // The worker may switch alone while it is offline.
            record.catch_up = (record.wave_wait == WaveWait::WhileConnected).then(CatchUp::default);
            if is_retry {
                record.restart_revision = revision;
            }
        } else {
            task.set_spec(instance, to);
            task.restart(revision);
        }
        self.flows.tasks.insert(task);
    }

    /// Decides about the tasks that have not switched yet. Those that have the instance's specification no longer wait
    /// for a wave once the rollout is complete. Those that have an abandoned or failed one must not switch to it.
    fn settle_pending_changes(&mut self, instance: &Instance, rollout: &Rollout) {
        let is_target = |task: &Task| task.spec() == rollout.spec() && rollout.state == RolloutState::Running;
        let tasks = self.flows.tasks.of_instance(&instance.name);
        let pending =
            tasks.filter(|task| task.should_run() && (task.is_before_switch() || task.is_staged()) && !is_target(task));
        for mut task in pending.cloned().collect::<Vec<_>>() {
            let is_current = task.spec() == instance.spec();
            let wave_wait = task.deployment.as_ref().map(|record| record.wave_wait);
            if is_current && rollout.state == RolloutState::Complete && task.waits_for_wave() {
                task.amend_deployment(rollout.wave_revision, |record| {
                    record.wave_wait = WaveWait::Never;
                    record.uses_window &= !instance.specification(instance.spec()).ignores_window;
                    record.catch_up = Some(CatchUp::default());
                });
            } else if !is_current
                && task.attempt() >= rollout.first_revision
                && wave_wait != Some(WaveWait::Always)
                && self.flows.nodes().can_stage(task.node)
            {
                task.amend_deployment(rollout.wave_revision, |record| record.wave_wait = WaveWait::Always);
            } else {
                continue;
            }
            self.flows.tasks.insert(task);
        }
    }
}

impl ReplayRules<'_> {
    /// Whether an earlier rollout has left a working task on this rollout's new target, which then needed no wave.
    fn already_works(self, instance: &Instance, rollout: &Rollout) -> bool {
        let target = instance.specification(rollout.spec());
        let works = |task: &Task| {
            task.attempt() < rollout.revision
                && task.runs_desired_spec()
                && task.state() == TaskState::Running
                && !self.flows.needs_restart(instance, task, &target)
        };
        self.flows.nodes().has_deployments()
            && self.flows.specs().work_differs(instance, &instance.specification(instance.spec()), &target)
            && self.flows.placed_tasks(instance).any(|(task, _)| works(task))
    }

    /// Gives a task the specification `to` under a new revision. Returns its record, for the caller to complete.
    fn deploy<'b>(
        self,
        instance: &Instance,
        task: &'b mut Task,
        (to, revision): (u32, u64),
        switch: Switch,
    ) -> &'b mut DeploymentRecord {
        // A rollback needs the trial too: its target may never have worked on this worker.
        let trial = if instance.specification(to).auto_rollback {
            self.flows.new_tasks().trial(instance, task, to)
        } else {
            None
        };
        let wave_wait = match switch {
            Switch::Now | Switch::InWindow => WaveWait::Never,
            Switch::InLaterWave if trial.is_some() => WaveWait::WhileConnected,
            Switch::InLaterWave => WaveWait::Always,
        };
        let uses_window =
            self.flows.new_tasks().is_autonomous(task) && to > task.running_spec() && switch != Switch::Now;
        let follows_local_rollback = task.phase() == Some(Phase::RolledBack);
        let record = task.deploy(instance, to, SwitchPolicy { wave_wait, uses_window, trial }, revision);
        record.was_failing = false;
        record.previous_change_failed = false;
        record.follows_local_rollback = follows_local_rollback;
        record.failure_counted = false;
        record
    }

    /// Brings a task that has missed a rollout to its instance's specification.
    pub(crate) fn catch_up(self, instance: &Instance, task: &mut Task, revision: u64) {
        let to = instance.spec();
        let target = instance.specification(to);
        let needs_restart = self.flows.needs_restart(instance, task, &target);
        if self.flows.nodes().has_deployments() && (needs_restart || task.is_staged()) {
            let switch = if target.ignores_window { Switch::Now } else { Switch::InWindow };
            self.deploy(instance, task, (to, revision), switch).catch_up = Some(CatchUp::default());
            return;
        }
        if needs_restart {
            task.restart(revision);
        }
        task.set_spec(instance, to);
    }
}
