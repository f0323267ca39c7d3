//! Finds the route to a worker: its session with this node, or the session with the control node that owns it.
//!
//! A request crosses at most one other control node. It waits for a worker whose owner has just changed or whose
//! session has just closed, but not for one that has been disconnected for longer.

use super::Proxies;
use super::ownership::{self, Owner};
use crate::consensus::Group;
use crate::peers::Peers;
use bytes::Bytes;
use longshore_state::Node;
use longshore_transport::{Head, Session, Stream};
use longshore_wire::task::NodeState;
use longshore_wire::{Code, Failure, NodeId, RequestId, Role, class};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A missing route is polled at this interval. Thousands of requests may be waiting after a control node has failed, so
/// they must not wake on every state change.
pub(super) const ROUTE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// How long a new stream waits for a worker that is expected to reconnect.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a request may be forwarded to another control node. One that came from a control node may not, which
/// prevents loops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hop {
    /// The request may be forwarded to the worker's owner.
    Allowed,
    /// The request can reach only this node's own workers.
    Never,
}

/// The current route to a worker.
#[derive(Debug)]
pub(crate) enum Route {
    /// The session that leads to the worker: its own, or one with the control node that manages it.
    Found(Session),
    /// There is no route now, but one is expected soon.
    Pending(Failure),
    /// There is no route, and none is expected.
    None(Failure),
}

/// Finds routes to workers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct WorkerRouter {
    me: NodeId,
    group: Group,
    peers: Peers,
    proxies: Proxies,
}

impl WorkerRouter {
    pub(crate) fn new(me: NodeId, group: Group, peers: Peers, proxies: Proxies) -> Self {
        Self { me, group, peers, proxies }
    }

    /// Returns the current route to a worker.
    pub(crate) fn route(&self, worker: NodeId, hop: Hop) -> Route {
        if let Some(attached) = self.proxies.attached(worker) {
            return Route::Found(attached.session);
        }
        let state = self.group.state();
        let Some(node) = state.nodes().node(worker).filter(|node| node.is_worker()) else {
            return Route::None(Failure::new(Code::NotFound, format!("no worker {worker}; see `longshore node list`")));
        };
        match (ownership::owner(&state, self.me, worker), hop) {
            (Owner::ThisNode | Owner::None, _) if was_connected(node) => Route::Pending(not_connected_failure(node)),
            (Owner::ThisNode | Owner::None, _) => Route::None(not_connected_failure(node)),
            (Owner::Other(_), Hop::Never) => Route::None(Failure::new(
                Code::NotOwner,
                format!("this control node no longer owns worker '{}'", node.name),
            )),
            (Owner::Other(owner), Hop::Allowed) => match self.peers.session(owner.id) {
                Some(session) => Route::Found(session),
                None => Route::Pending(Failure::new(
                    Code::Unavailable,
                    format!(
                        "worker '{}' is connected to control node '{}', which cannot be reached now",
                        node.name, owner.name
                    ),
                )),
            },
        }
    }

    /// Refuses a worker that can only be upgraded.
    pub(super) fn check_floor(&self, worker: NodeId) -> Result<(), Failure> {
        let state = self.group.state();
        let Some(node) = state.nodes().node(worker).filter(|node| node.is_below_floor()) else { return Ok(()) };
        let message = format!(
            "worker '{}' runs {}, and can only be upgraded; run `longshore node upgrade FILE {0}`",
            node.name,
            node.version()
        );
        Err(Failure::new(Code::Unsupported, message))
    }

    /// The worker's boot id, if the state has one.
    pub(super) fn boot_id(&self, worker: NodeId) -> Option<RequestId> {
        self.group.state().nodes().node(worker)?.boot(Role::Worker)
    }

    /// Opens a stream to a worker.
    ///
    /// # Errors
    /// [`Code::NotFound`] for an unknown worker, [`Code::NotConnected`] if it has no session.
    pub(crate) async fn open(
        &self,
        worker: NodeId,
        class: &str,
        body: impl Into<Bytes>,
        hop: Hop,
    ) -> Result<Stream, Failure> {
        // Its tasks keep their services.
        if class != class::SERVICE {
            self.check_floor(worker)?;
        }
        let deadline = Instant::now() + OPEN_TIMEOUT;
        loop {
            match self.route(worker, hop) {
                Route::Found(session) => {
                    return session.open(Head { worker: Some(worker), ..class.into() }, body).await;
                }
                Route::Pending(_) if Instant::now() < deadline => sleep(ROUTE_POLL_INTERVAL).await,
                Route::Pending(failure) | Route::None(failure) => return Err(failure),
            }
        }
    }
}

/// Whether the worker was connected when its proxy last reported it. If so, its session has only just closed or moved.
fn was_connected(worker: &Node) -> bool {
    !matches!(worker.state, NodeState::Launching | NodeState::NotConnected)
}

fn not_connected_failure(worker: &Node) -> Failure {
    let message = format!("worker '{}' is not connected now; see `longshore node list`", worker.name);
    Failure::new(Code::NotConnected, message)
}
