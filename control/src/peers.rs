//! The sessions with the other control nodes: one is used for each node, no matter which side has dialled.
//!
//! ```text
//! accept ─ adopt ─┐                         ┌─ classes that begin with `raft.` ─▶ the Raft group
//!                 ├─▶ table: node → session ─┼─ `leaving`, `superseded` ─────────▶ answered here
//! redial loops ───┘                         └─ all others ──────────────────────▶ the room of sessions
//!   (addresses from the state; discovery while no node is connected)
//! ```
//!
//! The newest session with a node is used. When both sides dial at once, only the node with the smaller id closes the older
//! session, so that one is always left. This room never opens a connection for a single request.

mod dial;
mod presence;
mod secret_reload;
mod serve;
mod survey;
mod table;

pub(crate) use presence::Presence;
pub(crate) use survey::{Answer, OwnAddresses};

use self::secret_reload::Revoked;
use self::table::Table;
use crate::lifecycle::restart_on_panic;
use crate::metrics::write_gauges;
use bytes::Bytes;
use longshore_discovery::Discovery;
use longshore_transport::{
    AuthenticatedLink, DialOptions, Ending, Head, Identity, Keyring, RefuseAll, Service, Session, SessionOptions,
    Stream,
};
use longshore_wire::{ClusterUri, Code, Endpoint, Failure, NodeId, class};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Other control nodes are asked to stay away for this long when this one stops.
const STOPPING: Duration = Duration::from_secs(1);
/// Time for another control node to answer that it knows of this one's stop.
const LEAVING: Duration = Duration::from_secs(1);

/// What the sessions with control nodes need.
pub(crate) struct PeersOptions {
    /// This node in handshakes. The Raft group sets the cluster's id in it, once known.
    pub(crate) me: Identity,
    /// The control nodes' common secret.
    pub(crate) keyring: Keyring,
    /// Resolves addresses.
    pub(crate) discovery: Discovery,
    /// Where control nodes are found when no address is known.
    pub(crate) uris: Vec<ClusterUri>,
    /// How others are dialled.
    pub(crate) dial: DialOptions,
    /// Clocks and limits of the sessions.
    pub(crate) session: SessionOptions,
}

/// The sessions with the other control nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Peers(Arc<Shared>);

struct Shared {
    options: PeersOptions,
    table: Table,
    known: watch::Sender<BTreeMap<NodeId, Vec<ClusterUri>>>,
    /// Control nodes that must not be talked to, and why.
    banned: watch::Sender<BTreeMap<NodeId, &'static str>>,
    /// Answers the classes that begin with `raft.`. `None` before the start is complete and after the stop.
    raft: Mutex<Option<Arc<dyn Service>>>,
    /// Answers all other classes.
    others: Mutex<Option<Arc<dyn Service>>>,
    /// Which node last answered at an endpoint, and when.
    answered: Mutex<HashMap<Endpoint, (NodeId, Instant)>>,
    /// Endpoints that discovery has found and that are being dialled.
    dialling: Mutex<HashSet<Endpoint>>,
    /// Set while the own credential is revoked.
    revoked: Mutex<Option<Revoked>>,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Collector for Peers {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let peers = Some(self.connected().len() as u64);
        write_gauges(&mut encoder, [("longshore_control_peers", "Control nodes connected to this one.", peers)])
    }
}

impl Peers {
    /// Starts the loops that keep sessions. Must be called within a tokio runtime.
    pub(crate) fn start(options: PeersOptions) -> Self {
        let me = options.me.node;
        let peers = Self(Arc::new(Shared {
            options,
            table: Table::new(me),
            known: watch::Sender::new(BTreeMap::new()),
            banned: watch::Sender::new(BTreeMap::new()),
            raft: Mutex::default(),
            others: Mutex::default(),
            answered: Mutex::default(),
            dialling: Mutex::default(),
            revoked: Mutex::default(),
            tracker: TaskTracker::new(),
            stop: CancellationToken::new(),
        }));
        peers.spawn_loop("dialling", dial::keep_known);
        peers.spawn_loop("discovery", dial::discover_when_alone);
        peers.spawn_loop("secret", secret_reload::run);
        peers
    }

    /// Runs a loop until this room stops.
    fn spawn_loop<F>(&self, name: &'static str, run: impl Fn(Self) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let peers = self.clone();
        let running = keep_running(name, move || run(peers.clone()));
        self.0.tracker.spawn(self.0.stop.clone().run_until_cancelled_owned(running));
    }

    /// This node in handshakes.
    pub(crate) fn me(&self) -> &Identity {
        &self.0.options.me
    }

    /// Where control nodes are found when no address is known.
    pub(crate) fn uris(&self) -> &[ClusterUri] {
        &self.0.options.uris
    }

    /// Sets who answers the classes that begin with `raft.`. Until then they are refused as `Unavailable`.
    pub(crate) fn serve_raft(&self, service: Arc<dyn Service>) {
        *lock(&self.0.raft) = Some(service);
    }

    /// Sets who answers all classes that neither the Raft group nor this room answers.
    pub(crate) fn serve_others(&self, service: Arc<dyn Service>) {
        *lock(&self.0.others) = Some(service);
    }

    /// Starts the session with an authenticated control node, and serves it until it ends.
    pub(crate) fn adopt(&self, proven: AuthenticatedLink) {
        if let Some(why) = self.why_banned(proven.peer.node) {
            self.decline(proven, why);
        } else if self.0.stop.is_cancelled() {
            self.decline(proven, stopping());
        } else {
            serve::start(self, proven);
        }
    }

    /// Tells an authenticated control node why it gets no session.
    fn decline(&self, proven: AuthenticatedLink, reason: Failure) {
        Session::start(proven, self.0.options.session.clone(), Arc::new(RefuseAll)).close(reason);
    }

    /// The session with this node, if there is one.
    pub(crate) fn session(&self, node: NodeId) -> Option<Session> {
        self.0.table.get(node)
    }

    /// The nodes with a session, in order of their ids.
    pub(crate) fn connected(&self) -> Vec<NodeId> {
        self.0.table.nodes()
    }

    /// Sets the control nodes that must not be talked to: their sessions are closed, and they are not dialled.
    pub(crate) fn set_banned(&self, nodes: BTreeMap<NodeId, &'static str>) {
        self.0.banned.send_if_modified(|known| {
            let differs = *known != nodes;
            *known = nodes;
            differs
        });
        for session in self.sessions() {
            if let Some(why) = self.why_banned(session.peer().node) {
                session.close(why);
            }
        }
    }

    fn why_banned(&self, node: NodeId) -> Option<Failure> {
        self.0.banned.borrow().get(&node).map(|why| Failure::new(Code::Unauthenticated, *why))
    }

    /// All sessions with control nodes.
    pub(crate) fn sessions(&self) -> Vec<Session> {
        self.0.table.all()
    }

    /// The secret with which this node authenticates itself.
    pub(crate) fn keyring(&self) -> &Keyring {
        &self.0.options.keyring
    }

    /// Wakes when a session has started or ended.
    pub(crate) fn changed(&self) -> watch::Receiver<u64> {
        self.0.table.changed()
    }

    /// Whether a control node is connected, or for how long it has been away. This node itself is always connected.
    pub(crate) fn presence(&self, node: NodeId) -> Presence {
        if node == self.me().node { Presence::Connected } else { self.0.table.presence(node) }
    }

    /// Whether a control node, or this one, has said that it is about to stop.
    pub(crate) fn is_leaving(&self, node: NodeId) -> bool {
        self.0.table.is_leaving(node)
    }

    /// Tells the other control nodes that this one is about to stop, so that its workers get another owner.
    pub(crate) async fn announce_leaving(&self) {
        self.0.table.note_leaving(self.me().node);
        let mut telling = JoinSet::new();
        for node in self.connected() {
            let peers = self.clone();
            telling.spawn(async move { peers.request(node, class::LEAVING, Bytes::new(), LEAVING).await });
        }
        while telling.join_next().await.is_some() {}
    }

    /// Sets which control nodes there are and where. A session with each of them is kept from now on.
    pub(crate) fn set_known(&self, nodes: BTreeMap<NodeId, Vec<ClusterUri>>) {
        self.0.table.set_known(&nodes.keys().copied().collect());
        self.0.known.send_if_modified(|known| {
            let differs = *known != nodes;
            *known = nodes;
            differs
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
        let session = self.session(node).ok_or_else(|| no_session(node))?;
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
        let session = self.session(node).ok_or_else(|| no_session(node))?;
        session.open(head, body).await
    }

    /// Dials every control node that discovery finds, and returns soon after the first has answered. Returns a sentence that says
    /// what came of it.
    pub(crate) async fn discover(&self) -> String {
        dial::discover(self).await
    }

    /// Closes all sessions, and waits at most `deadline` for their end.
    pub(crate) async fn stop(&self, deadline: Duration) {
        self.0.stop.cancel();
        for session in self.sessions() {
            session.close(Ending { reason: stopping(), retry_after: Some(STOPPING), go_to: Vec::new() });
        }
        self.0.tracker.close();
        let _ = tokio::time::timeout(deadline, self.0.tracker.wait()).await;
        // Both services hold this room in turn.
        *lock(&self.0.raft) = None;
        *lock(&self.0.others) = None;
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("connected", &self.connected()).finish_non_exhaustive()
    }
}

/// Runs a loop, and starts it anew after a panic: no other control node can be the end of it.
async fn keep_running<F: Future<Output = ()>>(name: &str, run: impl FnMut() -> F) {
    restart_on_panic(run, |pause| {
        tracing::error!(
            name,
            ?pause,
            "a loop that connects control nodes has panicked; it starts anew after a pause. Standard error holds the message: please report it"
        );
    })
    .await;
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn stopping() -> Failure {
    Failure::new(Code::Unavailable, "this control node is stopping")
}

fn no_session(node: NodeId) -> Failure {
    Failure::new(Code::Unavailable, format!("no session with control node {node} now"))
}

#[cfg(test)]
mod tests;
