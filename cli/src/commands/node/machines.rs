//! Presents a machine that has both roles as one node. The API lists its control node and its worker separately.

use longshore_api::nodes::{Node, NodeState, OtherRole, Role};
use serde::Serialize;
use std::collections::{BTreeMap, HashMap};

/// Returns one row per machine: the control node that shares the row, if any, and the node. The two roles get separate
/// rows if only one is connected or their versions differ, because a shared row would hide that.
pub(super) fn rows(nodes: &[Node]) -> Vec<(Option<&Node>, &Node)> {
    let by_id: HashMap<&String, &Node> = nodes.iter().map(|node| (&node.id, node)).collect();
    let is_down = |node: &Node| matches!(node.state, NodeState::NotConnected | NodeState::Unknown);
    let rows = nodes.iter().map(|node| {
        let other = node.other_role.as_ref().and_then(|other| by_id.get(&other.id).copied());
        (other.filter(|other| is_down(other) == is_down(node) && other.version == node.version), node)
    });
    rows.filter(|(other, _)| !other.is_some_and(Node::is_worker)).collect()
}

/// A node for `node show`, with the fields of its other role as `control_id`, `control_state` and so on.
#[derive(Serialize)]
pub(super) struct FlattenedNode {
    #[serde(flatten)]
    node: Node,
    /// The fields of the node that runs the machine's other role, with names such as `control_id`.
    #[serde(flatten)]
    other: BTreeMap<String, String>,
}

/// Merges the fields of a machine's other role into its node, for `node show`.
pub(super) fn flatten(node: &Node) -> FlattenedNode {
    let mut node = node.clone();
    let mut other = BTreeMap::new();
    if let Some(OtherRole { role, id, short_id, state }) = node.other_role.take() {
        node.roles = vec![Role::Control, Role::Worker];
        let fields = [("id", id), ("short_id", short_id.to_string()), ("state", state.to_string())];
        other.extend(fields.map(|(field, value)| (format!("{role}_{field}"), value)));
    }
    FlattenedNode { node, other }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_roles_share_a_row_unless_only_one_is_down() {
        let node = |id: &str, role, state, other: &str| {
            let other_role = Some(OtherRole { id: other.into(), ..OtherRole::default() });
            Node { id: id.into(), roles: vec![role], state, other_role, ..Node::default() }
        };
        let control = |state| node("C", Role::Control, state, "W");
        let worker = || node("W", Role::Worker, NodeState::Standby, "C");
        let ids = |nodes: &[Node]| -> Vec<String> {
            rows(nodes).iter().map(|(other, node)| other.iter().chain([node]).map(|node| &*node.id).collect()).collect()
        };
        assert_eq!(ids(&[control(NodeState::Ready), worker()]), ["CW"]);
        assert_eq!(ids(&[control(NodeState::NotConnected), worker()]), ["C", "W"]);
        assert_eq!(ids(&[control(NodeState::Ready)]), ["C"]);
    }
}
