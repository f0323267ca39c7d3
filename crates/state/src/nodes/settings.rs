//! What operators want of nodes: their state and their labels.

use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::outcome::{Outcome, Reply};
use longshore_wire::task::WantedState;
use longshore_wire::{Code, Failure, Labels, NodeId};
use std::sync::Arc;

/// Most nodes in one command: keeps log entries small, with ten thousand workers too.
pub const MAX_NODES: usize = 1_000;
/// Longest time for the tasks of a drained worker to end: 30 days.
const MAX_GRACE_MS: u64 = 30 * 24 * 3600 * 1000;

impl Nodes {
    /// Nodes that are no workers, or are gone, are passed over.
    pub(crate) fn set_wanted(&mut self, nodes: &[NodeId], wanted: WantedState, grace_ms: Option<u64>) -> Outcome {
        if grace_ms.is_some_and(|grace| grace > MAX_GRACE_MS) {
            return Err(Failure::new(Code::Invalid, "tasks may take at most 30 days to end"));
        }
        let differs = |node: &Node| node.is_worker() && (node.wanted, node.grace_ms) != (wanted, grace_ms);
        for id in nodes {
            if self.node(*id).is_some_and(differs)
                && let Some(node) = self.nodes.get_mut(id)
            {
                let node = Arc::make_mut(node);
                (node.wanted, node.grace_ms) = (wanted, grace_ms);
            }
        }
        Ok(Reply::Done)
    }

    /// Nodes that are gone are passed over.
    pub(crate) fn set_labels(&mut self, nodes: &[NodeId], set: &Labels, removed: &[String]) -> Outcome {
        for (id, labels) in self.relabelled(nodes, set, removed)? {
            if let Some(node) = self.nodes.get_mut(&id) {
                Arc::make_mut(node).set_labels = Arc::new(labels);
            }
        }
        Ok(Reply::Done)
    }

    /// The labels that these nodes would have after a change.
    ///
    /// # Errors
    /// When any of them cannot take it: either all nodes get the labels, or none.
    pub fn relabelled(
        &self,
        nodes: &[NodeId],
        set: &Labels,
        removed: &[String],
    ) -> Result<Vec<(NodeId, Labels)>, Failure> {
        check_set_labels(set)?;
        let known = nodes.iter().filter_map(|id| self.node(*id));
        let changed = known.map(|node| {
            let changed = node.set_labels.with(set, removed);
            let too_long = |error| Failure::new(Code::TooLarge, format!("node '{}': {error}", node.name));
            changed.map(|labels| (node.id, labels)).map_err(too_long)
        });
        changed.collect()
    }

    /// Workers on other machines with the name of this node. Names are for people, who cannot tell such workers apart.
    pub fn same_name(&self, node: &Node) -> impl Iterator<Item = &Node> {
        let own = [Some(node.id), self.other_role(node).map(|other| other.id)];
        self.named(&node.name).filter(move |other| !own.contains(&Some(other.id)) && other.is_worker())
    }
}

/// Refuses labels that only a node's own configuration may have.
pub(crate) fn check_set_labels(set: &Labels) -> Result<(), Failure> {
    if set.to_string().contains(';') {
        let why = "a label that is set here has a name and perhaps a value, without `;`: rack=7, gpu";
        return Err(Failure::new(Code::Invalid, why));
    }
    Ok(())
}
