//! Apps, instances, tasks, rollouts and data locations.

pub(crate) mod apps;
pub(crate) mod assign;
pub(crate) mod data;
pub(crate) mod data_from;
pub(crate) mod delivery;
pub(crate) mod deployments;
pub(crate) mod exclusive;
mod failed_jobs;
pub(crate) mod groups;
pub(crate) mod hand_run;
pub(crate) mod instances;
pub(crate) mod legacy;
mod min_ready;
pub(crate) mod numbered_specs;
pub(crate) mod options;
pub(crate) mod overdue;
pub(crate) mod record;
pub(crate) mod reports;
pub(crate) mod reservations;
pub(crate) mod restore;
pub(crate) mod rights;
pub(crate) mod rollout;
mod schedules;
pub(crate) mod secrets;
pub(crate) mod sites;
mod stability;
pub(crate) mod stops;
pub(crate) mod tasks;
mod topics;
mod verdict;
pub(crate) mod view;

use crate::auth::Auth;
use crate::flows::data::Locations;
use crate::flows::record::{App, Instance};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::cluster::Cluster;
use crate::outcome::ApplyContext;
use crate::secrets::Secrets;
use imbl::{OrdMap, OrdSet};
use longshore_wire::{Digest, NodeId, ShortId, TaskId};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The layer of the replicated state that adds apps, instances and tasks to [`Auth`].
#[derive(Clone, Default)]
pub struct Flows {
    pub(crate) auth: Auth,
    pub(crate) apps: OrdMap<String, Arc<App>>,
    pub(crate) instances: OrdMap<String, Arc<Instance>>,
    /// All tasks, keyed by instance name and worker.
    pub(crate) tasks: OrdMap<(Arc<str>, NodeId), Arc<Task>>,
    /// An index of `tasks` by worker, then instance name.
    pub(crate) tasks_by_node: OrdSet<(NodeId, Arc<str>)>,
    /// The workers on which instances have left data.
    pub(crate) locations: Locations,
    pub(crate) secrets: Secrets,
}

impl fmt::Debug for Flows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flows").finish_non_exhaustive()
    }
}

impl Flows {
    pub const fn auth(&self) -> &Auth {
        &self.auth
    }

    pub const fn nodes(&self) -> &Nodes {
        &self.auth.nodes
    }

    pub(crate) const fn nodes_mut(&mut self) -> &mut Nodes {
        &mut self.auth.nodes
    }

    /// The cluster's current feature level.
    pub fn level(&self) -> u32 {
        self.nodes().level()
    }

    /// The cluster record; `None` before the cluster is bootstrapped.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.nodes().cluster()
    }

    pub(crate) fn next_revision(&mut self, ctx: ApplyContext) -> u64 {
        self.nodes_mut().next_revision(ctx)
    }

    /// Iterates over all apps in name order.
    pub fn apps(&self) -> impl Iterator<Item = &App> {
        self.apps.values().map(Arc::as_ref)
    }

    pub fn app(&self, name: &str) -> Option<&App> {
        self.apps.get(name).map(Arc::as_ref)
    }

    /// The digest and size in bytes of every archive that an app version refers to.
    pub fn blobs(&self) -> BTreeMap<Digest, u64> {
        self.apps().flat_map(|app| app.versions.values()).map(|version| (version.digest, version.size)).collect()
    }

    /// Iterates over all instances in name order.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values().map(Arc::as_ref)
    }

    pub fn instance(&self, name: &str) -> Option<&Instance> {
        self.instances.get(name).map(Arc::as_ref)
    }

    /// Iterates over all tasks in instance order, including those that must stop ([`Task::assigned`] is false).
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks.values().map(Arc::as_ref)
    }

    /// Iterates over the tasks of an instance, including those that must stop.
    pub fn tasks_of_instance(&self, instance: &str) -> impl Iterator<Item = &Task> {
        let instance: Arc<str> = instance.into();
        let first = (Arc::clone(&instance), NodeId::default());
        self.tasks.range(first..).take_while(move |(key, _)| key.0 == instance).map(|(_, task)| task.as_ref())
    }

    /// Iterates over the tasks that a worker should run. The worker must stop all others.
    pub fn desired_tasks_on(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks_on(worker).filter(|task| task.should_run())
    }

    /// Iterates over all tasks on a worker, including those that must stop.
    pub fn tasks_on(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        let first: (NodeId, Arc<str>) = (worker, "".into());
        self.tasks_by_node
            .range(first..)
            .take_while(move |(node, _)| *node == worker)
            .filter_map(|(node, instance)| self.tasks.get(&(Arc::clone(instance), *node)).map(Arc::as_ref))
    }

    pub fn task(&self, id: &TaskId) -> Option<&Task> {
        let (instance, short_id) = id.as_str().rsplit_once('-')?;
        let node = self.nodes().short_ids.get(&ShortId(short_id.parse().ok()?))?;
        self.tasks.get(&(instance.into(), *node)).map(Arc::as_ref).filter(|task| task.id == *id)
    }
}
