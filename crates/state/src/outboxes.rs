//! What the cluster knows of each worker's outbox: its reported backlog, and the topics that it may still deliver to.

use crate::nodes::Nodes;
use imbl::OrdMap;
use longshore_wire::NodeId;
use longshore_wire::outbox::{OutboxBacklog, OutboxBatch, RecordId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of remembered grants for one worker. The oldest is evicted first.
const MAX_GRANTS: usize = 1024;
/// Removed workers keep their grants, because they can be admitted again. Beyond this many, the older half is evicted.
const MAX_REMOVED_WORKERS: usize = 10_000;

/// A Raft command that a control node proposes for a worker's outbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutboxCommand {
    /// Appends a batch to its topic, without the records that the topic already has.
    Deliver { node: NodeId, batch: OutboxBatch },
    /// Replaces the worker's reported backlogs.
    Report { node: NodeId, backlogs: Vec<OutboxBacklog> },
}

/// The outboxes of all workers. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Outboxes {
    pub(crate) by_node: OrdMap<NodeId, Arc<WorkerOutbox>>,
}

/// Stored in snapshots.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct WorkerOutbox {
    backlogs: Vec<OutboxBacklog>,
    /// Below feature level 10: each topic that any flow of an earlier task's app has declared, with the app, oldest first.
    grants: Vec<(String, String)>,
    /// The instance, app and topic of each right to append that an earlier task on this worker had, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    instance_grants: Vec<(String, String, String)>,
    /// The log index at which the worker was last removed, or 0.
    removed: u64,
}

impl Outboxes {
    /// A worker's backlogs as last reported. It may have stored more records since it was last connected.
    pub fn on(&self, node: NodeId) -> &[OutboxBacklog] {
        self.by_node.get(&node).map_or(&[], |outbox| &outbox.backlogs)
    }

    /// Iterates over the reported backlogs of all workers.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &OutboxBacklog)> {
        self.by_node.iter().flat_map(|(node, outbox)| outbox.backlogs.iter().map(|backlog| (*node, backlog)))
    }

    pub(crate) fn set_backlogs(&mut self, node: NodeId, backlogs: Vec<OutboxBacklog>) {
        Arc::make_mut(self.by_node.entry(node).or_default()).backlogs = backlogs;
    }

    /// Stops expecting the oldest record of each of a worker's backlogs for which `has_arrived` holds.
    pub(crate) fn mark_arrived(&mut self, node: NodeId, has_arrived: impl Fn(&str, RecordId) -> bool) {
        let is_due = |backlog: &OutboxBacklog| backlog.oldest.is_some_and(|id| has_arrived(&backlog.topic, id));
        if self.on(node).iter().any(is_due) {
            let mut backlogs = self.on(node).to_vec();
            for backlog in backlogs.iter_mut().filter(|backlog| is_due(backlog)) {
                backlog.oldest = None;
            }
            self.set_backlogs(node, backlogs);
        }
    }

    /// Called at a restore: the records that a snapshot expects may have been delivered since.
    pub(crate) fn forget_expected_records(&mut self) {
        for node in self.by_node.clone().keys() {
            self.mark_arrived(*node, |_, _| true);
        }
    }

    /// Clears the report of a worker that is no longer in `nodes`.
    pub(crate) fn mark_removed(&mut self, node: NodeId, nodes: &Nodes) {
        let Some(outbox) = self.by_node.get_mut(&node).map(Arc::make_mut) else { return };
        outbox.backlogs.clear();
        outbox.removed = nodes.applied;
        if self.by_node.len() > nodes.by_id.len() + MAX_REMOVED_WORKERS {
            let removed = self.by_node.iter().filter(|(id, _)| nodes.node(**id).is_none());
            let mut removed = Vec::from_iter(removed.map(|(id, outbox)| (outbox.removed, *id)));
            removed.sort();
            for (_, id) in &removed[..removed.len() / 2] {
                self.by_node.remove(id);
            }
        }
    }

    /// Iterates over a worker's remembered grants, as instance (if recorded), app and topic.
    pub(crate) fn grants(&self, node: NodeId) -> impl Iterator<Item = (Option<&str>, &str, &str)> {
        self.by_node.get(&node).into_iter().flat_map(|outbox| {
            let old = outbox.grants.iter().map(|(app, topic)| (None, app.as_str(), topic.as_str()));
            old.chain(outbox.instance_grants.iter().map(|(name, app, topic)| (Some(&**name), &**app, &**topic)))
        })
    }

    pub(crate) fn grant(&mut self, node: NodeId, instance: Option<&str>, app: &str, topic: &str) {
        let outbox = Arc::make_mut(self.by_node.entry(node).or_default());
        match instance {
            Some(name) => remember(&mut outbox.instance_grants, (name.to_owned(), app.to_owned(), topic.to_owned())),
            None => remember(&mut outbox.grants, (app.to_owned(), topic.to_owned())),
        }
    }
}

fn remember<T: PartialEq>(grants: &mut Vec<T>, grant: T) {
    grants.retain(|earlier| *earlier != grant);
    grants.push(grant);
    if grants.len() > MAX_GRANTS {
        grants.remove(0);
    }
}
