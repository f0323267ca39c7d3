//! Converts membership events to the API's types.

use crate::consensus::machine::{EventKind, MembershipView, RaftRole};
use longshore_api::events::{Member, MemberRef, MembershipEvent, Ownership, SnapshotMember};
use longshore_state::{Change, LeaveReason, NodeView};
use longshore_wire::NodeId;

/// Builds the API's `snapshot` event, which lists all nodes. `reason` tells the reader why it is sent.
pub(super) fn snapshot(membership: &MembershipView, reason: &str) -> MembershipEvent {
    let MembershipView { applied, roster, roles, .. } = membership;
    let node =
        |view| SnapshotMember { node: to_api_member(&view), role: roles.get(&view.node.id).copied().map(role_name) };
    MembershipEvent::Snapshot {
        reason: reason.to_owned(),
        applied: applied.map(|applied| applied.index),
        leader: applied.map(|applied| applied.leader.to_string()),
        term: applied.map(|applied| applied.term),
        nodes: roster.node_views().map(node).collect(),
    }
}

/// Converts one membership change into the API's event.
pub(super) fn change(kind: &EventKind) -> MembershipEvent {
    match kind {
        EventKind::Node(Change::Joined(node)) => MembershipEvent::Joined { node: to_api_member(node) },
        EventKind::Node(Change::Left(node, reason)) => {
            let reason = match reason {
                LeaveReason::Removed => "removed",
                LeaveReason::Restarted => "restarted",
            };
            MembershipEvent::Left { node: to_api_member(node), reason: reason.to_owned() }
        }
        EventKind::Node(Change::State { now, before }) => {
            MembershipEvent::State { node: to_api_member(now), before: before.to_string() }
        }
        EventKind::Node(Change::Owner { now, before }) => MembershipEvent::Owner {
            node: to_api_member(now),
            before: before.map(|(owner, epoch)| Ownership { owner: owner.to_string(), epoch: epoch.0 }),
        },
        EventKind::Role { node, view, before, now } => MembershipEvent::Role {
            node: member_ref(*node, view.as_ref()),
            role: now.map(role_name),
            before: before.map(role_name),
        },
        EventKind::Leader { leader, view, term, before } => MembershipEvent::Leader {
            node: member_ref(*leader, view.as_ref()),
            term: *term,
            before: before.map(|node| node.to_string()),
        },
    }
}

/// Returns the API's full description of a node, or only its id if `view` is `None`.
fn member_ref(id: NodeId, view: Option<&NodeView>) -> MemberRef {
    view.map_or_else(|| MemberRef::Id { id: id.to_string() }, |view| MemberRef::Known(to_api_member(view)))
}

/// Converts a node's record, state and owning control node into the API's `Member`.
fn to_api_member(NodeView { node, state, owner }: &NodeView) -> Member {
    Member {
        id: node.id.to_string(),
        short_id: node.short_id.0,
        generation: node.generation.0,
        name: node.name.clone(),
        roles: node.roles.iter().map(ToString::to_string).collect(),
        state: state.to_string(),
        owner: owner.map(|(owner, _)| owner.to_string()),
        epoch: owner.map(|(_, epoch)| epoch.0),
    }
}

fn role_name(role: RaftRole) -> String {
    match role {
        RaftRole::Voter => "voter".to_owned(),
        RaftRole::Learner => "learner".to_owned(),
    }
}
