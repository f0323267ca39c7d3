//! The inputs and the result of one run of all checks.

use super::finding::Finding;
use longshore_state::State;
use longshore_wire::diagnostics::Diagnostics;
use longshore_wire::peer::NodeHealth;
use longshore_wire::task::NodeState;
use longshore_wire::{Failure, NodeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

pub(super) const DAY_MS: u64 = 24 * 3600 * 1000;

/// Everything that the checks read. They use no clock and no IO.
#[derive(Debug, Default)]
pub(super) struct Inputs {
    pub(super) me: NodeId,
    pub(super) now_ms: u64,
    pub(super) quorum: bool,
    pub(super) state: Arc<State>,
    /// The registered control nodes, and any other members of the Raft group.
    pub(super) controls: BTreeSet<NodeId>,
    /// Lacks the workers whose state this node cannot know.
    pub(super) worker_states: HashMap<NodeId, NodeState>,
    /// Lacks the control nodes that have not responded.
    pub(super) health: BTreeMap<NodeId, NodeHealth>,
    pub(super) diagnostics: BTreeMap<NodeId, Result<Diagnostics, Failure>>,
}

#[derive(Debug)]
pub(super) struct Scan {
    pub(super) inputs: Inputs,
    pub(super) findings: Vec<Finding>,
    /// The worker and the displayed state of each task.
    pub(super) task_states: Vec<(NodeId, String)>,
}

impl Inputs {
    pub(super) fn worker_state(&self, worker: NodeId) -> Option<NodeState> {
        self.worker_states.get(&worker).copied()
    }

    pub(super) fn is_worker_connected(&self, worker: NodeId) -> bool {
        use NodeState::{Connecting, Launching, NotConnected};
        !matches!(self.worker_state(worker), None | Some(Launching | Connecting | NotConnected))
    }

    /// Only a leader marks nodes as down, so without a quorum the replicated flag may be stale.
    pub(super) fn is_control_connected(&self, id: NodeId) -> bool {
        self.health.contains_key(&id) && (!self.quorum || self.state.nodes().node(id).is_none_or(|node| node.alive))
    }

    /// The diagnostics of the control nodes that have responded.
    pub(super) fn reports(&self) -> impl Iterator<Item = (NodeId, &Diagnostics)> {
        self.diagnostics.iter().filter_map(|(id, report)| Some((*id, report.as_ref().ok()?)))
    }

    pub(super) const fn age_ms(&self, time_ms: u64) -> u64 {
        self.now_ms.saturating_sub(time_ms)
    }
}
