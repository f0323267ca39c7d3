//! Rollouts that change placement: the task count, the selector, or whether tasks are exclusive.
//!
//! A wave unassigns tasks itself, and under `--on all` it also adds them. Exclusive tasks are added by the placer, up
//! to the wave's limit, so the usual check applies: a task is only replaced once it has exited.

use super::Rollout;
use crate::flows::Flows;
use crate::flows::options::{On, WhenLost};
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::NodeId;
use longshore_wire::task::TaskState;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The placement requirements of a specification.
pub(super) struct Places<'a> {
    selector: Selector,
    pub(super) runtime: &'a String,
    level: u32,
    on: On,
    when_lost: WhenLost,
}

impl<'a> Places<'a> {
    pub(super) fn of(flows: &'a Flows, instance: &Instance, number: u32) -> Option<Self> {
        let spec = instance.specification(number);
        let manifest = &flows.flow_of(instance, spec.version)?.0.manifest;
        let selector = Selector::parse_for_flow(&spec.selector).ok()?;
        Some(Self {
            selector,
            runtime: &manifest.runtime,
            level: manifest.level().max(instance.lease_level(spec.when_lost)),
            on: spec.on,
            when_lost: spec.when_lost,
        })
    }

    pub(super) fn matches(&self, node: &Node) -> bool {
        self.selector.matches(node, node.state)
    }

    /// Whether a task is exclusive and leased as the target requires. Both are fixed for a task's lifetime, so an
    /// incompatible task must be replaced.
    pub(super) fn suits(&self, task: &Task) -> bool {
        (task.exclusive, task.leased) == (self.on != On::All, self.when_lost == WhenLost::Replace)
    }

    /// The eligible workers that have no task of the instance and could accept one now.
    pub(super) fn vacant(&self, flows: &'a Flows, instance: &Instance) -> impl Iterator<Item = &'a Node> {
        flows.workers().filter(|node| {
            node.takes_tasks()
                && node.runtimes.contains(self.runtime)
                && self.level <= node.known_level()
                && self.matches(node)
                && flows.task_at(&instance.name, node.id).is_none()
        })
    }
}

impl Instance {
    /// The instance as the placer sees it. While a rollout moves tasks, it has the rollout's target as its
    /// specification.
    pub(crate) fn placing(&self) -> Cow<'_, Self> {
        let Some(rollout) = self.moving() else { return Cow::Borrowed(self) };
        let mut target = self.clone();
        target.set_spec(rollout.spec());
        Cow::Owned(target)
    }

    /// The running rollout, if it moves tasks.
    pub(crate) fn moving(&self) -> Option<&Rollout> {
        self.rolling().filter(|rollout| rollout.limit.is_some())
    }
}

impl Flows {
    /// Whether a rollout to this specification changes placement.
    pub(super) fn moves_tasks(&self, instance: &Instance, to: u32) -> bool {
        let Some(target) = instance.specs.get(&to) else { return false };
        let mut used: BTreeSet<u32> = self.placed(instance).map(|(task, _)| task.spec()).collect();
        used.extend(instance.unfinished().map(Rollout::spec).into_iter().chain([instance.spec()]));
        instance.unfinished().is_some_and(|last| last.limit.is_some())
            || used.into_iter().any(|number| !instance.specification(number).places_like(target))
    }

    /// How many more tasks the placer may add in this wave.
    pub(crate) fn wave_room(&self, instance: &Instance) -> usize {
        let limit = instance.moving().and_then(|rollout| rollout.limit);
        limit.map_or(usize::MAX, |limit| limit.saturating_sub(self.assigned(instance).count()))
    }

    /// Whether a worker is available to which the rollout can move a task.
    pub(super) fn can_move(&self, instance: &Instance, rollout: &Rollout) -> bool {
        let places = rollout.limit.and_then(|_| Places::of(self, instance, rollout.spec()));
        places.is_some_and(|places| places.vacant(self, instance).next().is_some())
    }

    /// A task whose exit the wave is waiting for. Ignores tasks without a lease on disconnected workers, since their
    /// exit may never be reported.
    pub(crate) fn ending_in_wave(&self, instance: &Instance) -> Option<(&Task, &Node)> {
        instance.moving()?;
        let stopping = self.tasks_of_instance(&instance.name).filter(|task| !task.assigned);
        let stopping = stopping.filter_map(|task| Some((task, self.node(task.node)?)));
        stopping.filter(|(task, node)| task.leased || !node.is_away()).min_by_key(|(_, node)| node.is_away())
    }

    /// Whether the placer has yet to add a task of this wave.
    pub(crate) fn is_placing_wave(&self, instance: &Instance) -> bool {
        let places = instance.moving().and_then(|rollout| Places::of(self, instance, rollout.spec()));
        places.is_some_and(|places| {
            places.on != On::All && self.wave_room(instance) > 0 && !self.openings(instance, &places).is_empty()
        })
    }

    /// The workers on which the target's missing tasks can be placed now, one per task.
    pub(super) fn openings(&self, instance: &Instance, places: &Places) -> Vec<NodeId> {
        let tasks = || self.tasks_of_instance(&instance.name);
        let lacking = match places.on {
            // While exclusive tasks remain, their task count still applies.
            On::All => tasks()
                .filter(|task| task.exclusive && task.revision > instance.revision)
                .map(|task| instance.specification(task.spec()).on.count().unwrap_or(1))
                .min()
                .map_or(usize::MAX, |count| count.saturating_sub(tasks().count())),
            On::One | On::Count(_) => self.free_places(&instance.placing()),
            On::Partitions(_) => {
                let active =
                    self.placed(instance).filter(|(task, node)| node.takes_tasks() && !task.state().is_final());
                let (count, held) =
                    active.fold((0, 0), |(count, held), (task, _)| (count + 1, held + task.held().count()));
                (held + self.free_partitions(instance).len()).saturating_sub(count)
            }
        };
        let mut available: Vec<&Node> = places.vacant(self, instance).collect();
        available.sort_by_key(|node| node.short_id);
        available.into_iter().take(lacking).map(|node| node.id).collect()
    }

    /// The workers whose tasks must be removed to reach the target. If there are too many tasks, completed ones are
    /// kept first, then healthy ones, then the oldest.
    pub(super) fn leavers(&self, instance: &Instance, to: u32, places: &Places) -> Vec<NodeId> {
        let target = instance.specification(to);
        let is_finished =
            |task: &Task| task.state() == TaskState::Complete && !self.inputs_differ(instance, task, &target);
        let (mut leaving, mut staying): (Vec<_>, Vec<_>) = self
            .assigned(instance)
            .filter_map(|task| Some((task, self.node(task.node).filter(|node| !node.is_draining())?)))
            .partition(|(task, node)| !places.suits(task) || !(places.matches(node) || is_finished(task)));
        let works =
            |task: &Task, node: &Node| (task.state() == TaskState::Running || task.is_on_schedule()) && !node.is_away();
        staying.sort_by_key(|(task, node)| (!is_finished(task), !works(task, node), task.oldest, node.short_id));
        let count = places.on.count().map_or(usize::MAX, |count| count.saturating_sub(instance.completed));
        // Surplus completed tasks are removed too. Otherwise the next rollout would rerun them all, exceeding the
        // count.
        leaving.extend(staying.into_iter().skip(count));
        leaving.sort_by_key(|(task, node)| (works(task, node), task.spec() == instance.spec(), Reverse(node.short_id)));
        leaving.into_iter().map(|(_, node)| node.id).collect()
    }

    pub(super) fn assigned(&self, instance: &Instance) -> impl Iterator<Item = &Task> {
        self.tasks_of_instance(&instance.name).filter(|task| task.assigned)
    }
}
