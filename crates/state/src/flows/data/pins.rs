//! Decides which tasks are pinned to their data, and releases pins. docs/internals/decisions/0062 has the reasons.
//!
//! **Invariant:** a pin changes only where the next task goes. It never changes a task's lease, so no pin that is
//! recorded late, or released, can make a task run twice.

use crate::flows::Flows;
use crate::flows::data::finder::DataFinder;
use crate::flows::data::known::KnownData;
use crate::flows::data::locations::Location;
use crate::flows::options::{Failover, WhenLost};
use crate::flows::record::Instance;
use crate::flows::restore::instance_of;
use crate::flows::rollout::{Rollout, TargetPlacement};
use crate::flows::tables::Apps;
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::NodeId;
use longshore_wire::data::DataPolicy;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::task::TaskStatus;

/// A pin on a worker that a new placement excludes.
pub(crate) struct ExcludedPin {
    pub(crate) node: NodeId,
    /// Whether a task without data takes its place. Otherwise the instance shrinks.
    is_replaced: bool,
}

impl Instance {
    pub(super) fn pins_by_default(&self, nodes: &Nodes, apps: &Apps) -> bool {
        if nodes.level() < SAFE_DEFAULTS || apps.data_policy(self) != DataPolicy::Keep {
            return false;
        }
        let target = self.specification(self.moving_rollout().map_or(self.spec(), Rollout::spec));
        target.on.task_count().is_some()
            && (target.when_lost == WhenLost::Wait || self.failover == Failover::WithoutData)
    }
}

impl DataFinder<'_> {
    /// Whether an instance's tasks are pinned once they have data, although its flow does not say `pinned`.
    pub fn pins_by_default(self, instance: &Instance) -> bool {
        instance.pins_by_default(self.nodes, self.apps)
    }

    /// Whether a task's successor would wait for the task's worker.
    pub fn is_pinned(self, task: &Task) -> bool {
        if !task.exclusive || self.is_released(&task.instance, &task.app, task.node) {
            return false;
        }
        let instance = self.instances.get(&task.instance).filter(|instance| instance.app == task.app);
        self.catalog.task_data_policy(task) == DataPolicy::Pinned
            || (instance.is_some_and(|instance| self.pins_by_default(instance)) && self.has_data(task))
    }

    /// Whether a task has reported files, or was placed on pinned data and has yet to report.
    pub fn has_data(self, task: &Task) -> bool {
        let is_on_pin = || self.locations.get(&task.instance, &task.app, task.node).is_some_and(|it| it.pinned);
        self.locations.known.contains_key(&(task.node, task.instance.clone(), task.app.clone()))
            || (task.data_contents().is_none() && is_on_pin())
    }

    /// Whether an instance has only the failover of a release that had no default pins.
    pub fn awaits_choice(self, instance: &Instance) -> bool {
        self.nodes.level() >= SAFE_DEFAULTS
            && instance.failover == Failover::Unchosen
            && instance.on.task_count().is_some()
            && self.apps.data_policy(instance) == DataPolicy::Keep
            && !self.pins_by_default(instance)
    }

    /// The workers for whose data an instance's missing tasks are reserved.
    pub fn awaited_workers(self, instance: &Instance) -> Vec<NodeId> {
        if instance.on.task_count().is_none() {
            return Vec::new();
        }
        self.grouping.groups(instance).iter().flat_map(|group| group.pins().map(|pin| pin.node)).collect()
    }

    /// The unpinned location of a task that has ended for the cluster, if its worker reports files in it after all.
    pub(crate) fn late_files(self, worker: NodeId, status: &TaskStatus) -> Option<Location> {
        status.deployment.as_ref()?.data.filter(|contents| contents.has_files)?;
        let instance = self.instances.get(instance_of(&status.task))?;
        let location = self.locations.at(instance, worker).filter(|location| !location.pinned)?;
        let is_known = self.tasks.at(&instance.name, worker).is_some()
            || self.locations.known.contains_key(&(worker, instance.name.clone(), instance.app.clone()));
        (!is_known && self.pins_by_default(instance)).then(|| location.clone())
    }

    pub(super) fn is_released(self, instance: &str, app: &str, node: NodeId) -> bool {
        self.locations.known.get(&(node, instance.to_owned(), app.to_owned())).is_some_and(|known| known.is_released)
    }
}

impl Flows {
    /// The default pins that keep an instance from reaching the placement of its rollout. A group that the selector
    /// excludes as a whole gets no new task, and so keeps its pins.
    pub(crate) fn excluded_pins(&self, instance: &Instance) -> Vec<ExcludedPin> {
        let placement = instance.moving_rollout().and_then(|it| TargetPlacement::for_spec(self, instance, it.spec()));
        let Some(placement) = placement else { return Vec::new() };
        let (target, data) = (&placement.target, self.data());
        if !data.pins_by_default(target) {
            return Vec::new();
        }
        let mut excluded = Vec::new();
        for group in self.grouping().groups_with_workers(target).iter() {
            if group.value.is_some() && group.workers.is_empty() {
                continue;
            }
            let tasks = group.tasks.iter().filter(|task| task.exclusive && data.has_data(task)).map(|task| task.node);
            let vacant = group.vacant.iter().filter(|location| location.pinned).map(|location| location.node);
            let workers = tasks.chain(vacant).filter_map(|id| self.nodes().node(id));
            let (kept, left): (Vec<_>, Vec<_>) =
                workers.partition(|node| placement.matches(node) && target.group_of(node) == group.value);
            // Under `per`, the data on a worker without the label serves no group.
            let is_replaced = kept.len() < target.desired_count(group.value).max(1);
            excluded.extend(left.into_iter().map(|node| ExcludedPin { node: node.id, is_replaced }));
        }
        excluded
    }

    /// The workers whose data an instance leaves behind in the rollout that a command has begun, so that a task starts
    /// empty. `self` is the state before that command.
    pub fn abandoned_pins(&self, after: &Instance) -> Vec<NodeId> {
        let revision = |instance: &Instance| instance.rollout.as_ref().map(|rollout| rollout.revision);
        if self.instances.get(&after.name).and_then(revision) == revision(after) {
            return Vec::new();
        }
        self.excluded_pins(after).into_iter().filter(|pin| pin.is_replaced).map(|pin| pin.node).collect()
    }

    /// Lets an instance start without its data on a worker. That data stays where it is.
    pub(crate) fn release_pin(&mut self, name: &str, node: NodeId) {
        self.locations.unpin(name, node);
        self.set_released(name, node, true);
    }

    /// Pins the files that tasks have first written while their worker was out of contact. A successor that has no
    /// data of its own returns to them.
    pub(crate) fn pin_late_files(&mut self, worker: NodeId, reported: &[TaskStatus]) {
        let late = reported.iter().filter_map(|status| {
            Some((self.data().late_files(worker, status)?, status.deployment.as_ref()?.data?.empty_start_ms))
        });
        for (location, empty_start_ms) in Vec::from_iter(late) {
            let successor = self.tasks.of_instance(&location.instance).find(|task| {
                let is_movable = task.should_run() && !task.is_done() && !self.data().has_data(task);
                is_movable && task.data_note.is_some() && task.group == location.group
            });
            if let Some(task) = successor {
                self.tasks.insert(Task { assigned: false, ..task.clone() });
            }
            let known = KnownData { group: location.group.clone(), empty_start_ms, ..KnownData::default() };
            self.locations.known.insert((worker, location.instance.clone(), location.app.clone()), known);
            self.locations.insert(Location { pinned: true, ..location });
        }
    }

    /// Makes the pins follow a change of an instance's version, placement or failover.
    pub(crate) fn update_default_pins(&mut self, name: &str) {
        let Some(instance) = self.instances.get(name).filter(|_| self.level() >= SAFE_DEFAULTS) else { return };
        if self.apps.data_policy(instance) == DataPolicy::Pinned {
            return;
        }
        let (data, target) = (self.data(), instance.for_placement());
        let pinned = data.pins_by_default(instance);
        let mut changed = Vec::new();
        if pinned {
            for group in self.grouping().groups(&target).iter() {
                changed.extend(group.vacant.iter().take(group.remaining()).map(|location| (*location).clone()));
            }
            changed.retain(|it| {
                let known = self.locations.known.get(&(it.node, it.instance.clone(), it.app.clone()));
                !it.pinned && known.is_some_and(|known| !known.is_released)
            });
        } else {
            changed.extend(self.locations.of_instance(instance).into_iter().filter(|it| it.pinned).cloned());
        }
        // A release was for a move, which these tasks have not made.
        let staying = self.tasks.assigned(instance).filter(|task| data.is_released(name, &task.app, task.node));
        for node in Vec::from_iter(staying.map(|task| task.node)) {
            self.set_released(name, node, false);
        }
        for location in changed {
            self.locations.insert(Location { pinned, ..location });
        }
    }

    fn set_released(&mut self, name: &str, node: NodeId, is_released: bool) {
        let Some(instance) = self.instances.get(name) else { return };
        if let Some(known) = self.locations.known.get_mut(&(node, name.to_owned(), instance.app.clone())) {
            known.is_released = is_released;
        }
    }
}
