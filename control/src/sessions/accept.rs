//! Accepts connections: listener → upgrade → handshake → a session for the peer's role.
//!
//! A worker's tunneled connection follows the same path from the handshake on. Nothing that a peer sends is trusted
//! before its handshake has succeeded. Each connection has its own task, so a slow peer does not delay others.

use super::client::ClientService;
use super::joiner::{self, JoinerService};
use super::live_sessions::LiveSessions;
use super::worker::{self, WorkerContext};
use super::{admission, credentials};
use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use crate::peers::Peers;
use crate::workers::redirect;
use longshore_transport::{
    AuthenticatedLink, Ending, Guesses, Identity, KnownCredential, Link, Listener, Pending, RefuseAll, Session,
    SessionOptions, Stream, Verifiers, server_handshake,
};
use longshore_wire::credential::{JOIN_TOKEN, Verifier};
use longshore_wire::handshake::Hello;
use longshore_wire::peer::Tunnel;
use longshore_wire::{NodeId, Role};
use std::net::SocketAddr;
use std::sync::Arc;

/// Accepts connections, and starts their sessions.
pub(crate) struct Acceptor {
    pub(crate) me: Identity,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) clients: ClientService,
    pub(crate) workers: Arc<WorkerContext>,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) live_sessions: LiveSessions,
    pub(crate) session: SessionOptions,
    /// Throttles wrong secrets across all connections, including tunnels and dialed workers.
    pub(crate) guesses: Guesses,
    /// The verifier of this node's own secret. A node that is still joining has no replicated credentials, but the
    /// other control nodes must be able to connect to it.
    pub(crate) own_verifier: Option<Arc<Verifier>>,
}

impl Verifiers for Acceptor {
    fn find(&self, credential: &str, node: NodeId) -> Option<KnownCredential> {
        let state = self.group.state();
        if let Some(token) = credential.strip_prefix(JOIN_TOKEN) {
            return state.join_token(token).map(credentials::known_token);
        }
        if let Some(stored) = state.credential(credential) {
            return Some(credentials::known(&state, stored, node));
        }
        let own_verifier = self.own_verifier.as_deref().filter(|verifier| verifier.credential == credential);
        own_verifier.cloned().map(KnownCredential::from)
    }

    fn unadmitted(&self, hello: &Hello) -> Vec<Verifier> {
        let state = self.group.state();
        admission::ticket_of(&state, hello).map(|ticket| state.unadmitted(hello.node, &ticket)).unwrap_or_default()
    }

    fn note_waiting(&self, hello: &Hello, remote: Option<SocketAddr>) {
        if let Some(ticket) = admission::ticket_of(&self.group.state(), hello) {
            self.lifecycle.spawn_work(admission::note_waiting(self.group.clone(), hello.node, ticket, remote));
        }
    }

    fn knows(&self, node: NodeId) -> bool {
        self.group.state().node(node).is_some()
    }

    fn guesses(&self) -> Option<&Guesses> {
        Some(&self.guesses)
    }
}

/// Runs the accept loop of one listener.
pub(crate) async fn listen(acceptor: Arc<Acceptor>, listener: Listener) {
    loop {
        match listener.accept().await {
            Ok(pending) => acceptor.lifecycle.spawn_work(receive(Arc::clone(&acceptor), pending)),
            Err(error) => {
                acceptor.lifecycle.fail("listener", format!("{}: {error}", listener.local_addr()));
                return;
            }
        }
    }
}

async fn receive(acceptor: Arc<Acceptor>, pending: Pending) {
    match pending.upgrade().await {
        // Boxed, so that the thousands of connections that may wait here do not yet allocate their handshake state.
        Ok(link) => Box::pin(acceptor.authenticate(link, None)).await,
        Err(error) => tracing::debug!(%error, "a connection failed before its handshake"),
    }
}

impl Acceptor {
    /// Accepts a worker's connection that another control node relays. Wrong proofs are throttled as if the worker had
    /// dialed this node directly.
    pub(crate) async fn accept_tunnel(&self, tunnel: Tunnel, stream: Stream) {
        let mut link = Link::tunnel(stream);
        link.info.remote = tunnel.origin;
        self.authenticate(link, Some(tunnel.worker)).await;
    }

    /// Runs the handshake and starts the session. If `tunnel_worker` is set, only that worker may connect.
    async fn authenticate(&self, link: Link, tunnelled: Option<NodeId>) {
        match server_handshake(link, &self.me, self).await {
            Ok(proven) if tunnelled.is_none_or(|worker| is_worker(&proven, worker)) => self.welcome(proven).await,
            Ok(proven) => tracing::warn!(
                node = %proven.peer.node, role = %proven.peer.role,
                "closing a tunnel that was opened for a different worker"
            ),
            // The handshake has already logged the rejected peer and the reason.
            Err(error) => {
                self.live_sessions.metrics.refused(&error);
                tracing::debug!(%error, "handshake failed");
            }
        }
    }

    /// Starts the session of an authenticated peer.
    pub(crate) async fn welcome(&self, proven: AuthenticatedLink) {
        // A worker's credential is bound only when it attaches, because `longshore doctor` connects without attaching.
        if proven.peer.role != Role::Worker
            && let Err(failure) = credentials::bind(&self.group, &proven.peer).await
        {
            tracing::warn!(node = %proven.peer.node, "session rejected: {failure}");
            return self.decline(proven, failure.into());
        }
        if proven.peer.role == Role::Control {
            return self.peers.adopt(proven);
        }
        if let Some(limit) = self.live_sessions.full() {
            tracing::warn!(node = %proven.peer.node, limit, "too many sessions (limits.sessions); the peer must retry or use another control node");
            let ending = redirect::full(&self.group.state(), self.me.node, &proven.peer, limit);
            return self.decline(proven, ending);
        }
        match proven.peer.role {
            Role::Worker => {
                let (session, serving) = worker::start(&self.workers, proven, self.session.clone());
                self.keep(session, serving);
            }
            Role::Joiner => {
                let service = JoinerService(self.group.clone());
                let session = Session::start(proven, self.session.clone(), Arc::new(service));
                self.keep(session.clone(), joiner::watch(session));
            }
            Role::Client | Role::Control => {
                tracing::info!(client = %proven.peer.node, carrier = %proven.peer.carrier, "client connected");
                let session = Session::start(proven, self.session.clone(), Arc::new(self.clients.clone()));
                self.keep(session.clone(), async move { drop(session.closed().await) });
            }
        }
    }

    /// Closes an authenticated connection, and sends the peer the reason.
    fn decline(&self, proven: AuthenticatedLink, ending: Ending) {
        Session::start(proven, self.session.clone(), Arc::new(RefuseAll)).close(ending);
    }

    /// Spawns `serve`, and keeps the session registered until it completes.
    fn keep(&self, session: Session, serving: impl Future<Output = ()> + Send + 'static) {
        let registered = self.live_sessions.register(&session);
        let redirect = Redirect { session, me: self.me.node, group: self.group.clone() };
        self.lifecycle.spawn_work(async move {
            serving.await;
            drop((registered, redirect));
        });
    }
}

/// Closes a session that is still open when this node stops, redirecting the peer to another control node.
struct Redirect {
    session: Session,
    me: NodeId,
    group: Group,
}

impl Drop for Redirect {
    fn drop(&mut self) {
        if !self.session.is_closed() {
            self.session.close(redirect::stopping(&self.group.state(), self.me, self.session.peer()));
        }
    }
}

fn is_worker(proven: &AuthenticatedLink, worker: NodeId) -> bool {
    proven.peer.role == Role::Worker && proven.peer.node == worker
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn futures_of_an_unauthenticated_connection_are_small() {
        fn pending_size<F: Future>(_: impl Fn(Arc<Acceptor>, Pending) -> F) -> usize {
            size_of::<F>()
        }
        fn handshake_size<'a, F: Future + 'a>(_: impl Fn(&'a Acceptor, Link, Option<NodeId>) -> F) -> usize {
            size_of::<F>()
        }
        let pending_bytes = pending_size(receive);
        let handshake_bytes = handshake_size(Acceptor::authenticate);
        assert!(pending_bytes <= 1024, "{pending_bytes} bytes before the handshake");
        assert!(handshake_bytes <= 4096, "{handshake_bytes} bytes during the handshake");
    }
}
