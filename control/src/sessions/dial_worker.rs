//! Dials workers that listen: on an operator's request, and whenever a worker that this node owns has published an
//! address and has no session.
//!
//! The worker authenticates first, as if it had dialed. It then attaches, and is accepted or redirected like any other.

use super::Acceptor;
use crate::workers::Proxies;
use longshore_discovery::{Discovery, DiscoveryError};
use longshore_spawn::JoinSet;
use longshore_transport::{AuthenticatedLink, Backoff, DialOptions, DialRace, Link, Peer, server_handshake};
use longshore_wire::{ClusterUri, Code, Failure, NodeId, Role};
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, interval};

/// The interval between scans for workers without a session.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A worker is dialed only after this time, in which it would reconnect if it can dial out.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_DIALS: usize = 32;
/// The initial backoff between attempts to dial one worker.
const DIAL_BACKOFF_BASE: Duration = Duration::from_secs(1);
/// The maximum backoff between attempts to dial one worker.
const DIAL_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Dials workers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WorkerDialer {
    pub(crate) acceptor: Arc<Acceptor>,
    pub(crate) discovery: Discovery,
    pub(crate) dial_options: DialOptions,
    pub(crate) proxies: Proxies,
}

impl fmt::Debug for WorkerDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerDialer").finish_non_exhaustive()
    }
}

/// The state of the attempts to dial a disconnected worker that this control node manages.
struct DialState {
    is_dialing: bool,
    backoff: Backoff,
    next_attempt_at: Instant,
    /// The last dial error, so that a repeated error is logged only at debug level.
    last_failure: String,
}

impl WorkerDialer {
    /// Dials these addresses until a worker has authenticated, and starts its session.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the addresses do not resolve, [`Code::Unavailable`] if no endpoint responds, and
    /// [`Code::Unauthenticated`] if the peer is not a worker of this cluster, or not the expected one.
    pub(crate) async fn connect(&self, uris: &[ClusterUri], expected: Option<NodeId>) -> Result<Peer, Failure> {
        let resolved = self.discovery.resolve_all(uris).await.map_err(|error| {
            let code = match error {
                DiscoveryError::NotFound { .. } => Code::NotFound,
                _ => Code::Unavailable,
            };
            Failure::new(code, error.to_string())
        })?;
        let mut failures = BTreeSet::new();
        let mut code = Code::Unavailable;
        let mut race = DialRace::new(resolved.endpoints, &self.dial_options.clone().preferring_direct());
        while let Some(attempt) = race.next().await {
            let link = match attempt.result {
                Ok(link) => link,
                Err(error) => {
                    failures.insert(error.to_string());
                    continue;
                }
            };
            match self.authenticate(link, expected).await {
                Ok(authenticated) => {
                    let peer = authenticated.peer.clone();
                    let acceptor = Arc::clone(&self.acceptor);
                    self.acceptor.lifecycle.spawn_task(async move { acceptor.start_session(authenticated).await });
                    return Ok(peer);
                }
                Err(error) => {
                    code = error.code;
                    failures.insert(format!("{}: {error}", attempt.endpoint));
                }
            }
        }
        Err(Failure::new(code, failures.into_iter().collect::<Vec<_>>().join("; ")))
    }

    async fn authenticate(&self, link: Link, expected: Option<NodeId>) -> Result<AuthenticatedLink, Failure> {
        let rejected = |reason: String| Failure::new(Code::Unauthenticated, reason);
        let handshake = server_handshake(link, &self.acceptor.me, &*self.acceptor).await;
        let authenticated = handshake.map_err(|error| rejected(error.to_string()))?;
        let Peer { node, role, .. } = authenticated.peer;
        if role != Role::Worker || expected.is_some_and(|expected| expected != node) {
            return Err(rejected(format!("found {role} node {node} at this address instead of the expected worker")));
        }
        Ok(authenticated)
    }

    /// Periodically dials this node's disconnected workers.
    pub(crate) async fn run(self) {
        let mut dial_states: HashMap<NodeId, DialState> = HashMap::new();
        let mut dials: JoinSet<(NodeId, Result<Peer, Failure>)> = JoinSet::new();
        let mut scan = interval(SCAN_INTERVAL);
        loop {
            tokio::select! {
                Some(Ok((worker, result))) = dials.join_next() => {
                    if let Some(entry) = dial_states.get_mut(&worker) {
                        entry.record_result(worker, result);
                    }
                }
                _ = scan.tick() => {
                    let addresses = self.disconnected_workers();
                    dial_states.retain(|worker, _| addresses.contains_key(worker));
                    for (worker, addresses) in addresses {
                        let entry = dial_states.entry(worker).or_insert_with(DialState::new);
                        if entry.is_dialing || entry.next_attempt_at > Instant::now() || dials.len() >= MAX_CONCURRENT_DIALS {
                            continue;
                        }
                        entry.is_dialing = true;
                        let this = self.clone();
                        dials.spawn(async move { (worker, this.connect(&addresses, Some(worker)).await) });
                    }
                }
            }
        }
    }

    /// Returns the addresses of this node's workers that have published any and have no session.
    fn disconnected_workers(&self) -> HashMap<NodeId, Vec<ClusterUri>> {
        // A partitioned node may no longer own its workers.
        if !self.acceptor.group.is_fresh() {
            return HashMap::new();
        }
        let state = self.acceptor.group.state();
        let proxies = &self.proxies;
        let disconnected = state.nodes().iter().filter(|worker| {
            !worker.addresses.is_empty()
                && !worker.is_control()
                && proxies.owned_epoch(worker.id).is_some()
                && proxies.attached(worker.id).is_none()
        });
        disconnected.map(|worker| (worker.id, worker.addresses.to_vec())).collect()
    }
}

impl DialState {
    fn new() -> Self {
        let backoff = Backoff::new(DIAL_BACKOFF_BASE, DIAL_BACKOFF_MAX);
        Self {
            is_dialing: false,
            backoff,
            next_attempt_at: Instant::now() + RECONNECT_GRACE,
            last_failure: String::new(),
        }
    }

    fn record_result(&mut self, worker: NodeId, result: Result<Peer, Failure>) {
        self.is_dialing = false;
        self.next_attempt_at = Instant::now() + self.backoff.next();
        let Err(Failure { message, .. }) = result else { return };
        if self.last_failure == message {
            tracing::debug!(%worker, message, "worker is still unreachable");
        } else {
            tracing::info!(%worker, message, "worker has no session and is unreachable at its published address");
            self.last_failure = message;
        }
    }
}
