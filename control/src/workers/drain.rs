//! Hands this node's workers over to other control nodes before it stops. Each worker establishes its new session
//! before the old one is closed.
//!
//! ```text
//! this node announces its stop ─▶ the leader removes it from the ring  ─▶ proxies notify their workers
//!                              ─▶ workers attach to their new owners  ─▶ requests in flight on this node finish
//! ```
//!
//! The whole handover has a deadline, so a node that cannot be replaced, or whose cluster has no quorum, still stops.

use super::proxy::Proxies;
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_state::State;
use longshore_transport::Session;
use longshore_wire::NodeId;
use longshore_wire::task::NodeState;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The maximum time that a stopping node spends handing over its workers.
const MAX_DRAIN_DURATION: Duration = Duration::from_secs(5);
/// How often a stopping node checks whether its workers have moved.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Time for the requests to arrive that other control nodes sent here before they saw that this node's workers were
/// reassigned.
const LATE_REQUEST_GRACE: Duration = Duration::from_millis(250);

/// Hands this node's workers over to other control nodes.
#[derive(Debug, Clone)]
pub(crate) struct WorkerHandover {
    pub(crate) me: NodeId,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) proxies: Proxies,
}

impl WorkerHandover {
    /// Runs the handover for at most `max_wait`, capped at [`MAX_DRAIN_DURATION`].
    pub(crate) async fn run(&self, max_wait: Duration) {
        let deadline = Instant::now() + max_wait.min(MAX_DRAIN_DURATION);
        let _ = timeout_at(deadline, self.peers.announce_leaving()).await;
        let workers = self.proxies.sessions();
        if workers.is_empty() || !self.is_replaceable() {
            return;
        }
        tracing::info!(workers = workers.len(), "moving this node's workers to other control nodes");
        let result = timeout_at(deadline, self.wait_until_moved(&workers)).await;
        match result {
            Ok(()) => tracing::info!("all workers have moved to other control nodes"),
            Err(_) => {
                tracing::warn!(left = self.remaining_workers(&workers).len(), "timed out waiting for workers to move")
            }
        }
    }

    /// Whether another node could own the workers.
    fn is_replaceable(&self) -> bool {
        self.peers.connected().into_iter().any(|node| !self.peers.is_leaving(node))
    }

    async fn wait_until_moved(&self, workers: &[(NodeId, Session)]) {
        while self.is_replaceable() && !self.remaining_workers(workers).is_empty() {
            let _ = timeout(POLL_INTERVAL, self.group.changed().changed()).await;
        }
        sleep(LATE_REQUEST_GRACE).await;
        while workers.iter().any(|(_, session)| session.pending_calls() > 0) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The workers that still depend on this node.
    fn remaining_workers(&self, workers: &[(NodeId, Session)]) -> Vec<NodeId> {
        let state = self.group.state();
        let workers = workers.iter().map(|(worker, _)| *worker);
        workers.filter(|worker| !has_moved(&state, self.me, *worker)).collect()
    }
}

/// Whether the control node that took over a worker from `me` has reported its status, or there is nothing to wait for.
fn has_moved(state: &State, me: NodeId, worker: NodeId) -> bool {
    let Some(node) = state.nodes().node(worker) else { return true };
    match state.nodes().owner_of(worker) {
        Some((owner, epoch)) => owner != me && (node.state == NodeState::NotConnected || node.reported_epoch == epoch),
        None => true,
    }
}
