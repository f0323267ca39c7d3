//! Indexes workers by group for an instance with `--per`, so that a change at one site examines only that site.

use super::entry_mut;
use super::workers::Workers;
use crate::flows::data::Location;
use crate::flows::groups::Group;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::{NodeId, ShortId};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The values of one label, numbered as they appear. All instances that use the label with `--per` share it.
#[derive(Debug, Default)]
pub(super) struct Grouping {
    numbers: HashMap<String, usize>,
    values: Vec<String>,
    /// The group of each worker, indexed by short id.
    worker_groups: Vec<Option<usize>>,
}

impl Grouping {
    pub(super) fn new(label: &str, workers: &Workers) -> Self {
        let mut grouping = Self::default();
        for worker in workers.iter() {
            grouping.update(label, &worker.node);
        }
        grouping
    }

    pub(super) fn update(&mut self, label: &str, node: &Node) {
        let group = node.group(label).map(|value| self.number(value));
        *entry_mut(&mut self.worker_groups, node.short_id) = group;
    }

    pub(super) fn group_of(&self, worker: ShortId) -> Option<usize> {
        *self.worker_groups.get(worker.0 as usize)?
    }

    pub(super) fn number(&mut self, value: &str) -> usize {
        if let Some(number) = self.numbers.get(value) {
            return *number;
        }
        let number = self.values.len();
        self.numbers.insert(value.to_owned(), number);
        self.values.push(value.to_owned());
        number
    }

    pub(super) fn value(&self, number: usize) -> &str {
        &self.values[number]
    }
}

/// The groups of one instance, by their numbers in a [`Grouping`]. The index is rebuilt whenever its instance changes.
#[derive(Debug, Default)]
pub(super) struct GroupIndex {
    groups: Vec<Members>,
    /// The group in which each worker was last free, indexed by short id.
    candidate_groups: Vec<Option<usize>>,
    /// The group of each worker's task or data.
    occupant_groups: BTreeMap<NodeId, usize>,
    /// The groups to examine in the next plan.
    changed: Vec<usize>,
}

/// A worker's task of an instance, or else its data.
#[derive(Debug)]
pub(super) enum Occupancy {
    Task(Arc<Task>),
    Data(Arc<Location>),
}

impl Occupancy {
    pub(super) fn new(task: Option<&Arc<Task>>, location: Option<&Arc<Location>>) -> Option<Self> {
        task.cloned().map(Self::Task).or_else(|| location.cloned().map(Self::Data))
    }

    pub(super) fn group<'a>(&'a self, state: &'a State, instance: &Instance) -> Option<&'a str> {
        match self {
            Self::Task(task) => state.flows.grouping().task_group(instance, task),
            Self::Data(location) => state.flows.grouping().location_group(instance, location),
        }
    }

    /// Whether the worker cannot serve another group.
    pub(super) fn is_binding(&self) -> bool {
        match self {
            Self::Task(_) => true,
            Self::Data(location) => location.pinned,
        }
    }
}

/// The workers of one group.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// The workers that may be free for a task.
    pub(super) candidates: Vec<ShortId>,
    /// The workers that have a task or data of the group, whatever their labels are now. Sorted by id.
    occupants: Vec<(NodeId, Occupancy)>,
    is_changed: bool,
}

impl Members {
    pub(super) fn to_group<'a>(&'a self, instance: &'a Instance, value: &'a str) -> Group<'a> {
        let mut group = Group::new(instance, Some(value));
        for (_, occupancy) in &self.occupants {
            match occupancy {
                Occupancy::Task(task) => group.tasks.push(task),
                Occupancy::Data(location) => group.vacant.push(location),
            }
        }
        group.vacant.sort_by_key(|location| location.preference());
        group
    }

    /// The index at which a worker is, or belongs, among the occupants.
    fn occupant_index(&self, worker: NodeId) -> usize {
        self.occupants.partition_point(|(occupant, _)| *occupant < worker)
    }
}

impl GroupIndex {
    /// Records that a worker is free for a task of this group.
    pub(super) fn set_candidate(&mut self, worker: ShortId, new: usize) {
        self.mark_changed(new);
        let old = entry_mut(&mut self.candidate_groups, worker).replace(new);
        if old != Some(new) {
            self.groups[new].candidates.push(worker);
            if let Some(old) = old {
                self.groups[old].candidates.retain(|candidate| *candidate != worker);
            }
        }
    }

    /// Records the group of which a worker has a task or data, if any.
    pub(super) fn set_occupant(&mut self, worker: NodeId, occupied: Option<(usize, Occupancy)>) {
        if let Some(old) = self.occupant_groups.remove(&worker) {
            let index = self.groups[old].occupant_index(worker);
            self.groups[old].occupants.remove(index);
            self.mark_changed(old);
        }
        if let Some((new, occupancy)) = occupied {
            self.mark_changed(new);
            let index = self.groups[new].occupant_index(worker);
            self.groups[new].occupants.insert(index, (worker, occupancy));
            self.occupant_groups.insert(worker, new);
        }
    }

    /// Takes the next group to examine, with its number.
    pub(super) fn pop_changed(&mut self) -> Option<(usize, &Members)> {
        let number = self.changed.pop()?;
        self.groups[number].is_changed = false;
        Some((number, &self.groups[number]))
    }

    fn mark_changed(&mut self, number: usize) {
        if self.groups.len() <= number {
            self.groups.resize_with(number + 1, Members::default);
        }
        if !std::mem::replace(&mut self.groups[number].is_changed, true) {
            self.changed.push(number);
        }
    }
}
