//! The cluster record, its nodes and the ring. The lowest layer of the state.

pub(crate) mod cluster;
pub(crate) mod level;
pub(crate) mod lookup;
pub(crate) mod record;
pub(crate) mod registry;
mod restore;
pub mod ring;
pub(crate) mod roster;
pub mod selector;
pub(crate) mod settings;

use crate::event::{NodeList, NodeRef};
use crate::nodes::cluster::Cluster;
use crate::nodes::record::Node;
use crate::nodes::ring::Ring;
use crate::outcome::ApplyContext;
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::{Epoch, NodeId, ShortId};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// The lowest layer of the replicated state: nodes, the control nodes that own the workers, and the counters that the
/// higher layers share.
#[derive(Clone, Default)]
pub struct Nodes {
    /// The index of the last applied log entry; 0 before the first.
    pub(crate) applied: u64,
    /// The last revision issued by [`Nodes::next_revision`].
    pub(crate) last_revision: u64,
    /// The cluster record; `None` before the cluster is bootstrapped.
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) by_id: OrdMap<NodeId, Arc<Node>>,
    /// An index of the nodes by short id.
    pub(crate) short_ids: OrdMap<ShortId, NodeId>,
    /// An index of the few control nodes, which many loops read on every change.
    pub(crate) controls: OrdSet<NodeId>,
    /// An index by name. Names are not unique.
    pub(crate) names: OrdSet<(String, NodeId)>,
    /// The few names that several nodes have. Every heartbeat asks for them.
    pub(crate) shared_names: OrdSet<String>,
    /// The short ids of removed nodes, each with the log index until which it is reserved.
    pub(crate) reserved_short_ids: OrdMap<ShortId, u64>,
    /// The assignment of worker slots to control nodes.
    pub(crate) ring: Ring,
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nodes").finish_non_exhaustive()
    }
}

impl Nodes {
    /// The index of the last applied log entry; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The cluster record; `None` before the cluster is bootstrapped.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_deref()
    }

    /// Whether every worker is kept from choosing its name and labels.
    pub fn is_strict(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.strict)
    }

    /// Iterates over all nodes in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Node> {
        self.by_id.values().map(Arc::as_ref)
    }

    /// Iterates over all control nodes in id order.
    pub fn controls(&self) -> impl Iterator<Item = &Node> {
        self.controls.iter().filter_map(|id| self.node(*id))
    }

    /// Iterates over all workers in id order.
    pub fn workers(&self) -> impl Iterator<Item = &Node> {
        self.iter().filter(|node| node.is_worker())
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.by_id.get(&id).map(Arc::as_ref)
    }

    /// A node's display name, or its id if the node is unknown.
    pub fn node_name(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    pub(crate) fn node_ref(&self, id: NodeId) -> NodeRef {
        NodeRef { id, name: self.node_name(id) }
    }

    pub(crate) fn node_list(&self, ids: &[NodeId]) -> NodeList {
        let names = ids.iter().map(|id| self.node_name(*id)).collect();
        NodeList { names, ids: (self.level() >= SAFE_CHANGES).then(|| ids.to_vec()) }
    }

    /// Iterates over the nodes with exactly this name.
    pub fn nodes_named(&self, name: &str) -> impl Iterator<Item = &Node> {
        let name = name.to_owned();
        let from = self.names.range((name.clone(), NodeId::default())..);
        from.take_while(move |(other, _)| *other == name).filter_map(move |(_, id)| self.node(*id))
    }

    /// The nodes that `before`, an earlier clone, has and this state lacks.
    pub(crate) fn removed_since(&self, before: &Self) -> BTreeSet<NodeId> {
        // Most changes of a node leave this index untouched, which makes the comparison free.
        let changed = before.short_ids.diff(&self.short_ids).filter_map(|item| before.short_ids.get(diff_key(&item)));
        changed.copied().filter(|id| self.node(*id).is_none()).collect()
    }

    /// The hash ring that assigns worker slots to control nodes.
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// The control node that owns a worker's slot, and its epoch; `None` if the slot has no owner.
    pub fn owner_of(&self, worker: NodeId) -> Option<(NodeId, Epoch)> {
        self.ring.owner(worker.slot())
    }

    /// Issues a revision that is higher than all earlier ones, and at least the log index. The index alone is not
    /// unique, because one log entry may hold several commands.
    pub(crate) fn next_revision(&mut self, ctx: ApplyContext) -> u64 {
        self.last_revision = ctx.index.max(self.last_revision + 1);
        self.last_revision
    }
}

/// The key of an entry that was added, removed or updated between two maps.
pub(crate) fn diff_key<'a, K, V>(item: &DiffItem<'a, 'a, K, V>) -> &'a K {
    match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { old: (key, _), .. } => key,
    }
}

impl Nodes {
    /// A revision that is at least that of every past app removal, and below that of every future one.
    pub fn newest_revision(&self) -> u64 {
        self.last_revision
    }
}
