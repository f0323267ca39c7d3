//! Sessions with the other control nodes. One session per node is in use, no matter which side dialed it.
//!
//! ```text
//! accept ─ adopt ─┐                          ┌─ classes that start with `raft.` ─▶ the Raft group
//!                 ├─▶ table: node → session ─┼─ `leaving`, `superseded` ─────────▶ handled here
//! redial loops ───┘                          └─ all others ──────────────────────▶ the `sessions` module
//!   (addresses from the state; discovery while no node is connected)
//! ```
//!
//! The newest session with a node is the one in use. If both sides dial at once, only the node with the smaller id
//! closes the older session, so that one always remains. This module never opens a connection for a single request.

mod conflicts;
mod dial;
mod presence;
mod secret_reload;
mod serve;
mod survey;
mod table;

pub(crate) use presence::Presence;
pub(crate) use survey::{OwnAddresses, ProbeResult};

use self::conflicts::Conflicts;
use self::secret_reload::Revocation;
use self::table::SessionTable;
use crate::lifecycle::restart_on_panic;
use crate::metrics::write_gauges;
use bytes::Bytes;
use longshore_discovery::Discovery;
use longshore_spawn::{JoinSet, TaskTracker};
use longshore_transport::{
    Admission, AuthenticatedLink, CloseInfo, DialOptions, Head, Identity, Keyring, RejectAll, Session, SessionHandler,
    SessionOptions, Stream,
};
use longshore_wire::level::{FLOOR_RELEASE, release_numbers};
use longshore_wire::{ClusterUri, Code, Endpoint, Failure, NodeId, class};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// When this node stops, it asks the other control nodes to wait this long before they redial.
const STOP_RETRY_AFTER: Duration = Duration::from_secs(1);
/// Timeout for another control node to acknowledge that this node is about to stop.
const LEAVING_ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// Options for [`Peers::start`].
pub(crate) struct PeersOptions {
    /// This node's identity in handshakes. The Raft group sets the cluster id in it once that is known.
    pub(crate) me: Identity,
    /// The control nodes' shared secret.
    pub(crate) keyring: Keyring,
    /// Resolves addresses.
    pub(crate) discovery: Discovery,
    /// The discovery URIs, which are used to find control nodes when no address is known.
    pub(crate) uris: Vec<ClusterUri>,
    /// TLS and transport settings for connections to other control nodes.
    pub(crate) dial: DialOptions,
    /// Timeouts and limits of the sessions.
    pub(crate) session: SessionOptions,
    /// The admission control of this node's listeners.
    pub(crate) admissions: Vec<Admission>,
}

/// The sessions with the other control nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Peers(Arc<Shared>);

/// The state that all clones of `Peers` share.
struct Shared {
    options: PeersOptions,
    /// The open sessions with other control nodes.
    table: SessionTable,
    /// The control nodes with which a session is maintained, and their addresses.
    known: watch::Sender<BTreeMap<NodeId, Vec<ClusterUri>>>,
    /// Control nodes with which no session is allowed, each with the reason.
    banned: watch::Sender<BTreeMap<NodeId, &'static str>>,
    /// Handles the Raft requests and streams, whose message class starts with `raft.`. `None` until startup completes,
    /// and after shutdown.
    raft_handler: Mutex<Option<Arc<dyn SessionHandler>>>,
    /// Handles all requests and streams from other control nodes that are not Raft messages.
    default_handler: Mutex<Option<Arc<dyn SessionHandler>>>,
    /// The node that last responded at each endpoint, and when.
    endpoint_nodes: Mutex<HashMap<Endpoint, (NodeId, Instant)>>,
    /// Discovered endpoints with a dial in progress.
    dials_in_progress: Mutex<HashSet<Endpoint>>,
    /// Set while this node's credential is revoked.
    revoked: Mutex<Option<Revocation>>,
    conflicts: Conflicts,
    /// Tracks the background tasks, so that shutdown can wait for them.
    tracker: TaskTracker,
    /// Cancelled on shutdown to stop the background loops.
    stop: CancellationToken,
}

impl Collector for Peers {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let peers = Some(self.connected().len() as u64);
        write_gauges(&mut encoder, [("longshore_control_peers", "Control nodes connected to this one.", peers)])
    }
}

impl Peers {
    /// Starts the loops that maintain the sessions. Must be called within a tokio runtime.
    pub(crate) fn start(options: PeersOptions) -> Self {
        let me = options.me.node;
        let peers = Self(Arc::new(Shared {
            options,
            table: SessionTable::new(me),
            known: watch::Sender::new(BTreeMap::new()),
            banned: watch::Sender::new(BTreeMap::new()),
            raft_handler: Mutex::default(),
            default_handler: Mutex::default(),
            endpoint_nodes: Mutex::default(),
            dials_in_progress: Mutex::default(),
            revoked: Mutex::default(),
            conflicts: Conflicts::default(),
            tracker: TaskTracker::new(),
            stop: CancellationToken::new(),
        }));
        peers.spawn_loop("dialing", dial::dial_known_nodes);
        peers.spawn_loop("discovery", dial::discover_when_isolated);
        peers.spawn_loop("survey", survey::look_for_conflicts);
        peers.spawn_loop("secret", secret_reload::run);
        peers
    }

    /// Runs a loop until [`Peers::stop`] is called.
    fn spawn_loop<F>(&self, name: &'static str, run: impl Fn(Self) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let peers = self.clone();
        let running = run_supervised(name, move || run(peers.clone()));
        self.0.tracker.spawn(self.0.stop.clone().run_until_cancelled_owned(running));
    }

    /// This node's identity in handshakes.
    pub(crate) fn me(&self) -> &Identity {
        &self.0.options.me
    }

    /// The discovery URIs, which are used to find control nodes when no address is known.
    pub(crate) fn uris(&self) -> &[ClusterUri] {
        &self.0.options.uris
    }

    /// Sets the handler for Raft messages, whose message class starts with `raft.`. Until it is set, such messages are
    /// rejected as `Unavailable`.
    pub(crate) fn set_raft_handler(&self, service: Arc<dyn SessionHandler>) {
        *lock(&self.0.raft_handler) = Some(service);
    }

    /// Sets the handler for all messages from other control nodes that neither the Raft group nor this module handles.
    pub(crate) fn set_default_handler(&self, service: Arc<dyn SessionHandler>) {
        *lock(&self.0.default_handler) = Some(service);
    }

    /// Starts a session with an authenticated control node, and serves it until it closes.
    pub(crate) fn adopt(&self, link: AuthenticatedLink) {
        let refusal = self.check_restore(&link).err().or_else(|| self.ban_reason(link.peer.node));
        if let Some(reason) = refusal.or_else(|| outdated_failure(&link.peer.release)) {
            self.reject(link, reason);
        } else if self.0.stop.is_cancelled() {
            self.reject(link, stopping_failure());
        } else {
            self.start_unless_clone(link);
        }
    }

    /// Closes the link of an authenticated control node, and sends it the reason.
    fn reject(&self, link: AuthenticatedLink, reason: Failure) {
        Session::start(link, self.0.options.session.clone(), Arc::new(RejectAll)).close(reason);
    }

    /// The session in use with `node`, if there is one.
    pub(crate) fn session(&self, node: NodeId) -> Option<Session> {
        self.0.table.get(node)
    }

    /// The nodes with a session, in order of their ids.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        self.0.table.nodes()
    }

    /// Sets the control nodes with which no session is allowed. Their sessions are closed, and they are not dialed.
    pub(crate) fn set_banned(&self, nodes: BTreeMap<NodeId, &'static str>) {
        self.0.banned.send_if_modified(|banned| {
            let changed = *banned != nodes;
            *banned = nodes;
            changed
        });
        for session in self.sessions() {
            if let Some(reason) = self.ban_reason(session.peer().node) {
                session.close(reason);
            }
        }
    }

    /// Returns the error to reject `node` with if sessions with it are banned, or `None` if they are allowed.
    fn ban_reason(&self, node: NodeId) -> Option<Failure> {
        self.0.banned.borrow().get(&node).map(|reason| Failure::new(Code::Unauthenticated, *reason))
    }

    /// All sessions with control nodes.
    pub(crate) fn sessions(&self) -> Vec<Session> {
        self.0.table.all()
    }

    /// The secret with which this node authenticates itself.
    pub(crate) fn keyring(&self) -> &Keyring {
        &self.0.options.keyring
    }

    /// Subscribes to sessions starting and closing.
    pub(crate) fn changed(&self) -> watch::Receiver<u64> {
        self.0.table.changed()
    }

    /// Whether a control node is connected, or how long it has been disconnected. This node always counts as connected.
    pub(crate) fn presence(&self, node: NodeId) -> Presence {
        if node == self.me().node { Presence::Connected } else { self.0.table.presence(node) }
    }

    /// Whether a control node, possibly this one, has announced that it is about to stop.
    pub(crate) fn is_leaving(&self, node: NodeId) -> bool {
        self.0.table.is_leaving(node)
    }

    /// Announces to the other control nodes that this one is about to stop, so that its workers get another owner.
    pub(crate) async fn announce_leaving(&self) {
        self.0.table.mark_leaving(self.me().node);
        let mut requests = JoinSet::new();
        for node in self.connected() {
            let peers = self.clone();
            requests.spawn(async move { peers.request(node, class::LEAVING, Bytes::new(), LEAVING_ACK_TIMEOUT).await });
        }
        while requests.join_next().await.is_some() {}
    }

    fn is_known(&self, node: NodeId) -> bool {
        self.0.known.borrow().contains_key(&node)
    }

    /// Sets the known control nodes and their addresses. From then on, a session with each of them is maintained.
    pub(crate) fn set_known(&self, nodes: BTreeMap<NodeId, Vec<ClusterUri>>) {
        self.0.table.set_known(&nodes.keys().copied().collect());
        self.0.known.send_if_modified(|known| {
            let changed = *known != nodes;
            *known = nodes;
            changed
        });
    }

    /// Sends a request to a node over its session.
    ///
    /// # Errors
    /// `Unavailable` (not done) without a session; otherwise the failure of the session or of the node.
    pub(crate) async fn request(
        &self,
        node: NodeId,
        class: &str,
        body: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let session = self.session(node).ok_or_else(|| no_session_failure(node))?;
        session.request(class, body, timeout).await
    }

    /// Opens a stream to a node over its session.
    ///
    /// # Errors
    /// `Unavailable` (not done) without a session; otherwise the failure of the session.
    pub(crate) async fn open(
        &self,
        node: NodeId,
        head: impl Into<Head<'_>>,
        body: impl Into<Bytes>,
    ) -> Result<Stream, Failure> {
        let session = self.session(node).ok_or_else(|| no_session_failure(node))?;
        session.open(head, body).await
    }

    /// Dials every control node that discovery finds, and returns soon after the first one responds. Returns a
    /// human-readable summary of the result.
    pub(crate) async fn discover(&self) -> String {
        dial::discover(self).await
    }

    /// Closes all sessions, and waits at most `grace_period` for them to finish.
    pub(crate) async fn stop(&self, grace_period: Duration) {
        self.0.stop.cancel();
        for session in self.sessions() {
            session.close(CloseInfo {
                reason: stopping_failure(),
                retry_after: Some(STOP_RETRY_AFTER),
                redirect_to: Vec::new(),
            });
        }
        self.0.tracker.close();
        let _ = tokio::time::timeout(grace_period, self.0.tracker.wait()).await;
        // Break the reference cycles: both handlers hold a `Peers`.
        *lock(&self.0.raft_handler) = None;
        *lock(&self.0.default_handler) = None;
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("connected", &self.connected()).finish_non_exhaustive()
    }
}

/// Runs a loop and restarts it after a panic, so that no other control node can stop it for good.
async fn run_supervised<F: Future<Output = ()>>(name: &str, run: impl FnMut() -> F) {
    restart_on_panic(run, |delay| {
        tracing::error!(
            name,
            ?delay,
            "a peer connection loop has panicked; restarting it after a delay. See standard error for the message, and please report it"
        );
    })
    .await;
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A leader below the floor would give this node workers that it cannot serve. Without sessions, the older nodes carry
/// on until this release has the majority.
fn outdated_failure(release: &str) -> Option<Failure> {
    if release_numbers(release)? >= release_numbers(FLOOR_RELEASE)? {
        return None;
    }
    let message = format!(
        "release {release} cannot share a cluster with the new control nodes; install their release on every control node"
    );
    tracing::warn!("rejected a control node: {message}");
    Some(Failure::new(Code::Unsupported, message))
}

/// Returns the error for work that is rejected because this control node is shutting down.
fn stopping_failure() -> Failure {
    Failure::new(Code::Unavailable, "this control node is stopping")
}

fn no_session_failure(node: NodeId) -> Failure {
    Failure::new(Code::Unavailable, format!("control node {node} is not connected to this control node"))
}

#[cfg(test)]
pub(crate) mod tests;
