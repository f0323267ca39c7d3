//! Which tasks stay behind their instance's specification: those that are frozen, and those of a halted catch-up.
//!
//! A rollout is complete once no task on a connected worker is left. The others *catch up* later, in further waves of
//! that rollout, and their failures count towards its limit. Beyond that limit, the catch-up is *halted*.

use super::{Rollout, RolloutState, RolloutSubject};
use crate::flows::Flows;
use crate::flows::numbered_specs::Specs;
use crate::flows::record::Instance;
use crate::flows::tables::Tasks;
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::deployment::Phase;
use longshore_wire::level::CATCH_UP_WAVES;
use longshore_wire::{NodeId, ShortId};
use std::collections::BTreeSet;

/// The workers whose tasks keep their version and arguments.
#[derive(Debug)]
pub struct Freeze(Vec<Selector>);

impl Freeze {
    pub fn matches(&self, node: &Node) -> bool {
        self.0.iter().any(|selector| selector.matches(node, node.state))
    }
}

impl Rollout {
    /// Whether the rollout has ended, and its target is the instance's specification.
    pub(crate) fn has_catch_up(&self) -> bool {
        self.state == RolloutState::Complete || (self.is_retry && self.state == RolloutState::Failed)
    }
}

impl Instance {
    /// A cheap test for `Rights::frozen_version`.
    pub(crate) fn may_have_frozen_tasks(&self) -> bool {
        self.rollout_defaults.freeze.is_some()
            || self.change_freeze.is_some()
            || !self.specification(self.spec()).outside_plan.is_empty()
    }

    /// Combines the stored selector with that of the last change.
    pub fn freeze(&self) -> Freeze {
        let selectors = self.rollout_defaults.freeze.iter().chain(&self.change_freeze);
        Freeze(selectors.filter_map(|text| Selector::parse_for_flow(text).ok()).collect())
    }

    /// The rollout that has waves. While it awaits promotion or has failed, other tasks catch up as if there were none.
    pub(crate) fn active_rollout(&self, subject: RolloutSubject) -> Option<&Rollout> {
        self.rollout_of(subject).filter(|rollout| rollout.state == RolloutState::Running && !rollout.awaits_promotion())
    }
}

/// Answers which tasks are behind their instance, and in which waves they follow.
#[derive(Clone, Copy)]
pub struct CatchUps<'a> {
    nodes: &'a Nodes,
    tasks: &'a Tasks,
    specs: Specs<'a>,
}

impl<'a> CatchUps<'a> {
    /// The rollout in whose waves tasks catch up. Without one, they all do so at once.
    pub(crate) fn missed_rollout(self, instance: &Instance, subject: RolloutSubject) -> Option<&Rollout> {
        let earlier = instance.previous_rollout.as_deref().filter(|_| subject == RolloutSubject::Spec);
        let last = instance.rollout_of(subject).filter(|rollout| rollout.has_catch_up());
        last.or(earlier).filter(|_| self.nodes.level() >= CATCH_UP_WAVES)
    }

    /// The missed rollout, if too many of its tasks have failed. Nothing halts the replacement of an erased value.
    pub(crate) fn halted_rollout(self, instance: &Instance, subject: RolloutSubject) -> Option<&Rollout> {
        let erases = subject == RolloutSubject::Secrets
            && instance.secret_rollout.as_ref().is_some_and(|last| last.kind.erases());
        self.missed_rollout(instance, subject).filter(|it| it.failures > it.options.max_failures && !erases)
    }

    /// Whether tasks stay behind the instance's specification because it has failed on too many others.
    pub fn is_halted(self, instance: &Instance) -> bool {
        self.halted_rollout(instance, RolloutSubject::Spec).is_some() && self.stragglers(instance).next().is_some()
    }

    /// The first revision of the series that a new rollout to `to` continues. If it brings the same work as a catch-up
    /// that is halted or has lost a worker, it must judge those tasks again before it takes others.
    pub(crate) fn open_series(self, instance: &Instance, to: u32) -> Option<u64> {
        let missed =
            self.missed_rollout(instance, RolloutSubject::Spec).filter(|_| instance.unfinished_rollout().is_none())?;
        let is_lost = |(task, node): (&Task, &Node)| {
            node.is_disconnected()
                && task.turn_since(RolloutSubject::Spec, missed.revision).is_some_and(|turn| turn.result.is_none())
        };
        let is_open = self.is_halted(instance) || self.tasks.placed(self.nodes, instance).any(is_lost);
        let has_same_work =
            !self.specs.work_differs(instance, &instance.specification(instance.spec()), &instance.specification(to));
        (is_open && has_same_work).then_some(missed.first_revision)
    }

    /// Whether a task has other work than specification `to`, and that has not failed on it.
    pub(crate) fn is_behind(self, instance: &Instance, task: &Task, to: u32) -> bool {
        let running = task.running_spec();
        // After a restore, only the worker may know that its process has other arguments.
        let differs = (task.spec() == to && matches!(task.phase(), Some(Phase::Staged | Phase::Due)))
            || (running != to
                && self.specs.work_differs(instance, &instance.specification(running), &instance.specification(to)));
        task.should_run() && !task.phase().is_some_and(Phase::is_failure) && differs
    }

    /// The tasks that have missed the instance's specification, are not frozen, and have not been taken by a wave.
    pub(crate) fn stragglers(self, instance: &'a Instance) -> impl Iterator<Item = (&'a Task, &'a Node)> {
        let freeze = instance.freeze();
        self.tasks
            .placed(self.nodes, instance)
            .filter(move |(task, node)| self.has_missed(instance, task) && !freeze.matches(node))
    }

    pub(crate) fn has_missed(self, instance: &Instance, task: &Task) -> bool {
        let is_of_later_rollout = instance
            .unfinished_rollout()
            .is_some_and(|it| !it.is_retry && task.turn_since(RolloutSubject::Spec, it.first_revision).is_some());
        let waits = if task.spec() == instance.spec() { task.is_staged() } else { !is_of_later_rollout };
        waits && self.is_behind(instance, task, instance.spec())
    }

    pub(crate) fn frozen_workers(self, instance: &Instance) -> BTreeSet<ShortId> {
        let freeze = instance.freeze();
        self.nodes.workers().filter(|node| freeze.matches(node)).map(|node| node.short_id).collect()
    }

    /// Whether a task stays behind the target of the running rollout, or else the instance's, because it is frozen.
    pub fn is_frozen_behind(self, instance: &Instance, task: &Task, node: &Node) -> bool {
        let to = instance.running_rollout().map_or(instance.spec(), Rollout::spec);
        self.is_behind(instance, task, to) && instance.freeze().matches(node)
    }

    /// Whether a task keeps running what a restore has lost, because no operator has changed its instance since.
    pub fn is_kept(self, instance: &Instance, task: &Task) -> bool {
        task.is_kept() && task.should_run() && !instance.has_changed_since_restore(self.nodes)
    }

    /// The kept tasks whose workers have confirmed that they differ from the restored state.
    pub fn kept_tasks(self, instance: &'a Instance) -> impl Iterator<Item = &'a Task> {
        self.tasks.assigned(instance).filter(move |task| self.is_kept(instance, task) && task.change().is_some())
    }

    /// Whether the next task on this worker starts with the specification of its last one.
    pub(crate) fn keeps_spec(self, instance: &Instance, worker: NodeId) -> bool {
        self.nodes.node(worker).is_some_and(|node| instance.freeze().matches(node))
            || (instance.running_rollout().is_none() && self.halted_rollout(instance, RolloutSubject::Spec).is_some())
    }

    /// Whether the last attempt at a specification has failed or was rolled back, so that a further one is a retry.
    pub fn has_spec_failed(self, instance: &Instance, number: u32) -> bool {
        if instance.running_rollout().is_some_and(|running| running.spec() == number) {
            return false;
        }
        let mut last = instance.rollout.iter().flat_map(|last| last.undoes.as_deref().into_iter().chain([last]));
        instance.specification(number).warning.is_some()
            || last.any(|rollout| rollout.state == RolloutState::Failed && rollout.spec() == number)
            || (number == instance.spec() && instance.unfinished_rollout().is_none() && self.is_halted(instance))
    }
}

impl Flows {
    pub const fn catch_ups(&self) -> CatchUps<'_> {
        CatchUps { nodes: self.nodes(), tasks: &self.tasks, specs: self.specs() }
    }

    /// A machine that replaces one which was frozen during a change is outside that change's plan too.
    pub(crate) fn move_outside_plan(&mut self, old: NodeId, new: NodeId) {
        let [Some(old), Some(new)] = [old, new].map(|id| Some(self.nodes().node(id)?.short_id)) else { return };
        let affected =
            self.instances.iter().filter(|it| it.specs.values().any(|spec| spec.outside_plan.contains(&old)));
        for name in affected.map(|instance| instance.name.clone()).collect::<Vec<_>>() {
            self.instances.modify(&name, |instance| {
                for spec in instance.specs.values_mut() {
                    if spec.outside_plan.remove(&old) {
                        spec.outside_plan.insert(new);
                    }
                }
            });
        }
    }
}
