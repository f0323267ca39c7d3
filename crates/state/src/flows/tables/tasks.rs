//! The tasks, by instance and by worker.

use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::restore::instance_of;
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use imbl::{OrdMap, OrdSet};
use longshore_wire::ShortId;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::TaskStatus;
use longshore_wire::{NodeId, TaskId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// An instance has at most one task on each worker.
#[derive(Debug, Clone, Default)]
pub struct Tasks {
    pub(crate) by_instance: OrdMap<(Arc<str>, NodeId), Arc<Task>>,
    /// An index of `by_instance`.
    by_node: OrdSet<(NodeId, Arc<str>)>,
}

impl Tasks {
    /// Looks up a task by its id, which ends with its worker's short id.
    pub(crate) fn get(&self, nodes: &Nodes, id: &TaskId) -> Option<&Task> {
        let (instance, short_id) = id.as_str().rsplit_once('-')?;
        let node = nodes.short_ids.get(&ShortId(short_id.parse().ok()?))?;
        self.at(instance, *node).filter(|task| task.id == *id)
    }

    /// The tasks of an instance that should run, with their workers. Excludes draining workers.
    pub(crate) fn placed<'a>(
        &'a self,
        nodes: &'a Nodes,
        instance: &Instance,
    ) -> impl Iterator<Item = (&'a Task, &'a Node)> {
        let tasks = self.of_instance(&instance.name).filter(|task| task.should_run());
        tasks.filter_map(|task| Some((task, nodes.node(task.node).filter(|node| !node.is_draining())?)))
    }

    pub(crate) fn remove(&mut self, instance: &str, node: NodeId) {
        self.by_instance.remove(&(instance.into(), node));
        self.by_node.remove(&(node, instance.into()));
    }

    /// Iterates over all tasks in instance order, including those that must stop ([`Task::assigned`] is false).
    pub fn iter(&self) -> impl Iterator<Item = &Task> {
        self.by_instance.values().map(Arc::as_ref)
    }

    /// Iterates over the tasks of an instance, including those that must stop.
    pub fn of_instance(&self, instance: &str) -> impl Iterator<Item = &Task> {
        let instance: Arc<str> = instance.into();
        let first = (Arc::clone(&instance), NodeId::default());
        self.by_instance.range(first..).take_while(move |(key, _)| key.0 == instance).map(|(_, task)| task.as_ref())
    }

    /// Iterates over all tasks on a worker, including those that must stop.
    pub fn on(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        let first: (NodeId, Arc<str>) = (worker, "".into());
        self.by_node
            .range(first..)
            .take_while(move |(node, _)| *node == worker)
            .filter_map(|(node, instance)| self.by_instance.get(&(Arc::clone(instance), *node)).map(Arc::as_ref))
    }

    /// Iterates over the tasks that a worker should run. The worker must stop all others.
    pub fn desired_on(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        self.on(worker).filter(|task| task.should_run())
    }

    /// Looks up an instance's task on a worker.
    pub fn at(&self, instance: &str, node: NodeId) -> Option<&Task> {
        self.by_instance.get(&(Arc::from(instance), node)).map(Arc::as_ref)
    }

    pub(crate) fn modify(&mut self, instance: &str, node: NodeId, change: impl FnOnce(&mut Task)) {
        if let Some(task) = self.by_instance.get_mut(&(Arc::from(instance), node)) {
            change(Arc::make_mut(task));
        }
    }

    /// Inserts or replaces a task, and updates all indexes.
    pub(crate) fn insert(&mut self, task: Task) {
        let instance: Arc<str> = task.instance.as_str().into();
        self.by_node.insert((task.node, Arc::clone(&instance)));
        self.by_instance.insert((instance, task.node), Arc::new(task));
    }

    /// Iterates over the instance's tasks, except those that are unassigned and must stop.
    pub(crate) fn assigned(&self, instance: &Instance) -> impl Iterator<Item = &Task> {
        self.of_instance(&instance.name).filter(|task| task.assigned)
    }

    /// The tasks for which a worker needs leases. Includes stopping tasks, because a drain may give them minutes to
    /// exit.
    pub fn leased_on(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        self.on(worker).filter(|task| task.has_lease() && (task.should_run() || task.status.is_some()))
    }

    /// The shortest lease length among a worker's tasks, or the default if none has a lease.
    pub fn shortest_lease(&self, worker: NodeId) -> LeaseLength {
        self.leased_on(worker).map(|task| task.lease).min().unwrap_or_default()
    }

    /// The tasks on a worker that must stop and are absent from its report, with their revisions. The worker's proxy
    /// must exclude those for which a deployment is still in flight.
    pub fn ended_on(&self, worker: NodeId, reported: &[TaskStatus]) -> Vec<(TaskId, u64)> {
        let ended = self.on(worker).filter(|task| task.must_stop());
        // After a restore, the task may still be running under an id with the worker's earlier short id.
        let ended = ended.filter(|task| reported.iter().all(|status| instance_of(&status.task) != task.instance));
        ended.map(|task| (task.id.clone(), task.revision)).collect()
    }

    /// Whether a worker has a task of this app's source.
    pub(crate) fn has_source_task(&self, app: &str, source: &str, worker: &Node) -> bool {
        self.at(source, worker.id).is_some_and(|task| task.assigned && task.app == app)
    }

    /// The partitions that are neither held by a task nor completed.
    pub(crate) fn free_partitions(&self, instance: &Instance) -> BTreeSet<u32> {
        let Distribution::Partitions(count) = instance.on else { return BTreeSet::new() };
        // A task of a stopped instance with the same name may hold the same work under a different partitioning.
        let is_older = |task: &Task| task.exclusive && task.revision < instance.revision && !task.state().is_final();
        if self.of_instance(&instance.name).any(is_older) {
            return BTreeSet::new();
        }
        let mut free = vec![true; count as usize];
        let held = self.of_instance(&instance.name).flat_map(Task::held_partitions);
        for number in held.chain(instance.completed_partitions.iter().copied()) {
            if let Some(is_free) = free.get_mut(number as usize) {
                *is_free = false;
            }
        }
        (0..count).zip(free).filter_map(|(number, is_free)| is_free.then_some(number)).collect()
    }

    /// How many of an instance's tasks, or partitions, no worker has reported as its own since a restore.
    pub(crate) fn unclaimed_count(&self, instance: &Instance) -> usize {
        if matches!(instance.on, Distribution::Partitions(_)) {
            return self.unclaimed_partitions(instance).len();
        }
        instance.on.task_count().unwrap_or(0).saturating_sub(instance.completed + self.confirmed(instance).count())
    }

    /// The partitions that are neither completed nor held by a task confirmed since the restore.
    pub(crate) fn unclaimed_partitions(&self, instance: &Instance) -> BTreeSet<u32> {
        let Distribution::Partitions(count) = instance.on else { return BTreeSet::new() };
        let held: BTreeSet<u32> = self.confirmed(instance).flat_map(Task::held_partitions).collect();
        (0..count).filter(|number| !held.contains(number) && !instance.completed_partitions.contains(number)).collect()
    }

    /// The workers that have not reported their task of this instance since a restore.
    pub(crate) fn unconfirmed_workers(&self, instance: &str) -> Vec<NodeId> {
        self.of_instance(instance).filter(|task| task.unconfirmed).map(|task| task.node).collect()
    }

    /// The instance's assigned tasks, except those that are still unconfirmed after a restore.
    fn confirmed(&self, instance: &Instance) -> impl Iterator<Item = &Task> {
        self.of_instance(&instance.name).filter(|task| task.assigned && !task.unconfirmed)
    }
}
