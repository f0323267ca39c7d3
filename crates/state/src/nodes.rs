//! The cluster record, its nodes and the ring. The lowest layer of the state.

pub(crate) mod cluster;
pub(crate) mod level;
pub(crate) mod lookup;
pub(crate) mod record;
pub(crate) mod registry;
pub mod ring;
pub(crate) mod roster;
pub mod selector;
pub(crate) mod settings;

use crate::nodes::cluster::Cluster;
use crate::nodes::record::Node;
use crate::nodes::ring::Ring;
use crate::outcome::At;
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use longshore_wire::{Epoch, NodeId, ShortId};
use std::fmt;
use std::sync::Arc;

/// Nodes, their owners, and the counters that the layers above share.
#[derive(Clone, Default)]
pub struct Nodes {
    pub(crate) applied: u64,
    pub(crate) stamp: u64,
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) nodes: OrdMap<NodeId, Arc<Node>>,
    pub(crate) short_ids: OrdMap<ShortId, NodeId>,
    /// The few control nodes among them, which many loops read at every change.
    pub(crate) controls: OrdSet<NodeId>,
    /// Names may repeat.
    pub(crate) names: OrdSet<(String, NodeId)>,
    pub(crate) reserved: OrdMap<ShortId, u64>,
    pub(crate) ring: Ring,
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nodes").finish_non_exhaustive()
    }
}

impl Nodes {
    /// Index of the last log entry applied; 0 before the first.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// The cluster; `None` before it is founded.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_deref()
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

    /// A number above all handed out before, and at least the log index: one log entry may hold several commands.
    pub(crate) fn next_stamp(&mut self, at: At) -> u64 {
        self.stamp = at.index.max(self.stamp + 1);
        self.stamp
    }
}

pub(crate) fn key<'a, K, V>(item: &DiffItem<'a, 'a, K, V>) -> &'a K {
    match item {
        DiffItem::Add(key, _) | DiffItem::Remove(key, _) | DiffItem::Update { old: (key, _), .. } => key,
    }
}
