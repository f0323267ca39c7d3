//! Dials workers that listen: on an operator's request, and whenever a worker that this node owns has published an
//! address and has no session.
//!
//! The worker authenticates first, as if it had dialed. It then attaches, and is accepted or redirected like any other.

use super::Acceptor;
use crate::workers::Proxies;
use longshore_discovery::{Discovery, DiscoveryError};
use longshore_transport::{AuthenticatedLink, Backoff, DialOptions, Link, Peer, Race, server_handshake};
use longshore_wire::{ClusterUri, Code, Failure, NodeId, Role};
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

/// The interval between scans for workers without a session.
const CHECK: Duration = Duration::from_secs(1);
/// A worker is dialed only after this time, in which it would reconnect if it can dial out.
const GRACE: Duration = Duration::from_secs(3);
const MAX_AT_ONCE: usize = 32;
/// The bounds of the backoff between attempts to dial one worker.
const DIAL_BACKOFF_BASE: Duration = Duration::from_secs(1);
const DIAL_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Dials workers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct WorkerDialler {
    pub(crate) acceptor: Arc<Acceptor>,
    pub(crate) discovery: Discovery,
    pub(crate) dial: DialOptions,
    pub(crate) proxies: Proxies,
}

impl fmt::Debug for WorkerDialler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkerDialer").finish_non_exhaustive()
    }
}

/// The dial state of a worker that this node owns and that has no session.
struct Absent {
    is_dialled: bool,
    backoff: Backoff,
    next: Instant,
    last_failure: String,
}

impl WorkerDialler {
    /// Dials these addresses until a worker has authenticated, and starts its session.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the addresses do not resolve, [`Code::Unavailable`] if no endpoint responds, and
    /// [`Code::Unauthenticated`] if the peer is not a worker of this cluster, or not the expected one.
    pub(crate) async fn connect(&self, uris: &[ClusterUri], expected: Option<NodeId>) -> Result<Peer, Failure> {
        let found = self.discovery.resolve_all(uris).await.map_err(|error| {
            let code = match error {
                DiscoveryError::NotFound { .. } => Code::NotFound,
                _ => Code::Unavailable,
            };
            Failure::new(code, error.to_string())
        })?;
        let mut failures = BTreeSet::new();
        let mut code = Code::Unavailable;
        let mut race = Race::new(found.endpoints, &self.dial);
        while let Some(dialled) = race.next().await {
            let link = match dialled.result {
                Ok(link) => link,
                Err(error) => {
                    failures.insert(error.to_string());
                    continue;
                }
            };
            match self.authenticate(link, expected).await {
                Ok(proven) => {
                    let peer = proven.peer.clone();
                    let acceptor = Arc::clone(&self.acceptor);
                    self.acceptor.lifecycle.spawn_work(async move { acceptor.welcome(proven).await });
                    return Ok(peer);
                }
                Err(error) => {
                    code = Code::Unauthenticated;
                    failures.insert(format!("{}: {error}", dialled.endpoint));
                }
            }
        }
        Err(Failure::new(code, failures.into_iter().collect::<Vec<_>>().join("; ")))
    }

    async fn authenticate(&self, link: Link, expected: Option<NodeId>) -> Result<AuthenticatedLink, String> {
        let proven =
            server_handshake(link, &self.acceptor.me, &*self.acceptor).await.map_err(|error| error.to_string())?;
        let Peer { node, role, .. } = proven.peer;
        if role != Role::Worker || expected.is_some_and(|expected| expected != node) {
            return Err(format!("found {role} node {node} at this address instead of the expected worker"));
        }
        Ok(proven)
    }

    /// Periodically dials this node's disconnected workers.
    pub(crate) async fn run(self) {
        let mut absent: HashMap<NodeId, Absent> = HashMap::new();
        let mut dialling: JoinSet<(NodeId, Result<Peer, Failure>)> = JoinSet::new();
        let mut check = interval(CHECK);
        loop {
            tokio::select! {
                Some(Ok((worker, result))) = dialling.join_next() => {
                    if let Some(entry) = absent.get_mut(&worker) {
                        entry.finish(worker, result);
                    }
                }
                _ = check.tick() => {
                    let addresses = self.absent_workers();
                    absent.retain(|worker, _| addresses.contains_key(worker));
                    for (worker, addresses) in addresses {
                        let entry = absent.entry(worker).or_insert_with(Absent::new);
                        if entry.is_dialled || entry.next > Instant::now() || dialling.len() >= MAX_AT_ONCE {
                            continue;
                        }
                        entry.is_dialled = true;
                        let this = self.clone();
                        dialling.spawn(async move { (worker, this.connect(&addresses, Some(worker)).await) });
                    }
                }
            }
        }
    }

    /// Returns the addresses of this node's workers that have published any and have no session.
    fn absent_workers(&self) -> HashMap<NodeId, Vec<ClusterUri>> {
        // A partitioned node may no longer own its workers.
        if !self.acceptor.group.is_fresh() {
            return HashMap::new();
        }
        let state = self.acceptor.group.state();
        let proxies = &self.proxies;
        let absent = state.workers().filter(|worker| {
            !worker.is_control()
                && !worker.addresses.is_empty()
                && proxies.owned(worker.id).is_some()
                && proxies.attached(worker.id).is_none()
        });
        absent.map(|worker| (worker.id, worker.addresses.to_vec())).collect()
    }
}

impl Absent {
    fn new() -> Self {
        let backoff = Backoff::new(DIAL_BACKOFF_BASE, DIAL_BACKOFF_MAX);
        Self { is_dialled: false, backoff, next: Instant::now() + GRACE, last_failure: String::new() }
    }

    fn finish(&mut self, worker: NodeId, result: Result<Peer, Failure>) {
        self.is_dialled = false;
        self.next = Instant::now() + self.backoff.next();
        let Err(Failure { message, .. }) = result else { return };
        if self.last_failure == message {
            tracing::debug!(%worker, message, "worker is still unreachable");
        } else {
            tracing::info!(%worker, message, "worker has no session and is unreachable at its published address");
            self.last_failure = message;
        }
    }
}
