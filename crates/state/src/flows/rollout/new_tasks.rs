//! What a new task inherits from the previous one on its worker, for example after a drain.

use super::{Baseline, Rollout, Turn};
use crate::flows::Flows;
use crate::flows::deployments::ready_deadline_ms;
use crate::flows::options::UpgradeOptions;
use crate::flows::record::Instance;
use crate::flows::rollout::catch_up::CatchUps;
use crate::flows::rollout::{RolloutState, RolloutSubject};
use crate::flows::secrets::SecretResolver;
use crate::flows::stops::StoppedTask;
use crate::flows::tables::{Apps, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::NodeId;
use longshore_wire::deployment::Trial;
use longshore_wire::level::{CATCH_UP_WAVES, GATE};
use longshore_wire::task::DesiredNodeState;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Decides with what a task starts on a worker that has had one before.
#[derive(Clone, Copy)]
pub(crate) struct NewTasks<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    tasks: &'a Tasks,
    catch_ups: CatchUps<'a>,
    resolver: SecretResolver<'a>,
}

impl NewTasks<'_> {
    /// The number of the specification with which a task starts on this worker.
    pub(crate) fn spec_on(self, instance: &Instance, worker: NodeId) -> u32 {
        let started = instance.started_spec(worker).filter(|_| self.forward_rollout(instance).is_some());
        started.map_or(instance.spec(), |number| number.max(instance.spec()))
    }

    /// Forgets the recorded specifications, except those that a freeze or a halt may keep from being replaced by `to`.
    pub(crate) fn forget_started_specs(self, instance: &mut Instance, to: u32) {
        let freeze = instance.freeze();
        let is_frozen = |worker: &NodeId| self.nodes.node(*worker).is_some_and(|node| freeze.matches(node));
        Arc::make_mut(&mut instance.stopped_tasks).retain(|worker, task| is_frozen(worker) || task.spec <= to);
        instance.started_specs.retain(|worker, number| {
            is_frozen(worker) || (*number <= to && self.is_set_aside(&instance.name, *worker))
        });
    }

    /// Gives a task that its worker does not have yet the specification that it must keep, its local rollback, and its
    /// turn in the unfinished rollout.
    pub(crate) fn initialize(self, instance: &Instance, task: &mut Task) {
        if self.nodes.replays_old_rollouts() {
            return;
        }
        if let Some(number) =
            instance.started_spec(task.node).filter(|_| self.catch_ups.keeps_spec(instance, task.node))
        {
            task.set_spec(instance, number);
        }
        self.resume(instance, task);
        self.resolver.withhold_failed_values(instance, task);
        let rollout = instance.unfinished_rollout().and_then(|rollout| match task.spec() {
            number if number == rollout.spec() => Some(rollout.revision),
            number => (number > instance.spec()).then_some(rollout.first_revision),
        });
        task.turns.spec = rollout.map(|rollout| Turn::new(rollout, Baseline::Working, None));
        if instance.specification(task.spec()).protects_below > 0
            && let Some(trial) = self.trial(instance, task, task.spec())
        {
            task.reissue(task.revision).trial = Some(trial);
            task.retain_fallbacks(instance);
        }
    }

    /// The trial for a task's switch to specification `to`, if its worker can roll back by itself.
    pub(crate) fn trial(self, instance: &Instance, task: &Task, to: u32) -> Option<Trial> {
        let of_adoptions = if task.is_hand_run() { instance.previous_rollout.as_deref() } else { None };
        let options =
            instance.rollout.as_ref().or(of_adoptions).map_or_else(UpgradeOptions::default, |rollout| rollout.options);
        let (_, flow) = self.apps.flow_of(instance, instance.specification(to).version)?;
        self.is_autonomous(task).then(|| Trial { deadline_ms: ready_deadline_ms(flow, &options), only_adoption: false })
    }

    /// Whether a task's worker can wait for a window, and roll back by itself. A leased task may move at any time.
    pub(crate) fn is_autonomous(self, task: &Task) -> bool {
        !task.leased && self.nodes.can_stage(task.node)
    }

    /// Gives a new task what its worker ran before the stop.
    pub(crate) fn resume(self, instance: &Instance, task: &mut Task) {
        let Some(stopped) = instance.stopped_tasks.get(&task.node) else { return };
        if instance.specs.contains_key(&stopped.spec)
            && (instance.moving_rollout().is_none() || self.catch_ups.keeps_spec(instance, task.node))
        {
            task.set_spec(instance, stopped.spec);
        }
        task.secrets.previous.clone_from(&stopped.secrets);
    }

    /// Forgets the workers that could have taken their tasks back by the end of a rollout, but have got none.
    pub(crate) fn expire_stopped_tasks(self, instance: &mut Instance) {
        let freeze = instance.freeze();
        Arc::make_mut(&mut instance.stopped_tasks).retain(|worker, _| {
            self.nodes.node(*worker).is_some_and(|node| freeze.matches(node) || !node.is_ready())
                || self.tasks.at(&instance.name, *worker).is_some()
        });
    }

    /// Records what each worker runs. Call this before the tasks are unassigned.
    pub(crate) fn remember_tasks(self, instance: &mut Instance) {
        if self.nodes.level() < GATE {
            (instance.rollout, instance.previous_rollout, instance.secret_rollout) = (None, None, None);
            return;
        }
        // After a stop, an interrupted move has no tasks left to keep in place.
        if let Some(rollout) = &mut instance.rollout {
            rollout.is_interrupted = false;
        }
        let is_halted = self.catch_ups.halted_rollout(instance, RolloutSubject::Secrets).is_some();
        instance
            .secret_rollout
            .take_if(|last| !(is_halted || last.rollout.state == RolloutState::Failed) || last.kind.erases());
        for task in self.tasks.of_instance(&instance.name).filter(|task| task.should_run()) {
            let secrets =
                if instance.secret_rollout.is_some() { task.secrets.previous.clone() } else { BTreeMap::new() };
            Arc::make_mut(&mut instance.stopped_tasks)
                .insert(task.node, StoppedTask { spec: task.running_spec(), secrets });
        }
    }

    /// Whether an operator has drained the worker or stopped its task, so that no wave reaches it.
    fn is_set_aside(self, name: &str, worker: NodeId) -> bool {
        self.nodes.level() >= CATCH_UP_WAVES
            && (self.nodes.node(worker).is_some_and(|node| node.desired_state == DesiredNodeState::Drained)
                || self.tasks.at(name, worker).is_some_and(|task| task.assigned && task.stop.is_some()))
    }

    /// The rollout whose tasks may be ahead of the instance's specification.
    fn forward_rollout(self, instance: &Instance) -> Option<&Rollout> {
        let rollout =
            if self.nodes.replays_old_rollouts() { instance.running_rollout() } else { instance.unfinished_rollout() };
        rollout.filter(|rollout| !rollout.is_rollback)
    }
}

impl Flows {
    pub(crate) const fn new_tasks(&self) -> NewTasks<'_> {
        NewTasks {
            nodes: self.nodes(),
            apps: &self.apps,
            tasks: &self.tasks,
            catch_ups: self.catch_ups(),
            resolver: self.resolver(),
        }
    }

    /// Records the specification of a task that is ending, if a rollout has moved it past the instance's, or its
    /// successor may have to keep it.
    pub(crate) fn record_started_spec(&mut self, name: &str, worker: NodeId) {
        let (Some(instance), Some(task)) = (self.instances.get(name), self.tasks.at(name, worker)) else { return };
        let started = task.running_spec();
        if let Some(stopped) = instance.stopped_tasks.get(&worker) {
            // The worker may have switched before the stop reached it.
            let [recorded, last] = [stopped.spec, started].map(|number| instance.specification(number).version);
            if stopped.spec < started && recorded != last && last == task.running_version() {
                self.instances.modify(name, |instance| {
                    Arc::make_mut(&mut instance.stopped_tasks).entry(worker).and_modify(|task| task.spec = started);
                });
            }
            return;
        }
        let is_ahead = self
            .new_tasks()
            .forward_rollout(instance)
            .is_some_and(|rollout| started > instance.spec() && task.attempt() >= rollout.first_revision);
        let is_kept = self.level() >= CATCH_UP_WAVES
            && task.revision > instance.revision
            && (self.catch_ups().keeps_spec(instance, worker)
                || self.new_tasks().is_set_aside(name, worker)
                || instance.started_specs.contains_key(&worker));
        if self.nodes().has_deployments() && task.status.is_some() && (is_ahead || is_kept) {
            self.instances.modify(name, |instance| {
                instance.started_specs.insert(worker, started);
            });
        }
    }

    /// Passes the specifications that a removed worker had started on to its successor, if one gets its data.
    pub(crate) fn move_started_specs(&mut self, old: NodeId, new: Option<NodeId>) {
        if self.nodes().replays_old_rollouts() {
            return;
        }
        let affected = self
            .instances
            .iter()
            .filter(|it| it.started_specs.contains_key(&old) || it.stopped_tasks.contains_key(&old));
        for name in affected.map(|instance| instance.name.clone()).collect::<Vec<_>>() {
            self.instances.modify(&name, |instance| {
                let started = instance.started_specs.remove(&old);
                instance.started_specs.extend(new.zip(started));
                let stopped_tasks = Arc::make_mut(&mut instance.stopped_tasks);
                let stopped = stopped_tasks.remove(&old);
                stopped_tasks.extend(new.zip(stopped));
            });
        }
    }
}

impl Instance {
    fn started_spec(&self, worker: NodeId) -> Option<u32> {
        self.started_specs.get(&worker).copied().filter(|number| self.specs.contains_key(number))
    }
}

impl Task {
    /// The specifications that may be the last good one of a new task's data, newest first. Only its worker knows
    /// which one is.
    pub(in crate::flows) fn fallback_specs<'a>(&self, instance: &'a Instance) -> impl Iterator<Item = u32> + use<'a> {
        let is_protected = (self.status.is_none() || self.has_newer_data()) && self.switch_policy().trial.is_some();
        let own = self.spec();
        instance.specs.keys().rev().copied().filter(move |number| is_protected && *number != own)
    }

    /// Keeps the archives and secrets of [`Task::fallback_specs`] available until the worker has reported.
    pub(super) fn retain_fallbacks(&mut self, instance: &Instance) {
        let versions = self.fallback_specs(instance).map(|number| instance.specification(number).version);
        if let Some(record) = &mut self.deployment {
            record.versions.extend(versions);
        }
    }
}
