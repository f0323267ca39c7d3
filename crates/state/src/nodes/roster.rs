//! A point-in-time view of nodes and their owners, and the differences between two views, for the membership stream.
//!
//! Changes are derived by comparing states rather than from commands, so every control node reports the same events.
//! Shared parts are skipped by comparing pointers, so the cost depends on the number of differences.

use crate::nodes::record::Node;
use crate::nodes::ring::Ring;
use crate::nodes::{Nodes, diff_key};
use imbl::OrdMap;
use longshore_wire::task::NodeState;
use longshore_wire::{Epoch, NodeId, Slot};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A point-in-time view of the cluster's nodes and of the control node that owns each worker. Cloning is cheap, and
/// retains no other part of the state.
#[derive(Debug, Clone, Default)]
pub struct Roster {
    nodes: OrdMap<NodeId, Arc<Node>>,
    /// The assignment of workers' hash slots to control nodes.
    ring: Ring,
}

/// A node at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    pub node: Arc<Node>,
    /// The node's displayed state.
    pub state: NodeState,
    /// The control node that manages this worker, and its ownership epoch. `None` for a control node, or while the slot
    /// has no owner.
    pub owner: Option<(NodeId, Epoch)>,
}

/// Why a node left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaveReason {
    /// The node was removed from the cluster.
    Removed,
    /// The node's process restarted. The same node joins again with a higher generation.
    Restarted,
}

/// A membership change of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The node was removed or its process restarted. Holds the last view of the node before it left.
    Left(NodeView, LeaveReason),
    /// A new node, or a new generation of a node.
    Joined(NodeView),
    /// The node's state changed.
    State { now: NodeView, before: NodeState },
    /// The control node that manages the worker, or its ownership epoch, changed. `before` holds the previous ones.
    Owner { now: NodeView, before: Option<(NodeId, Epoch)> },
}

impl Nodes {
    /// Returns a point-in-time view of all nodes and of the control node that owns each worker.
    pub fn roster(&self) -> Roster {
        Roster { nodes: self.by_id.clone(), ring: self.ring.clone() }
    }

    /// A node's displayed state.
    pub fn node_state(&self, node: &Node) -> NodeState {
        let owner = if node.is_worker() { self.owner_of(node.id) } else { None };
        visible_state(node, owner.map(|(_, epoch)| epoch))
    }
}

impl Roster {
    pub fn node_view(&self, id: NodeId) -> Option<NodeView> {
        let node = self.nodes.get(&id)?;
        let owner = if node.is_worker() { self.ring.owner(id.slot()) } else { None };
        Some(NodeView { node: Arc::clone(node), state: visible_state(node, owner.map(|(_, epoch)| epoch)), owner })
    }

    /// Iterates over all nodes in id order.
    pub fn node_views(&self) -> impl Iterator<Item = NodeView> {
        self.nodes.keys().filter_map(|id| self.node_view(*id))
    }

    /// The changes since `before`, in this order: leaves, joins, state changes, owner changes, each by node id. Leaves
    /// come first, so that no two nodes ever have the same short id.
    pub fn changes_since(&self, before: &Self) -> Vec<Change> {
        let mut left = Vec::new();
        let mut joined = Vec::new();
        let mut states = Vec::new();
        let mut owners = Vec::new();
        for id in self.changed_nodes(before) {
            match (before.node_view(id), self.node_view(id)) {
                (None, None) => (),
                (None, Some(now)) => joined.push(Change::Joined(now)),
                (Some(old), None) => left.push(Change::Left(old, LeaveReason::Removed)),
                (Some(old), Some(now)) if old.node.generation != now.node.generation => {
                    left.push(Change::Left(old, LeaveReason::Restarted));
                    joined.push(Change::Joined(now));
                }
                (Some(old), Some(now)) => {
                    if old.state != now.state {
                        states.push(Change::State { now: now.clone(), before: old.state });
                    }
                    if old.owner != now.owner {
                        owners.push(Change::Owner { now, before: old.owner });
                    }
                }
            }
        }
        left.into_iter().chain(joined).chain(states).chain(owners).collect()
    }

    /// The nodes whose record or owner may differ from `before`.
    fn changed_nodes(&self, before: &Self) -> BTreeSet<NodeId> {
        if self.nodes.ptr_eq(&before.nodes) && self.ring.ptr_eq(&before.ring) {
            return BTreeSet::new();
        }
        let mut changed: BTreeSet<NodeId> = self.nodes.diff(&before.nodes).map(|item| *diff_key(&item)).collect();
        let moved: BTreeSet<Slot> = self.ring.moved_slots(&before.ring).collect();
        if !moved.is_empty() {
            changed.extend(self.nodes.keys().filter(|id| moved.contains(&id.slot())));
        }
        changed
    }
}

/// The displayed state of a node whose slot has this `epoch`.
///
/// A control node is either connected or not. An earlier owner's report about a worker is stale, so the worker is
/// `connecting` until its current owner has reported.
pub(crate) fn visible_state(node: &Node, epoch: Option<Epoch>) -> NodeState {
    match (node.is_worker(), node.alive) {
        (true, _) if node.via.is_some() && epoch.is_some_and(|epoch| node.reported_epoch != epoch) => {
            NodeState::Connecting
        }
        (true, _) => node.state,
        (false, true) => NodeState::Ready,
        (false, false) => NodeState::NotConnected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, ControlNode, Proposal, State, WorkerNode};
    use longshore_wire::{ClusterId, Generation, RequestId};

    /// Applies one command as one log entry, and returns the resulting changes.
    fn apply_and_diff(state: &mut State, index: u64, command: Command) -> Vec<Change> {
        let before = state.nodes().roster();
        let proposal = Proposal { request_id: RequestId::from_u128(u128::from(index)), since: 0, now_ms: 0, command };
        assert!(state.apply(index, &[proposal]).iter().all(Result::is_ok));
        state.nodes().roster().changes_since(&before)
    }

    /// Returns the state of a newly bootstrapped cluster.
    fn bootstrapped() -> State {
        let mut state = State::default();
        let init = Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers: vec![] };
        assert!(apply_and_diff(&mut state, 1, init).is_empty());
        state
    }

    /// Builds the command that registers a control node with this node id and boot id.
    fn control(node: u128, boot: u128) -> Command {
        Command::RegisterControl(ControlNode {
            node: NodeId::from_u128(node),
            name: format!("control-{node}"),
            boot: RequestId::from_u128(boot),
            addresses: vec![],
            release: String::new(),
            level: 1,
        })
    }

    /// Builds the command that registers a worker with this node id and boot id.
    fn worker(node: u128, boot: u128) -> Command {
        Command::RegisterWorker(WorkerNode {
            node: NodeId::from_u128(node),
            name: format!("worker-{node}"),
            boot: RequestId::from_u128(boot),
            ..WorkerNode::default()
        })
    }

    #[test]
    fn each_generation_joins_once_and_leaves_once() {
        let mut state = bootstrapped();
        let joined = apply_and_diff(&mut state, 2, control(1, 10));
        let [Change::Joined(first)] = joined.as_slice() else { panic!("{joined:?}") };
        assert_eq!((first.node.generation, first.state), (Generation(1), NodeState::Ready));
        assert!(apply_and_diff(&mut state, 3, control(1, 10)).is_empty(), "the same boot id must cause no change");
        let restarted = apply_and_diff(&mut state, 4, control(1, 11));
        let [Change::Left(old, LeaveReason::Restarted), Change::Joined(now)] = restarted.as_slice() else {
            panic!("{restarted:?}")
        };
        assert_eq!((old.node.generation, now.node.generation), (Generation(1), Generation(2)));
        let down = apply_and_diff(&mut state, 5, Command::SetAlive { node: NodeId::from_u128(1), alive: false });
        let [Change::State { now, before: NodeState::Ready }] = down.as_slice() else { panic!("{down:?}") };
        assert_eq!(now.state, NodeState::NotConnected);
        let removed = apply_and_diff(&mut state, 6, Command::RemoveNode { node: NodeId::from_u128(1) });
        assert!(matches!(removed.as_slice(), [Change::Left(_, LeaveReason::Removed)]), "{removed:?}");
    }

    #[test]
    fn owner_change_is_reported_with_new_epoch() {
        let mut state = bootstrapped();
        apply_and_diff(&mut state, 2, control(1, 10));
        apply_and_diff(&mut state, 3, control(2, 20));
        apply_and_diff(&mut state, 4, Command::SetRing { owners: vec![NodeId::from_u128(1)] });
        let [Change::Joined(joined)] = &apply_and_diff(&mut state, 5, worker(7, 70))[..] else {
            panic!("expected one join")
        };
        let (first, epoch) = joined.owner.unwrap();
        assert_eq!(first, NodeId::from_u128(1));
        let moved = apply_and_diff(&mut state, 6, Command::SetRing { owners: vec![NodeId::from_u128(2)] });
        let [Change::Owner { now, before }] = moved.as_slice() else { panic!("{moved:?}") };
        assert_eq!(*before, Some((first, epoch)));
        assert_eq!(now.owner.map(|(owner, now)| (owner, now > epoch)), Some((NodeId::from_u128(2), true)));
    }

    #[test]
    fn leave_precedes_join_that_reuses_short_id() {
        let mut before = bootstrapped();
        apply_and_diff(&mut before, 2, worker(9, 90));
        let mut after = before.clone();
        apply_and_diff(&mut after, 3, Command::RemoveNode { node: NodeId::from_u128(9) });
        apply_and_diff(&mut after, 5_000, worker(1, 10));
        let changes = after.nodes().roster().changes_since(&before.nodes().roster());
        let [Change::Left(old, _), Change::Joined(now)] = changes.as_slice() else { panic!("{changes:?}") };
        assert_eq!(old.node.short_id, now.node.short_id);
    }
}
