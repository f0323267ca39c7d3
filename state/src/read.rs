//! What can be read from the state. Nothing here changes anything.

use crate::credentials::Credential;
use crate::kv::{KvGap, KvRecord, Lease};
use crate::machine::State;
use crate::record::{App, Cluster, Instance, Node};
use crate::ring::Ring;
use crate::tasks::Task;
use imbl::ordmap::DiffItem;
use longshore_wire::kv::KvEntry;
use longshore_wire::{Digest, Epoch, NodeId, ShortId, Slot, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl State {
    /// Index of the last log entry applied; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The cluster; `None` before it is founded.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_deref()
    }

    /// A credential, revoked ones included.
    pub fn credential(&self, name: &str) -> Option<&Credential> {
        self.credentials.get(name).map(Arc::as_ref)
    }

    /// All credentials, by name, revoked ones included.
    pub fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.credentials.values().map(Arc::as_ref)
    }

    /// Whether the credentials cannot differ from those of `other`, an earlier or later clone. Compares pointers.
    pub fn same_credentials(&self, other: &Self) -> bool {
        self.credentials.ptr_eq(&other.credentials)
    }

    /// All nodes, by id.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().map(Arc::as_ref)
    }

    /// All control nodes, by id.
    pub fn controls(&self) -> impl Iterator<Item = &Node> {
        self.controls.iter().filter_map(|id| self.node(*id))
    }

    /// All workers, by id.
    pub fn workers(&self) -> impl Iterator<Item = &Node> {
        self.nodes().filter(|node| node.is_worker())
    }

    /// A node.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id).map(Arc::as_ref)
    }

    /// A node's name for people; its id when the state does not know it.
    pub fn node_name(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    /// The nodes with this very name.
    pub(crate) fn named(&self, name: &str) -> impl Iterator<Item = &Node> {
        let name = name.to_owned();
        let from = self.names.range((name.clone(), NodeId::default())..);
        from.take_while(move |(known, _)| *known == name).filter_map(move |(_, id)| self.node(*id))
    }

    /// The ring.
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// The control node that owns a worker, and its epoch; `None` without an owner.
    pub fn owner_of(&self, worker: NodeId) -> Option<(NodeId, Epoch)> {
        self.ring.owner(worker.slot())
    }

    /// All apps, by name.
    pub fn apps(&self) -> impl Iterator<Item = &App> {
        self.apps.values().map(Arc::as_ref)
    }

    /// An app.
    pub fn app(&self, name: &str) -> Option<&App> {
        self.apps.get(name).map(Arc::as_ref)
    }

    /// Every archive that some version of some app needs, with its size in bytes.
    pub fn blobs(&self) -> BTreeMap<Digest, u64> {
        self.apps().flat_map(|app| app.versions.values()).map(|version| (version.digest, version.size)).collect()
    }

    /// All instances, by name.
    pub fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.values().map(Arc::as_ref)
    }

    /// An instance.
    pub fn instance(&self, name: &str) -> Option<&Instance> {
        self.instances.get(name).map(Arc::as_ref)
    }

    /// All tasks, by instance, including those that must end ([`Task::assigned`] is false).
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.tasks.values().map(Arc::as_ref)
    }

    /// All tasks of an instance, including those that must end.
    pub fn tasks_of_instance(&self, instance: &str) -> impl Iterator<Item = &Task> {
        let instance: Arc<str> = instance.into();
        let first = (Arc::clone(&instance), NodeId::default());
        self.tasks.range(first..).take_while(move |(key, _)| key.0 == instance).map(|(_, task)| task.as_ref())
    }

    /// The tasks that a worker must run. All others there must end.
    pub fn tasks_of(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks_on(worker).filter(|task| task.is_wanted())
    }

    /// All tasks of a worker, including those that must end.
    pub fn tasks_on(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        let first: (NodeId, Arc<str>) = (worker, "".into());
        self.tasks_by_node
            .range(first..)
            .take_while(move |(node, _)| *node == worker)
            .filter_map(|(node, instance)| self.tasks.get(&(Arc::clone(instance), *node)).map(Arc::as_ref))
    }

    /// A task.
    pub fn task(&self, id: &TaskId) -> Option<&Task> {
        let (instance, short_id) = id.as_str().rsplit_once('-')?;
        let node = self.short_ids.get(&ShortId(short_id.parse().ok()?))?;
        self.tasks.get(&(instance.into(), *node)).map(Arc::as_ref).filter(|task| task.id == *id)
    }

    /// Whether only the key-value store can differ from `other`, an earlier or later clone. Compares pointers, so it is cheap
    /// enough for every change. A change that was undone counts as a difference.
    pub fn same_but_for_kv(&self, other: &Self) -> bool {
        let cluster = match (&self.cluster, &other.cluster) {
            (Some(mine), Some(theirs)) => Arc::ptr_eq(mine, theirs),
            (None, None) => true,
            _ => false,
        };
        cluster
            && self.credentials.ptr_eq(&other.credentials)
            && self.tokens.ptr_eq(&other.tokens)
            && self.nodes.ptr_eq(&other.nodes)
            && self.ring.is_same(&other.ring)
            && self.apps.ptr_eq(&other.apps)
            && self.instances.ptr_eq(&other.instances)
            && self.tasks.ptr_eq(&other.tasks)
            && self.locations.all.ptr_eq(&other.locations.all)
    }

    /// The workers whose record, tasks or owner may differ from `other`, an earlier clone; `None` = perhaps all of them. Shared
    /// parts are skipped, so the cost depends on the number of differences.
    pub fn touched(&self, other: &Self) -> Option<BTreeSet<NodeId>> {
        if !self.apps.ptr_eq(&other.apps) || !self.instances.ptr_eq(&other.instances) {
            return None;
        }
        let mut touched: BTreeSet<NodeId> = self.nodes.diff(&other.nodes).map(|item| *key(&item)).collect();
        touched.extend(self.tasks.diff(&other.tasks).map(|item| key(&item).1));
        let moved: BTreeSet<Slot> = self.ring.moved(&other.ring).collect();
        if !moved.is_empty() {
            touched.extend(self.workers().map(|worker| worker.id).filter(|id| moved.contains(&id.slot())));
        }
        Some(touched)
    }

    /// Revision of the last write to the key-value store; 0 before the first.
    pub fn kv_revision(&self) -> u64 {
        self.kv.revision()
    }

    /// A key, as this node knows it.
    pub fn kv_get(&self, key: &str) -> Option<KvEntry> {
        self.kv.get(key)
    }

    /// Keys that start with `prefix` and come after `after`, in byte order, and whether more follow.
    ///
    /// At most `limit` entries, [`longshore_wire::kv::MAX_LIST`] in any case, and no more than fit in one message.
    pub fn kv_list(&self, prefix: &str, after: Option<&str>, limit: u32) -> (Vec<KvEntry>, bool) {
        self.kv.list(prefix, after, limit)
    }
}

impl State {
    /// The changes of the key-value store after a revision, oldest first, without gaps.
    ///
    /// # Errors
    /// When some of them are not kept any more, or are older than the snapshot from which this node started.
    pub fn kv_changes(&self, after: u64) -> Result<impl Iterator<Item = &KvRecord>, KvGap> {
        self.kv.changes(after)
    }

    /// The last revision whose change is not kept any more.
    pub fn kv_compacted(&self) -> u64 {
        self.kv.compacted()
    }

    /// Bytes of keys and values in the key-value store, and its quota.
    pub fn kv_usage(&self) -> (u64, u64) {
        self.kv.usage()
    }

    /// All leases, each with the number of its keys.
    pub fn leases(&self) -> impl Iterator<Item = (Lease, usize)> {
        self.kv.leases()
    }

    /// A lease with its keys.
    pub fn lease(&self, id: u64) -> Option<(Lease, impl Iterator<Item = &str>)> {
        self.kv.lease(id)
    }
}

pub(crate) fn key<'a, K, V>(item: &DiffItem<'a, 'a, K, V>) -> &'a K {
    match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { old: (key, _), .. } => key,
    }
}
