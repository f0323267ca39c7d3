//! Resolves the node names and ids that operators type.
//!
//! A machine with both roles has two records with the same name: a control node and a worker. The name resolves to the
//! worker, unless the caller asks for the control node. An id always identifies one record.

use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::{Code, Failure, NodeId, Role, ShortId, TaskId};
use std::collections::BTreeSet;

/// Maximum number of candidates that the error for an ambiguous name lists.
const MAX_LISTED_CANDIDATES: usize = 5;

impl Nodes {
    /// Whether a node has other labels than in an earlier state.
    pub(crate) fn has_other_labels(&self, before: &Self, id: NodeId) -> bool {
        let nodes = before.node(id).zip(self.node(id));
        nodes.is_some_and(|(old, new)| (&old.labels, &old.set_labels) != (&new.labels, &new.set_labels))
    }

    /// Looks up a node by name, node id, short id, or node id prefix.
    ///
    /// # Errors
    /// [`Code::NotFound`] if no node matches, [`Code::Conflict`] with the candidates if several do.
    pub fn find_node(&self, text: &str) -> Result<&Node, Failure> {
        self.find_node_as(text, Role::Worker)
    }

    /// Returns the id of the task that a user names by that id, or as `INSTANCE@NODE`. The task need not exist.
    ///
    /// # Errors
    /// The same as [`Self::find_node`].
    pub fn resolve_task(&self, name: &str) -> Result<TaskId, Failure> {
        match name.split_once('@') {
            Some((instance, node)) => Ok(TaskId::new(instance, self.find_node(node)?.short_id)),
            None => Ok(TaskId(name.to_owned())),
        }
    }

    /// Like [`Self::find_node`], but prefers the node with `role` among nodes with the same name.
    ///
    /// # Errors
    /// The same as [`Self::find_node`].
    pub fn find_node_as(&self, text: &str, role: Role) -> Result<&Node, Failure> {
        let found = self.candidates(text);
        let with_role: Vec<&Node> = found.iter().copied().filter(|node| node.roles.contains(&role)).collect();
        match (found.as_slice(), with_role.as_slice()) {
            ([node], _) => Ok(node),
            (all, [node]) if all.iter().all(|other| other.name == node.name) => Ok(node),
            (all, _) => Err(lookup_error(text, all)),
        }
    }

    /// Looks up all records of a machine, with the control node first.
    ///
    /// # Errors
    /// The same as [`Self::find_node`].
    pub fn find_machine(&self, text: &str) -> Result<Vec<&Node>, Failure> {
        let mut found = self.candidates(text);
        found.sort_by_key(|node| node.is_worker());
        match found.as_slice() {
            [_] => Ok(found),
            [control, worker] if self.other_role(control).is_some_and(|other| other.id == worker.id) => Ok(found),
            all => Err(lookup_error(text, all)),
        }
    }

    /// The other record of a machine with both roles.
    pub fn other_role(&self, node: &Node) -> Option<&Node> {
        let mut others = self.nodes_named(&node.name).filter(|other| other.id != node.id);
        others.next().filter(|other| other.roles.is_disjoint(&node.roles) && others.next().is_none())
    }

    /// The nodes that `text` may refer to. A number is never treated as an id prefix, so that the short id `1` of a
    /// removed node does not resolve to another node.
    fn candidates(&self, text: &str) -> Vec<&Node> {
        let id = text.to_ascii_uppercase();
        let by_id = id.parse::<NodeId>().ok().filter(|parsed| parsed.to_string() == id);
        let short_id = text.parse().ok().map(ShortId).filter(|parsed| parsed.to_string() == text);
        let by_short_id = short_id.and_then(|short_id| self.short_ids.get(&short_id).copied());
        let by_name = self.nodes_named(text).map(|node| node.id);
        let exact: BTreeSet<NodeId> = by_name.chain(by_id).chain(by_short_id).collect();
        let mut found: Vec<&Node> = exact.into_iter().filter_map(|id| self.node(id)).collect();
        if found.is_empty() {
            // OpenSSH converts host names to lower case.
            found = self.iter().filter(|node| node.name.eq_ignore_ascii_case(text)).collect();
        }
        let is_number = !text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit());
        if found.is_empty() && !is_number {
            found = self.iter().filter(|node| node.id.to_string().starts_with(&id)).collect();
        }
        found
    }
}

/// The error for a node name or id that matches no node, or several.
fn lookup_error(text: &str, candidates: &[&Node]) -> Failure {
    if candidates.is_empty() {
        return Failure::new(Code::NotFound, format!("no node '{text}'; see `longshore node list`"));
    }
    let listed: Vec<String> = candidates
        .iter()
        .take(MAX_LISTED_CANDIDATES)
        .map(|node| format!("{} (short id {}, {})", node.name, node.short_id, node.id))
        .collect();
    let more = match candidates.len().saturating_sub(MAX_LISTED_CANDIDATES) {
        0 => String::new(),
        rest => format!(" and {rest} more"),
    };
    Failure::new(Code::Conflict, format!("'{text}' matches several nodes: {}{more}", listed.join(", ")))
}
