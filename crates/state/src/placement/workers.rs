//! Fast lookups of workers, and of their tasks and data. A full plan makes them for most pairs of instance and worker,
//! in the order of the workers' ids, so a lookup is usually one step of a scan.

use crate::flows::data::Location;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::diff_key;
use crate::nodes::record::Node;
use imbl::ordmap::DiffItem;
use longshore_wire::{NodeId, ShortId};
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A lookup in the state's ordered maps costs about as much as this many steps of a scan.
const STEPS_PER_LOOKUP: usize = 32;
/// The same for a binary search of [`Workers`].
const STEPS_PER_SEARCH: usize = 16;

/// A node, with copies of the fields that are read for every instance. All workers' copies fit in the CPU's cache.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) id: NodeId,
    pub(super) short_id: ShortId,
    pub(super) accepts_tasks: bool,
    /// See [`Node::supported_level`].
    pub(super) level: u32,
    pub(super) node: Arc<Node>,
}

impl Worker {
    fn new(node: &Arc<Node>) -> Self {
        Self {
            id: node.id,
            short_id: node.short_id,
            accepts_tasks: node.accepts_tasks(),
            level: node.supported_level(),
            node: Arc::clone(node),
        }
    }
}

/// The nodes of the state.
#[derive(Debug, Default)]
pub(super) struct Workers {
    /// Sorted by id.
    sorted: Vec<Worker>,
    /// The index after that of the last worker found.
    next: Cell<usize>,
}

impl Workers {
    pub(super) fn update(&mut self, change: &DiffItem<NodeId, Arc<Node>>) {
        let index = self.search(*diff_key(change));
        match *change {
            DiffItem::Add(_, node) => self.sorted.insert(index, Worker::new(node)),
            DiffItem::Update { new: (_, node), .. } => self.sorted[index] = Worker::new(node),
            DiffItem::Remove(..) => drop(self.sorted.remove(index)),
        }
    }

    /// Fastest for an id shortly after the last one.
    pub(super) fn get(&self, id: NodeId) -> Option<&Worker> {
        let mut index = self.next.get();
        let end = self.sorted.len().min(index + STEPS_PER_SEARCH);
        while index < end && self.sorted[index].id != id {
            index += 1;
        }
        if index >= end {
            index = self.search(id);
        }
        self.next.set(index + 1);
        self.sorted.get(index).filter(|worker| worker.id == id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Worker> {
        self.sorted.iter()
    }

    /// The index at which this id is, or belongs.
    fn search(&self, id: NodeId) -> usize {
        self.sorted.partition_point(|worker| worker.id < id)
    }
}

/// The workers that have a task of the instance, sorted.
pub(super) fn with_tasks(state: &State, instance: &Instance) -> Vec<NodeId> {
    scan_tasks(state, instance).map(|(worker, _)| worker).collect()
}

/// The instance's task on each of these workers, which must be sorted.
pub(super) fn tasks_at<'a>(state: &'a State, instance: &Instance, workers: &[NodeId]) -> Vec<Option<&'a Arc<Task>>> {
    if are_few(state, workers) {
        return workers
            .iter()
            .map(|worker| state.flows.tasks.by_instance.get(&(instance.name.as_str().into(), *worker)))
            .collect();
    }
    join(workers, scan_tasks(state, instance))
}

/// The instance's data location on each of these workers, which must be sorted.
pub(super) fn locations_at<'a>(
    state: &'a State,
    instance: &Instance,
    workers: &[NodeId],
) -> Vec<Option<&'a Arc<Location>>> {
    let locations = &state.flows.locations.all;
    let key = |worker| (instance.name.clone(), instance.app.clone(), worker);
    if are_few(state, workers) {
        return workers.iter().map(|worker| locations.get(&key(*worker))).collect();
    }
    join(workers, locations.range(all_keys(key)).map(|(key, location)| (key.2, location)))
}

/// Whether a lookup for each of these workers is cheaper than a scan.
fn are_few(state: &State, workers: &[NodeId]) -> bool {
    workers.len() * STEPS_PER_LOOKUP < state.nodes().by_id.len()
}

/// Reads neither the tasks nor the names in their keys, each of which would be a cache miss.
fn scan_tasks<'a>(state: &'a State, instance: &Instance) -> impl Iterator<Item = (NodeId, &'a Arc<Task>)> {
    let keys = all_keys(|worker| (Arc::from(instance.name.as_str()), worker));
    state.flows.tasks.by_instance.range(keys).map(|(key, task)| (key.1, task))
}

/// The range of the keys that differ only in their worker.
fn all_keys<K>(key: impl Fn(NodeId) -> K) -> RangeInclusive<K> {
    key(NodeId::from_u128(0))..=key(NodeId::from_u128(u128::MAX))
}

/// The entry of each worker. Both lists must be sorted by worker.
fn join<'a, T>(workers: &[NodeId], entries: impl Iterator<Item = (NodeId, &'a T)>) -> Vec<Option<&'a T>> {
    let mut found = vec![None; workers.len()];
    let mut index = 0;
    for (worker, entry) in entries {
        while index < workers.len() && workers[index] < worker {
            index += 1;
        }
        if workers.get(index) == Some(&worker) {
            found[index] = Some(entry);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_are_found_in_any_order() {
        let node = |number: u64| Arc::new(Node::new(number.into(), String::new()));
        let mut workers = Workers::default();
        for number in (0..100).map(|number| number * 37 % 100) {
            workers.update(&DiffItem::Add(&number.into(), &node(number)));
        }
        for number in (0..100).step_by(3) {
            workers.update(&DiffItem::Remove(&number.into(), &node(number)));
        }
        for step in [1, 7, 37, 100] {
            for number in (0..101).map(|number| number * step % 101) {
                let expected = (number < 100 && number % 3 != 0).then_some(NodeId::from(number));
                assert_eq!(workers.get(number.into()).map(|worker| worker.node.id), expected);
            }
        }
    }

    #[test]
    fn join_skips_what_only_one_list_has() {
        let workers = [2, 3, 5, 8].map(NodeId::from);
        let entries = [(1, &'a'), (3, &'b'), (4, &'c'), (8, &'d'), (9, &'e')];
        let entries = entries.into_iter().map(|(worker, entry)| (NodeId::from(worker), entry));
        assert_eq!(join(&workers, entries), [None, Some(&'b'), None, Some(&'d')]);
    }
}
