//! Finds the node that an operator names.
//!
//! A machine with both roles has two records, a control node and a worker, which share its name. The name means the worker,
//! unless the caller needs the control node. An id always means one record.

use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::{Code, Failure, NodeId, Role, ShortId};
use std::collections::BTreeSet;

/// How many candidates an ambiguity names.
const SHOWN_CANDIDATES: usize = 5;

impl Nodes {
    /// The node that an operator means: its name, its node id, its short id, or a prefix of its node id.
    ///
    /// # Errors
    /// [`Code::NotFound`] when there is none, [`Code::Conflict`] with the candidates when there are several.
    pub fn find_node(&self, text: &str) -> Result<&Node, Failure> {
        self.find_node_as(text, Role::Worker)
    }

    /// The same, but among nodes with one name it prefers the one with `role`.
    ///
    /// # Errors
    /// As [`Self::find_node`].
    pub fn find_node_as(&self, text: &str, role: Role) -> Result<&Node, Failure> {
        let found = self.candidates(text);
        let with_role: Vec<&Node> = found.iter().copied().filter(|node| node.roles.contains(&role)).collect();
        match (found.as_slice(), with_role.as_slice()) {
            ([node], _) => Ok(node),
            (all, [node]) if all.iter().all(|other| other.name == node.name) => Ok(node),
            (all, _) => Err(unresolved(text, all)),
        }
    }

    /// All records of the machine that an operator means, the control node first.
    ///
    /// # Errors
    /// As [`Self::find_node`].
    pub fn find_machine(&self, text: &str) -> Result<Vec<&Node>, Failure> {
        let mut found = self.candidates(text);
        found.sort_by_key(|node| node.is_worker());
        match found.as_slice() {
            [_] => Ok(found),
            [control, worker] if self.other_role(control).is_some_and(|other| other.id == worker.id) => Ok(found),
            all => Err(unresolved(text, all)),
        }
    }

    /// The other record of a machine with both roles.
    pub fn other_role(&self, node: &Node) -> Option<&Node> {
        let mut others = self.named(&node.name).filter(|other| other.id != node.id);
        others.next().filter(|other| other.roles.is_disjoint(&node.roles) && others.next().is_none())
    }

    /// A number is never taken for a prefix: `1`, a removed node, must not mean node 12.
    fn candidates(&self, text: &str) -> Vec<&Node> {
        let id = text.to_ascii_uppercase();
        let by_id = id.parse::<NodeId>().ok().filter(|known| known.to_string() == id);
        let short_id = text.parse().ok().map(ShortId).filter(|known| known.to_string() == text);
        let by_short_id = short_id.and_then(|short_id| self.short_ids.get(&short_id).copied());
        let by_name = self.named(text).map(|node| node.id);
        let exact: BTreeSet<NodeId> = by_name.chain(by_id).chain(by_short_id).collect();
        let mut found: Vec<&Node> = exact.into_iter().filter_map(|id| self.node(id)).collect();
        if found.is_empty() {
            // OpenSSH writes the names of hosts in small letters.
            found = self.nodes().filter(|node| node.name.eq_ignore_ascii_case(text)).collect();
        }
        let number = !text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit());
        if found.is_empty() && !number {
            found = self.nodes().filter(|node| node.id.to_string().starts_with(&id)).collect();
        }
        found
    }
}

fn unresolved(text: &str, candidates: &[&Node]) -> Failure {
    if candidates.is_empty() {
        return Failure::new(Code::NotFound, format!("no node '{text}'; see `longshore node list`"));
    }
    let shown: Vec<String> = candidates
        .iter()
        .take(SHOWN_CANDIDATES)
        .map(|node| format!("{} (short id {}, {})", node.name, node.short_id, node.id))
        .collect();
    let more = match candidates.len().saturating_sub(SHOWN_CANDIDATES) {
        0 => String::new(),
        rest => format!(" and {rest} more"),
    };
    Failure::new(Code::Conflict, format!("'{text}' can mean several nodes: {}{more}", shown.join(", ")))
}
