//! The events of a node.

use crate::event::{Category, NewEvent, NodeRef};
use longshore_wire::NodeId;
use longshore_wire::task::NodeState;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeEvent {
    pub(crate) node: NodeRef,
    pub(crate) is_worker: bool,
    pub(crate) change: NodeChange,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeChange {
    Joined {
        release: String,
    },
    Restarted {
        release: String,
    },
    Removed,
    State {
        old: NodeState,
        new: NodeState,
    },
    /// The node has taken the place of this machine.
    Replaced(NodeId),
    /// This machine, whose place the node has taken, has connected again.
    Returned(NodeId),
}

impl NodeEvent {
    pub(super) fn describe(&self) -> NewEvent {
        let role = if self.is_worker { "worker" } else { "control node" };
        let subject = format!("{role} {}", self.node.name);
        let event = |kind, text| NewEvent::new(Category::Nodes, kind, text).about(&self.node);
        match &self.change {
            NodeChange::Joined { release } => {
                event("node.joined", format!("{subject} joined")).with("release", release)
            }
            NodeChange::Restarted { release } => {
                event("node.restarted", format!("{subject} restarted")).with("release", release)
            }
            NodeChange::Removed => event("node.removed", format!("{subject} was removed")),
            NodeChange::State { old, new } => {
                let event = match (old, new) {
                    (_, NodeState::NotConnected) => event("node.lost", format!("{subject} is not connected")),
                    (NodeState::NotConnected, _) => event("node.connected", format!("{subject} is connected again")),
                    (NodeState::Launching, _) => event("node.connected", format!("{subject} is connected")),
                    _ => event("node.state", format!("{subject} is {new}")),
                };
                event.with("state", new).with("before", old)
            }
            NodeChange::Replaced(old) => {
                event("node.replaced", format!("{subject} was replaced by a new machine")).with("replaced", old)
            }
            NodeChange::Returned(old) => {
                let text = format!("the replaced machine of {subject} has returned, and may have newer data");
                event("node.returned", text).with("replaced", old)
            }
        }
    }
}
