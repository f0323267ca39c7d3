//! Filters the membership down to the nodes that a token's selector matches.

use longshore_api::events::{MemberRef, MembershipEvent};
use longshore_state::{Selector, State};
use longshore_wire::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Labels are polled at this interval, because changing a label causes no membership event.
pub(super) const LABEL_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The nodes that one reader of the membership stream may see: those that match a label selector.
pub(super) struct SiteMembers {
    selector: Selector,
    nodes: BTreeSet<NodeId>,
}

impl SiteMembers {
    pub(super) const fn new(selector: Selector) -> Self {
        Self { selector, nodes: BTreeSet::new() }
    }

    /// Evaluates the selector again. Returns whether the set of nodes has changed, so that the reader needs a snapshot.
    pub(super) fn update(&mut self, state: &State) -> bool {
        let nodes =
            state.nodes().iter().filter(|node| node.matches_trusted(&self.selector)).map(|node| node.id).collect();
        std::mem::replace(&mut self.nodes, nodes) != self.nodes
    }

    /// Restricts an event to the visible nodes. Returns `None` if the reader may not see the event.
    pub(super) fn filter(&self, mut event: MembershipEvent) -> Option<MembershipEvent> {
        use MembershipEvent::{Joined, Leader, Left, Owner, Role, Snapshot, State};
        let contains = |id: &str| id.parse().is_ok_and(|id| self.nodes.contains(&id));
        let is_visible = match &mut event {
            Snapshot { nodes, .. } => {
                nodes.retain(|member| contains(&member.node.id));
                true
            }
            Joined { node } | Left { node, .. } | State { node, .. } | Owner { node, .. } => contains(&node.id),
            Leader { node: MemberRef::Known(node), .. } | Role { node: MemberRef::Known(node), .. } => {
                contains(&node.id)
            }
            _ => false,
        };
        is_visible.then_some(event)
    }
}
