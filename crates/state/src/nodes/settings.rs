//! Operator-controlled node settings: desired state and labels.

use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::outcome::{Outcome, Reply};
use longshore_wire::task::DesiredNodeState;
use longshore_wire::{Code, Failure, Labels, NodeId};
use std::sync::Arc;

/// Maximum number of nodes in one command. This keeps log entries small even with ten thousand workers.
pub const MAX_NODES_PER_COMMAND: usize = 1_000;
/// The longest grace period for the tasks of a drained worker: 30 days.
const MAX_GRACE_MS: u64 = 30 * 24 * 3600 * 1000;

impl Nodes {
    /// Sets the desired state of workers. Ignores removed nodes and nodes that are not workers.
    pub(crate) fn set_desired_state(
        &mut self,
        nodes: &[NodeId],
        desired: DesiredNodeState,
        grace_ms: Option<u64>,
    ) -> Outcome {
        if grace_ms.is_some_and(|grace| grace > MAX_GRACE_MS) {
            return Err(Failure::new(Code::Invalid, "the grace period for stopping tasks must be at most 30 days"));
        }
        let differs = |node: &Node| node.is_worker() && (node.desired_state, node.grace_ms) != (desired, grace_ms);
        for id in nodes {
            if self.lost_history().is_some_and(|lost| lost.drained.contains(id))
                && let Some(lost) = self.lost_history_mut()
            {
                lost.drained.remove(id);
            }
            if self.node(*id).is_some_and(differs)
                && let Some(node) = self.by_id.get_mut(id)
            {
                let node = Arc::make_mut(node);
                node.desired_state = desired;
                node.grace_ms = grace_ms;
            }
        }
        Ok(Reply::Done)
    }

    /// Changes the operator-assigned labels of nodes. Ignores removed nodes.
    pub(crate) fn set_labels(&mut self, nodes: &[NodeId], set: &Labels, removed: &[String]) -> Outcome {
        for (id, labels) in self.labels_after_change(nodes, set, removed)? {
            if let Some(node) = self.by_id.get_mut(&id) {
                Arc::make_mut(node).set_labels = Arc::new(labels);
            }
        }
        Ok(Reply::Done)
    }

    /// The operator-assigned labels that these nodes would have after a change.
    ///
    /// # Errors
    /// If the change is invalid for any of the nodes. Either all nodes get the labels, or none.
    pub fn labels_after_change(
        &self,
        nodes: &[NodeId],
        set: &Labels,
        removed: &[String],
    ) -> Result<Vec<(NodeId, Labels)>, Failure> {
        check_set_labels(set)?;
        let existing = nodes.iter().filter_map(|id| self.node(*id));
        let changed = existing.map(|node| {
            let changed = node.set_labels.with_changes(set, removed);
            let too_long = |error| Failure::new(Code::TooLarge, format!("node '{}': {error}", node.name));
            changed.map(|labels| (node.id, labels)).map_err(too_long)
        });
        changed.collect()
    }

    /// The workers on other machines that have this node's name, and that operators could confuse with it.
    pub fn workers_with_same_name<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a Node> {
        let is_own = |other: &Node| other.id == node.id || self.other_role(node).is_some_and(|own| own.id == other.id);
        let named = self.shared_names.contains(&node.name).then(|| self.nodes_named(&node.name));
        named.into_iter().flatten().filter(move |other| !is_own(other) && other.is_worker())
    }
}

/// Rejects labels with keys (`item;key`), which only a node's own configuration may set.
pub(crate) fn check_set_labels(set: &Labels) -> Result<(), Failure> {
    if set.to_string().contains(';') {
        let message = "an assigned label must be NAME or NAME=VALUE, without `;`: rack=7, gpu";
        return Err(Failure::new(Code::Invalid, message));
    }
    Ok(())
}
