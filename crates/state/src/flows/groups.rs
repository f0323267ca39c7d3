//! The groups of an instance. Under `--per LABEL`, each value of the label has its own task count and pins. Any other
//! instance is a single group without a value.
//!
//! **Invariant:** a task, and the data that it leaves, stay in their group when the worker is relabelled.

use crate::flows::Flows;
use crate::flows::data::{Location, Locations};
use crate::flows::options::{Distribution, InstanceSpec};
use crate::flows::record::Instance;
use crate::flows::tables::{Instances, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use crate::outcome::Outcome;
use longshore_wire::service::SITE_LABEL;
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Code, Failure, Labels, NodeId};
use std::collections::BTreeMap;

/// The tasks and data that count toward one value of an instance's label.
pub(crate) struct Group<'a> {
    pub(crate) instance: &'a Instance,
    /// `None` without `--per`, and for what is left on workers without the label.
    pub(crate) value: Option<&'a str>,
    /// Includes the tasks that must stop.
    pub(crate) tasks: Vec<&'a Task>,
    /// The data locations that have no task, in order of preference.
    pub(crate) vacant: Vec<&'a Location>,
    /// The workers that match the selector. Only [`Grouping::groups_with_workers`] lists them.
    pub(crate) workers: Vec<&'a Node>,
}

impl<'a> Group<'a> {
    pub(crate) const fn new(instance: &'a Instance, value: Option<&'a str>) -> Self {
        Self { instance, value, tasks: Vec::new(), vacant: Vec::new(), workers: Vec::new() }
    }

    /// How many more tasks the group may get. An unassigned exclusive task still counts until it has exited.
    pub(crate) fn remaining(&self) -> usize {
        let instance = self.instance;
        // So does a task from before an update made the instance exclusive.
        let is_of_this_instance = |task: &Task| instance.spec.is_some() && task.revision > instance.revision;
        let is_counted =
            |task: &Task| task.assigned || ((task.exclusive || is_of_this_instance(task)) && !task.state().is_final());
        instance.desired_count(self.value).saturating_sub(self.tasks.iter().filter(|task| is_counted(task)).count())
    }

    /// The locations for which the missing tasks are reserved.
    pub(crate) fn pins(&self) -> impl Iterator<Item = &'a Location> {
        self.vacant.iter().copied().take(self.remaining()).filter(|location| location.pinned)
    }
}

/// An instance's groups by value.
pub(crate) struct Groups<'a> {
    instance: &'a Instance,
    by_value: BTreeMap<Option<&'a str>, Group<'a>>,
}

impl<'a> Groups<'a> {
    /// The group with this value, which is created if necessary.
    pub(crate) fn entry(&mut self, value: Option<&'a str>) -> &mut Group<'a> {
        self.by_value.entry(value).or_insert_with(|| Group::new(self.instance, value))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Group<'a>> {
        self.by_value.values()
    }
}

impl Instance {
    /// The label whose values are the sites of this instance's tasks.
    pub(crate) fn site_label(&self) -> &str {
        let target = self.running_rollout().and_then(|rollout| self.specs.get(&rollout.spec()));
        target.and_then(|spec| spec.per.as_deref()).or(self.per.as_deref()).unwrap_or(SITE_LABEL)
    }

    /// The group that a new task on this worker would belong to.
    pub fn group_of<'a>(&self, node: &'a Node) -> Option<&'a str> {
        node.group(self.per.as_ref()?)
    }

    /// How many tasks a group should have, not counting those that completed on removed workers.
    pub(crate) fn desired_count(&self, group: Option<&str>) -> usize {
        let Some(count) = self.on.task_count() else { return usize::MAX };
        match group {
            Some(value) => count.saturating_sub(self.completed_by_group.get(value).copied().unwrap_or(0)),
            None if self.per.is_some() => 0,
            None => count.saturating_sub(self.completed),
        }
    }

    /// Whether `--on one` applies to the whole cluster.
    pub(crate) fn is_singleton(&self) -> bool {
        self.on == Distribution::One && self.per.is_none()
    }
}

/// Sorts tasks, data and workers into the groups of their instances.
#[derive(Clone, Copy)]
pub struct Grouping<'a> {
    nodes: &'a Nodes,
    instances: &'a Instances,
    tasks: &'a Tasks,
    locations: &'a Locations,
}

impl<'a> Grouping<'a> {
    /// The groups that have tasks or data.
    pub(crate) fn groups(self, instance: &'a Instance) -> Groups<'a> {
        let mut groups = Groups { instance, by_value: BTreeMap::new() };
        if instance.per.is_none() {
            let group = groups.entry(None);
            group.tasks.extend(self.tasks.of_instance(&instance.name));
            group.vacant = self.vacant_locations(instance);
            return groups;
        }
        for task in self.tasks.of_instance(&instance.name) {
            groups.entry(self.task_group(instance, task)).tasks.push(task);
        }
        for location in self.vacant_locations(instance) {
            groups.entry(self.location_group(instance, location)).vacant.push(location);
        }
        groups
    }

    /// The groups that have tasks, data, or workers that match the selector.
    pub(crate) fn groups_with_workers(self, instance: &'a Instance) -> Groups<'a> {
        let mut groups = self.groups(instance);
        if let Ok(selector) = Selector::parse_for_flow(&instance.selector) {
            for node in self.nodes.workers().filter(|node| selector.matches(node, node.state)) {
                groups.entry(instance.group_of(node)).workers.push(node);
            }
        }
        groups
    }

    /// The group that a task counts toward, whatever labels its worker has now.
    pub fn task_group(self, instance: &Instance, task: &'a Task) -> Option<&'a str> {
        self.recorded_group(instance, &task.group, task.node)
    }

    pub(crate) fn location_group(self, instance: &Instance, location: &'a Location) -> Option<&'a str> {
        self.recorded_group(instance, &location.group, location.node)
    }

    /// Whether a worker has the pinned data of a group that it has left.
    pub(crate) fn is_pinned_to_other_group(self, instance: &Instance, node: &Node) -> bool {
        instance.per.is_some()
            && self.locations.at(instance, node.id).is_some_and(|location| {
                location.pinned && self.location_group(instance, location) != instance.group_of(node)
            })
    }

    /// Whether a task's worker no longer has the label value that the task was placed for.
    pub(crate) fn has_left_group(self, task: &Task) -> bool {
        let Some(label) = self.instances.stored_spec(task).and_then(|spec| spec.per.as_ref()) else { return false };
        task.group
            .get(label)
            .is_some_and(|value| value != self.nodes.node(task.node).and_then(|node| node.group(label)))
    }

    /// Whether a worker has yet to begin stopping a task of a group that it has left. Until then it must not get its
    /// new labels, or the task would restart with them on the old group's data.
    pub fn must_withhold_labels(self, worker: NodeId, reported: &[TaskStatus]) -> bool {
        let Some(node) = self.nodes.node(worker) else { return false };
        // An unassigned task has no specification any more, so only its recorded labels tell its group.
        let has_left = |task: &Task| task.group.pairs().any(|(label, value)| value != node.group(&label));
        let live = reported.iter().filter(|status| status.state != TaskState::Stopping && !status.state.is_final());
        live.filter_map(|status| self.tasks.get(self.nodes, &status.task))
            .any(|task| task.node == worker && task.must_stop() && has_left(task))
    }

    /// The recorded data locations of an instance on workers where it currently has no task, in order of preference.
    pub(crate) fn vacant_locations(self, instance: &Instance) -> Vec<&'a Location> {
        let mut found = self.locations.of_instance(instance);
        found.retain(|location| self.tasks.at(&instance.name, location.node).is_none());
        found
    }

    /// The instance's data on `node`, if it does not belong to the group `value`.
    pub(crate) fn data_of_other_group(
        self,
        instance: &Instance,
        value: Option<&str>,
        node: NodeId,
    ) -> Option<&'a Location> {
        self.locations.at(instance, node).filter(|location| self.location_group(instance, location) != value)
    }

    /// Whether a known group of the instance waits for reports after a restore.
    pub(crate) fn awaits_adoption(self, instance: &Instance) -> bool {
        let is_waiting = |group: &Group| {
            let exists = !group.workers.is_empty() || !group.tasks.is_empty();
            exists && group.value.is_some() && instance.is_adopting(group.value)
        };
        instance.adopt_after.is_some()
            && (instance.per.is_none() || self.groups_with_workers(instance).iter().any(is_waiting))
    }

    /// A task or location from before its worker had the label belongs to the worker's current group.
    fn recorded_group(self, instance: &Instance, recorded: &'a Labels, node: NodeId) -> Option<&'a str> {
        let label = instance.per.as_ref()?;
        recorded.get(label).flatten().or_else(|| self.nodes.node(node)?.group(label))
    }
}

impl Flows {
    pub const fn grouping(&self) -> Grouping<'_> {
        Grouping { nodes: self.nodes(), instances: &self.instances, tasks: &self.tasks, locations: &self.locations }
    }

    /// Changes labels, and unassigns the tasks whose workers leave their groups. The placer would do that a moment
    /// later, but in between one site's task would get the secrets and connections of another.
    pub(crate) fn relabel(&mut self, nodes: &[NodeId], set: &Labels, removed: &[String]) -> Outcome {
        if !removed.is_empty() {
            // Check first, because a rejected command changes nothing.
            self.nodes().labels_after_change(nodes, set, removed)?;
            for node in nodes {
                self.auth.remove_fixed_labels(*node, removed);
            }
        }
        let reply = self.nodes_mut().set_labels(nodes, set, removed)?;
        let tasks = nodes.iter().flat_map(|node| self.tasks.on(*node));
        let leaving = tasks.filter(|task| {
            self.grouping().has_left_group(task) && !task.is_done() && !self.ended_jobs().has_ended(task)
        });
        for task in leaving.cloned().collect::<Vec<_>>() {
            self.tasks.insert(Task { assigned: false, ..task });
        }
        Ok(reply)
    }

    /// Binds the tasks and data from before an instance had `--per` to the current groups of their workers.
    pub(crate) fn record_groups(&mut self, name: &str, per: Option<&str>) {
        let (Some(instance), Some(label)) = (self.instances.get(name), per) else { return };
        let unbound = self.grouping().vacant_locations(instance).into_iter().filter(|it| it.group.get(label).is_none());
        for location in unbound.cloned().collect::<Vec<_>>() {
            let group = with_group(&location.group, per, self.nodes().node(location.node));
            self.locations.insert(Location { group, ..location });
        }
        let unbound = self.tasks.of_instance(name).filter(|task| task.group.get(label).is_none());
        for task in unbound.cloned().collect::<Vec<_>>() {
            let group = with_group(&task.group, per, self.nodes().node(task.node));
            self.tasks.insert(Task { group, ..task });
        }
    }
}

/// Adds a worker's label `per` to `recorded`, unless that has a value for it. Earlier labels stay, for a rollback.
pub(super) fn with_group(recorded: &Labels, per: Option<&str>, node: Option<&Node>) -> Labels {
    let current = per.and_then(|label| format!("{label}={}", node?.group(label)?).parse::<Labels>().ok());
    match current {
        Some(current) => current.with_changes(recorded, &[]).unwrap_or(current),
        None => recorded.clone(),
    }
}

/// Checks that `per` is the name of a label, and comes with a task count.
pub(super) fn check_per(spec: &InstanceSpec) -> Result<(), Failure> {
    let Some(label) = &spec.per else { return Ok(()) };
    let message = if !Labels::is_name(label) {
        format!("`--per` takes the name of one label, such as `site`, not '{label:.80}'")
    } else if spec.on.task_count().is_none() {
        format!("`--per` needs a number of tasks, as in `--on 1 --per {label}`")
    } else {
        return Ok(());
    };
    Err(Failure::new(Code::Invalid, message))
}
