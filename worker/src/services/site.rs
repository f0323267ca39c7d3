//! Direct sessions between the workers of one site, which carry connections to services without the control nodes.
//!
//! ```text
//! connect ─▶ peer: dial on first use ══ TLS, pair secret ══ listener ─▶ handler ─▶ provider
//! ```
//!
//! The directory says who the peers are, what they provide, and for which apps they may connect. Either side of a
//! session opens streams. The sessions with a peer close when it leaves the directory or its secret changes.

mod addresses;
mod handler;
mod listener;
mod peer;
#[cfg(test)]
mod tests;

pub(crate) use listener::SiteListener;

use super::directory::{Directory, find_entry};
use super::provider::{Providers, Rotation};
use crate::background::Background;
use crate::socket::CurrentSession;
use longshore_transport::{Identity, Session, SessionOptions, Stream, stream_failure};
use longshore_wire::service::{CONNECTED, Connect, PairSecret, ServiceDirectory, SitePeer};
use longshore_wire::{Code, Failure, NodeId, class, encode};
use peer::{Need, Peer};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use tokio::time::Instant;

/// The interval between pings on a direct session. They stay within the site, so a metered link does not change it.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A direct session closes after this much silence.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(6);
/// The time for trying all peers for one connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);
/// The number of peers that one connection dials at once, so that it waits for several dead ones only once.
const MAX_PARALLEL_DIALS: usize = 8;
/// How often a peer is dialed until it has confirmed a new secret.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);

/// The dependencies of a [`Site`].
pub(crate) struct SiteOptions {
    pub(crate) identity: Identity,
    /// The options of the session with the owner. Direct sessions share its budgets.
    pub(crate) session_options: SessionOptions,
    pub(crate) listener: Option<SiteListener>,
    pub(crate) directory: Directory,
    pub(crate) providers: Providers,
    /// The session over which the listener's addresses are announced.
    pub(crate) owner_session: watch::Receiver<CurrentSession>,
}

/// Why no direct connection was established.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DirectError {
    /// No other worker of the site provides the service.
    NoProvider,
    /// A provider's worker was reached, and refused the connection.
    Refused(Failure),
    /// No provider's worker could be reached, for this reason.
    Unreachable(String),
}

/// This worker's sessions with the other workers of its site. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Site(Arc<Inner>);

struct Inner {
    identity: Identity,
    session_options: SessionOptions,
    directory: Directory,
    providers: Providers,
    /// The peers that this worker has dialed or accepted.
    peers: Mutex<HashMap<NodeId, Arc<Peer>>>,
    rotation: Rotation,
    background: Background,
}

impl Site {
    /// Spawns the loops that accept peers, announce the listener's addresses, and follow the directory.
    pub(crate) fn start(options: SiteOptions, background: &Background) -> Self {
        let SiteOptions { identity, session_options, listener, directory, providers, owner_session } = options;
        let site = Self(Arc::new(Inner {
            identity,
            session_options: SessionOptions {
                ping_interval: PING_INTERVAL,
                liveness_timeout: LIVENESS_TIMEOUT,
                traffic: Arc::default(),
                ..session_options
            },
            directory,
            providers,
            peers: Mutex::default(),
            rotation: Rotation::default(),
            background: background.clone(),
        }));
        background.tracker.spawn(site.clone().follow_directory());
        site.spawn(site.clone().confirm_secrets());
        match listener {
            Some(listener) => background.spawn("site listener", listener.serve(site.clone(), owner_session)),
            None => site.spawn(addresses::announce_none(site.0.directory.subscribe(), owner_session)),
        }
        site
    }

    /// Opens a connection to a provider on another worker of the site. Returns once the provider has accepted it.
    ///
    /// # Errors
    /// Fails if no peer accepts the connection within 6 s.
    pub(crate) async fn connect(&self, request: &Connect) -> Result<Stream, DirectError> {
        let directory = self.0.directory.get();
        let mut error = DirectError::NoProvider;
        let mut peers = Vec::new();
        for entry in directory.peers.iter().filter(|entry| is_candidate(entry, request)) {
            match self.usable_peer(entry) {
                Ok(peer) => peers.push((entry, peer)),
                Err(reason) => error = cannot_reach(entry, &reason),
            }
        }
        self.0.rotation.rotate(&request.upstream.service, &mut peers);
        for (_, peer) in peers.iter().take(MAX_PARALLEL_DIALS) {
            peer.dial(self, Need::Connection);
        }
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        for (entry, peer) in peers {
            let attempt = tokio::time::timeout_at(deadline, peer.open(self, request)).await;
            match attempt.unwrap_or_else(|_| Err("it did not answer in time".to_owned())) {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(failure)) => error = DirectError::Refused(failure),
                Err(_) if matches!(error, DirectError::Refused(_)) => {}
                Err(reason) => error = cannot_reach(entry, &reason),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(error)
    }

    /// Returns the peer of a directory entry, or the reason why trying it is pointless now.
    fn usable_peer(&self, entry: &SitePeer) -> Result<Arc<Peer>, String> {
        if entry.addresses.is_empty() {
            return Err("it does not listen for its site, because worker.site_listen is not set".to_owned());
        }
        let peer = self.peer(entry.node).ok_or("the cluster has not issued a secret for the two workers yet")?;
        peer.check_reachable()?;
        Ok(peer)
    }

    /// Returns the peer with this id, if the directory has a secret for it.
    fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        // The directory is read under the lock, so that `follow_directory` cannot miss a peer that is added here.
        let mut peers = self.peers();
        let directory = self.0.directory.get();
        let secret = find_secret(&directory, node)?;
        let peer = peers.entry(node).or_insert_with(|| Peer::new(node, secret.clone()));
        if peer.secret != *secret {
            std::mem::replace(peer, Peer::new(node, secret.clone())).remove(&no_longer_a_peer());
        }
        Some(Arc::clone(peer))
    }

    fn peers(&self) -> MutexGuard<'_, HashMap<NodeId, Arc<Peer>>> {
        self.0.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the sessions that the directory no longer permits, and all of them when the worker stops.
    async fn follow_directory(self) {
        let mut changes = self.0.directory.subscribe();
        changes.mark_changed();
        while let Some(Ok(())) = self.0.background.stop.run_until_cancelled(changes.changed()).await {
            let mut peers = self.peers();
            let directory = self.0.directory.get();
            for (_, peer) in peers.extract_if(|node, peer| find_secret(&directory, *node) != Some(&peer.secret)) {
                peer.remove(&no_longer_a_peer());
            }
        }
        for (_, peer) in self.peers().drain() {
            peer.remove(&Failure::new(Code::Unavailable, "the worker has stopped"));
        }
    }

    /// Dials the peers that have not proved their new secret. Otherwise the previous secrets of a pair without traffic
    /// would stay valid.
    async fn confirm_secrets(self) {
        let is_unconfirmed = |entry: &SitePeer| !entry.previous_secrets.is_empty() && !entry.addresses.is_empty();
        let mut changes = self.0.directory.subscribe();
        while changes.wait_for(|directory| directory.peers.iter().any(is_unconfirmed)).await.is_ok() {
            tokio::time::sleep(CONFIRM_INTERVAL).await;
            let directory = self.0.directory.get();
            for entry in &directory.peers {
                if is_unconfirmed(entry)
                    && let Some(peer) = self.peer(entry.node)
                {
                    peer.confirm_secret(&self).await;
                }
            }
        }
    }

    /// Dials the listening peers that use this worker's services. They then connect over those sessions, which they
    /// need if this worker's address has changed while no control node could tell them.
    fn dial_users(&self) {
        let directory = self.0.directory.get();
        let users = directory.peers.iter().filter(|entry| !entry.apps.is_empty() && !entry.addresses.is_empty());
        for peer in users.filter_map(|entry| self.peer(entry.node)) {
            peer.dial(self, Need::Precaution);
        }
    }

    /// Runs a future until it finishes or the worker stops.
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.0.background.spawn_task(future);
    }
}

/// Opens a service stream, and waits without a deadline until a provider has accepted it.
///
/// # Errors
/// Returns the refusal, or the failure of the session.
pub(crate) async fn open_stream(session: &Session, request: &Connect) -> Result<Stream, Failure> {
    let mut stream = session.open(class::SERVICE, encode(request)).await?;
    let unexpected = || Failure::new(Code::Unavailable, "the provider's worker did not confirm the connection");
    match stream.read_u8().await {
        Ok(CONNECTED) => Ok(stream),
        Ok(_) => Err(unexpected()),
        Err(error) => Err(stream_failure(&error).cloned().unwrap_or_else(unexpected)),
    }
}

/// Whether a peer provides the requested service, and the request does not name another worker.
fn is_candidate(entry: &SitePeer, request: &Connect) -> bool {
    let Connect { upstream, node, .. } = request;
    let is_requested = |(service, instance): &(String, String)| {
        *service == upstream.service && upstream.instance.as_ref().is_none_or(|name| name == instance)
    };
    entry.provides.iter().any(is_requested)
        && node.as_ref().is_none_or(|node| *node == entry.name || node.parse().is_ok_and(|id: NodeId| id == entry.node))
}

fn find_secret(directory: &ServiceDirectory, node: NodeId) -> Option<&PairSecret> {
    find_entry(directory, node)?.secret.as_ref()
}

fn cannot_reach(entry: &SitePeer, reason: &str) -> DirectError {
    DirectError::Unreachable(format!("cannot reach worker '{}' directly: {reason}", entry.name))
}

fn no_longer_a_peer() -> Failure {
    Failure::new(Code::Unavailable, "the cluster has revoked or replaced the secret of these two workers")
}
