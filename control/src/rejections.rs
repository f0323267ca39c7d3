//! Remembers the machines that keep dialling although they are no longer nodes of the cluster.

use crate::clock::now_ms;
use longshore_state::State;
use longshore_wire::NodeId;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A rejected worker tries again after a minute, perhaps at another control node.
const RETENTION_MS: u64 = 5 * 60_000;
/// The holder of a shared secret can make up node ids.
const MAX_MACHINES: usize = 100;

/// The latest attempt of each machine. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Rejections(Arc<Mutex<BTreeMap<NodeId, Attempt>>>);

#[derive(Debug)]
struct Attempt {
    time_ms: u64,
    credential: String,
    remote: Option<SocketAddr>,
}

impl Rejections {
    /// Records the attempt of a worker that has proved its secret.
    pub(crate) fn record(&self, node: NodeId, credential: &str, remote: Option<SocketAddr>) {
        let mut attempts = self.recent();
        if attempts.len() < MAX_MACHINES || attempts.contains_key(&node) {
            attempts.insert(node, Attempt { time_ms: now_ms(), credential: credential.to_owned(), remote });
        }
    }

    /// See [`Diagnostics::rejected`](longshore_wire::diagnostics::Diagnostics::rejected).
    pub(crate) fn list(&self, state: &State) -> Vec<(NodeId, String, Option<String>)> {
        let describe = |(node, attempt): (&NodeId, &Attempt)| {
            let name = state.auth().credential(&attempt.credential).and_then(|it| it.worker_name.clone());
            (*node, name.unwrap_or_else(|| node.to_string()), attempt.remote.map(|remote| remote.ip().to_string()))
        };
        self.recent().iter().filter(|(node, _)| state.nodes().node(**node).is_none()).map(describe).collect()
    }

    fn recent(&self) -> MutexGuard<'_, BTreeMap<NodeId, Attempt>> {
        let mut attempts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now_ms = now_ms();
        attempts.retain(|_, attempt| now_ms.abs_diff(attempt.time_ms) < RETENTION_MS);
        attempts
    }
}
