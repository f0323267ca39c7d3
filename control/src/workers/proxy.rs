//! The proxies of this node: one for each worker that it owns.
//!
//! ```text
//!  worker's session ── attach, report, detach ─▶ WorkerConnection ◀── session ── requests, logs
//!                                                       │ wakes
//!  ownership (the state has changed) ────────────────▶ Actor ── commands ──────▶ worker
//!                                                         └──── Raft commands ─▶ Raft group
//! ```
//!
//! This module owns the table of connections. A proxy holds nothing that cannot be rebuilt from the state and the
//! worker's next report. Requests to a worker take its session from the table and bypass the actor.
//!
//! **Invariant:** only a proxy reports a worker as not connected, and only with the epoch in which this node owns it.

mod actor;
mod archive;
mod clones;
mod commit;
mod connection;
mod directory;
mod lease;
mod report;
mod secrets;
mod step;

pub(crate) use connection::{AttachedSession, WorkerConnection};

use super::{ServiceCatalog, machines, redirect};
use crate::consensus::Group;
use crate::lifecycle::{Lifecycle, restart_on_panic};
use crate::metrics::write_gauges;
use crate::resources::blobs::{Blobs, Replication};
use crate::secret_keys::SecretKeys;
use longshore_state::State;
use longshore_transport::Session;
use longshore_wire::diagnostics::Diagnostics;
use longshore_wire::info::NodeSummary;
use longshore_wire::service::UpstreamUsage;
use longshore_wire::task::NodeState;
use longshore_wire::worker::{Moved, Report};
use longshore_wire::{Epoch, Failure, NodeId, class, encode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;
use tokio::sync::Semaphore;

/// The limit of concurrent archive transfers, across all proxies. It is high because a transfer over a slow link holds
/// its permit for hours.
const MAX_TRANSFERS: usize = 512;
/// The limit of task reports that are being committed at once, so that a user's write does not queue behind those of a
/// whole wave. A proxy that has to wait skips the statuses in between.
const MAX_REPORTS: usize = 64;
/// The number of proxies that are woken at once. Thousands would keep every request waiting until they have run.
const WAKE_BATCH: usize = 16;

/// The connection state of each worker that has a proxy on this node.
type Connections = HashMap<NodeId, Arc<WorkerConnection>>;

/// A handle to this control node's proxies: one actor for each worker that it manages. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Proxies {
    options: Arc<ProxyOptions>,
    transfer_permits: Arc<Semaphore>,
    report_permits: Arc<Semaphore>,
    connections: Arc<RwLock<Connections>>,
    catalog: Arc<ServiceCatalog>,
}

/// The dependencies and settings that all proxies of a node share.
#[derive(Debug)]
pub(crate) struct ProxyOptions {
    pub(crate) me: NodeId,
    pub(crate) group: Group,
    pub(crate) blobs: Blobs,
    pub(crate) replication: Arc<Replication>,
    pub(crate) secret_keys: SecretKeys,
    pub(crate) lifecycle: Lifecycle,
    /// A worker that has not attached within this time is reported as not connected.
    pub(crate) attach_grace: Duration,
}

impl Collector for Proxies {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let state = self.options.group.state();
        let connected = state.nodes().workers().filter(|worker| worker.state != NodeState::NotConnected).count();
        let clones = state.nodes().workers().filter(|worker| worker.clone.is_some()).count();
        let gauges = [
            ("longshore_workers", "Number of workers in the cluster.", Some(state.nodes().workers().count() as u64)),
            ("longshore_workers_connected", "Number of connected workers in the cluster.", Some(connected as u64)),
            (
                "longshore_clone_alarms",
                "Number of workers whose node id is also used by a second live process.",
                Some(clones as u64),
            ),
            (
                "longshore_proxies_connected",
                "Number of connected workers that this node owns.",
                Some(self.sessions().len() as u64),
            ),
        ];
        write_gauges(&mut encoder, gauges)?;
        machines::write_metrics(self, &mut encoder)
    }
}

impl Proxies {
    pub(crate) fn new(options: ProxyOptions) -> Self {
        let transfers = Arc::new(Semaphore::new(MAX_TRANSFERS));
        Self {
            options: Arc::new(options),
            transfer_permits: transfers,
            report_permits: Arc::new(Semaphore::new(MAX_REPORTS)),
            connections: Arc::default(),
            catalog: Arc::default(),
        }
    }

    /// Locks the map of worker connections for reading.
    fn read(&self) -> RwLockReadGuard<'_, Connections> {
        self.connections.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the map of worker connections for writing.
    fn write(&self) -> RwLockWriteGuard<'_, Connections> {
        self.connections.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the live session of a worker that this node owns.
    pub(crate) fn attached(&self, worker: NodeId) -> Option<AttachedSession> {
        self.read().get(&worker)?.attached()
    }

    pub(crate) fn add_unmanaged_tasks(&self, state: &longshore_state::State, report: &mut Diagnostics) {
        self.read().values().for_each(|connection| connection.add_unmanaged_tasks(state, report));
    }

    /// Returns the last report of a worker that this node owns.
    pub(crate) fn report(&self, worker: NodeId) -> Option<Report> {
        self.read().get(&worker)?.view().report
    }

    /// Whether the state shows a worker of this node as connected, although it has not attached since this node
    /// started or became its owner. The proxy reports that only after a grace period, so that no task moves needlessly.
    pub(crate) fn awaits(&self, state: &longshore_state::State, worker: &longshore_state::Node) -> bool {
        worker.via.is_some()
            && state.nodes().owner_of(worker.id).is_some_and(|(owner, _)| owner == self.options.me)
            && self.read().get(&worker.id).is_none_or(|connection| !connection.was_attached())
    }

    /// The live sessions with this node's workers.
    pub(crate) fn sessions(&self) -> Vec<(NodeId, Session)> {
        let session =
            |(worker, connection): (&NodeId, &Arc<WorkerConnection>)| Some((*worker, connection.attached()?.session));
        self.read().iter().filter_map(session).collect()
    }

    /// The machine summaries of this node's workers.
    pub(crate) fn machine_summaries(&self) -> Vec<Arc<NodeSummary>> {
        self.read().values().filter_map(|connection| connection.summary()).collect()
    }

    /// Adds the machine faults of the workers that the state shows as connected. That includes those whose session has
    /// just closed, which no other problem names until their grace period ends.
    pub(crate) fn add_machine_faults(&self, state: &longshore_state::State, report: &mut Diagnostics) {
        for (worker, connection) in self.read().iter() {
            if state.nodes().node(*worker).is_some_and(|node| node.via.is_some()) {
                connection.add_machine_faults(report);
            }
        }
    }

    /// The index of services that the proxies share.
    pub(crate) fn catalog(&self) -> &ServiceCatalog {
        &self.catalog
    }

    /// Makes the proxies of these workers compute their service directories again.
    pub(crate) fn mark_directories_outdated(&self, workers: &BTreeSet<NodeId>) {
        let connections = self.read();
        for connection in workers.iter().filter_map(|worker| connections.get(worker)) {
            connection.mark_directory_outdated();
        }
    }

    /// How the tasks of this node's connected workers use services.
    pub(crate) fn service_usage(&self) -> Vec<(NodeId, Arc<[UpstreamUsage]>)> {
        self.read().iter().filter_map(|(worker, connection)| Some((*worker, connection.usage()?))).collect()
    }

    /// The number of workers for which this control node runs a proxy.
    pub(super) fn count(&self) -> usize {
        self.read().len()
    }

    /// The state that this node has applied.
    pub(super) fn state(&self) -> Arc<State> {
        self.options.group.state()
    }

    /// Returns the ownership epoch, which changes when the worker is reassigned, if this control node manages the
    /// worker.
    pub(crate) fn owned_epoch(&self, worker: NodeId) -> Option<Epoch> {
        let state = self.options.group.state();
        state.nodes().node(worker)?;
        state.nodes().owner_of(worker).filter(|(owner, _)| *owner == self.options.me).map(|(_, epoch)| epoch)
    }

    /// Hands a worker's session to its proxy. Returns `None` if this node no longer owns the worker.
    pub(crate) fn attach(
        &self,
        worker: NodeId,
        attached: AttachedSession,
        report: Report,
    ) -> Option<Arc<WorkerConnection>> {
        let mut connections = self.write();
        self.owned_epoch(worker)?;
        let connection = self.get_or_spawn(&mut connections, worker);
        // Attach under the lock: a proxy that retired in between would never see this session.
        connection.attach(attached, report);
        Some(connection)
    }

    /// Ensures that every worker of this node has a proxy, and wakes the proxies of the `changed` workers, or all
    /// proxies.
    pub(crate) async fn refresh(&self, changed: Option<BTreeSet<NodeId>>) {
        // Include the proxies of workers that were just removed, so that they exit.
        let all = || self.read().keys().copied().chain(self.state().nodes().workers().map(|it| it.id)).collect();
        for workers in Vec::from_iter(changed.unwrap_or_else(all)).chunks(WAKE_BATCH) {
            self.wake_or_spawn(workers);
            tokio::task::yield_now().await;
        }
    }

    fn wake_or_spawn(&self, workers: &[NodeId]) {
        let state = self.state();
        let mut missing = Vec::new();
        {
            let connections = self.read();
            for &worker in workers {
                match connections.get(&worker) {
                    Some(connection) => connection.wake_proxy(),
                    None if state.nodes().owner_of(worker).is_some_and(|(owner, _)| owner == self.options.me) => {
                        missing.push(worker);
                    }
                    None => (),
                }
            }
        }
        missing.retain(|worker| state.nodes().node(*worker).is_some_and(|node| node.is_worker()));
        if !missing.is_empty() {
            let mut connections = self.write();
            for worker in missing {
                self.get_or_spawn(&mut connections, worker);
            }
        }
    }

    /// Returns a worker's connection. If there is none, creates it and spawns its proxy.
    fn get_or_spawn(&self, connections: &mut Connections, worker: NodeId) -> Arc<WorkerConnection> {
        let start = || {
            let connection = Arc::new(WorkerConnection::new(worker));
            let proxies = self.clone();
            let actor_connection = Arc::clone(&connection);
            let run_actor = move || actor::Actor::new(proxies.clone(), Arc::clone(&actor_connection)).run();
            self.options.lifecycle.spawn_task(supervise(Arc::clone(&connection), run_actor));
            connection
        };
        Arc::clone(connections.entry(worker).or_insert_with(start))
    }

    /// Removes a worker's proxy unless this node owns the worker again, and returns whether it did. The lock makes this
    /// mutually exclusive with [`Proxies::attach`], so every attached session has a proxy.
    fn retire(&self, worker: NodeId) -> bool {
        let mut connections = self.write();
        if self.owned_epoch(worker).is_some() {
            return false;
        }
        connections.remove(&worker);
        true
    }

    /// Notifies a worker that this node is cut off, with the addresses of other control nodes; or that it has
    /// recovered.
    async fn notify_cut_off(&self, worker: NodeId, session: &Session, is_cut_off: bool) -> Result<(), Failure> {
        let addresses = if is_cut_off {
            redirect::redirect_addresses(&self.options.group.state(), self.options.me, worker)
        } else {
            Vec::new()
        };
        session.notify(class::CUT_OFF, encode(&addresses)).await
    }

    /// Notifies a worker that another control node now manages it.
    pub(crate) async fn notify_moved(&self, worker: NodeId, session: &Session) {
        let state = self.options.group.state();
        let owner = state.nodes().owner_of(worker).and_then(|(owner, _)| state.nodes().node(owner));
        let Some(owner) = owner else { return };
        let moved = Moved { owner: owner.id, name: owner.name.clone(), addresses: owner.addresses.to_vec() };
        if let Err(failure) = session.notify(class::MOVED, encode(&moved)).await {
            tracing::debug!(%worker, %failure, "worker disconnected before it was notified of its new owner");
        }
    }
}

/// Runs a worker's proxy. A panic affects only this worker: the proxy and the worker's session restart after a delay.
async fn supervise<F: Future<Output = ()>>(connection: Arc<WorkerConnection>, proxy: impl FnMut() -> F) {
    restart_on_panic(proxy, |delay| {
        tracing::error!(
            worker = %connection.worker(),
            ?delay,
            "the proxy of this worker panicked and will restart after a delay; other workers are not affected. The panic message is on standard error: please report it"
        );
        connection.restart(delay);
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_transport::{
        Identity, Keyring, RejectAll, Secret, SessionOptions, client_handshake, make_verifier, memory_pair,
        server_handshake,
    };
    use longshore_wire::credential::MIN_ITERATIONS;
    use longshore_wire::{RequestId, Role};
    use tokio::sync::watch;
    use tokio::time::timeout;

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    /// Returns the worker's end and the control node's end of a session.
    async fn session_pair(worker: NodeId) -> (Session, Session) {
        let secret = || Secret::from_bytes(b"a secret of the workers").unwrap();
        let verifier = make_verifier(&secret(), "worker", Role::Worker, MIN_ITERATIONS);
        let find = |_: &str| Some(verifier.clone());
        let identity = |node, role| Identity::new(node, role, "test", "0");
        let worker = identity(worker, Role::Worker);
        let control = identity(NodeId::from(9), Role::Control);
        let keyring = Keyring::new(secret(), "worker".to_owned());
        let (client, server) = memory_pair();
        let (client, server) =
            tokio::join!(client_handshake(client, &worker, &keyring), server_handshake(server, &control, &find));
        let start = |link| Session::start(link, SessionOptions::default(), Arc::new(RejectAll));
        (start(client.unwrap()), start(server.unwrap()))
    }

    #[tokio::test]
    async fn panicking_proxy_restarts_without_stopping_the_node() {
        let (lifecycle, _requests) = Lifecycle::new();
        let connection = Arc::new(WorkerConnection::new(NodeId::from(1)));
        let (worker, session) = session_pair(NodeId::from(1)).await;
        let attached =
            AttachedSession { id: 1, boot: RequestId::from_u128(1), level: 2, platform: Default::default(), session };
        connection.attach(attached, Report { state: NodeState::Ready, tasks: vec![], archives: vec![] });
        let (count, mut starts) = watch::channel(0);
        let proxy = move || {
            count.send_modify(|count| *count += 1);
            let is_first = *count.borrow() == 1;
            async move {
                assert!(!is_first, "simulated panic in the proxy");
                std::future::pending().await
            }
        };
        lifecycle.spawn_task(supervise(Arc::clone(&connection), proxy));
        let close_reason = timeout(TEST_TIMEOUT, worker.closed()).await.unwrap();
        assert!(close_reason.retry_after.is_some_and(|delay| !delay.is_zero()), "{close_reason:?}");
        assert!(connection.attached().is_none());
        timeout(TEST_TIMEOUT, starts.wait_for(|starts| *starts == 2)).await.unwrap().unwrap();
        assert!(timeout(Duration::ZERO, lifecycle.stopped()).await.is_err(), "the control node must keep running");
    }
}
