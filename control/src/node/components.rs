//! Wires up a control node: creates its components, and spawns its long-running loops.

use super::sockets::{Sockets, serve_api};
use super::{MIN_STOP_TIMEOUT, leave};
use crate::api::{self, ApiListener};
use crate::consensus::{self, Group, GroupError};
use crate::diagnostics::{DiagnosticsCollector, QuorumWatch};
use crate::leader::LeaderContext;
use crate::lifecycle::{LeaveRequest, Lifecycle};
use crate::options::{Bootstrap, Timers};
use crate::peers::Peers;
use crate::problems::Problems;
use crate::queue::{QueueContext, QueueDispatcher};
use crate::rejections::Rejections;
use crate::resources::audit;
use crate::resources::blobs::{Blobs, Replication};
use crate::resources::files::Files;
use crate::resources::history::History;
use crate::resources::kv::Kv;
use crate::resources::snapshot_schedule::Schedule;
use crate::resources::topics::Topics;
use crate::resources::upgrade::ControlUpgrader;
use crate::secret_keys::SecretKeys;
use crate::services::Services;
use crate::sessions::{
    self, Acceptor, ClientHandler, ControlHandler, CredentialUsage, LiveSessions, WorkerContext, WorkerDialer,
};
use crate::workers::{
    self, Attacher, FanOut, Logs, Proxies, ProxyOptions, UsageCollector, WorkerHandover, WorkerRequests, WorkerRouter,
};
use longshore_discovery::Discovery;
use longshore_storage::DiskSpace;
use longshore_transport::{Budget, DialOptions, Identity, ProofThrottle, SessionOptions, StreamBudget};
use longshore_upgrade::Upgrader;
use longshore_wire::credential::Verifier;
use longshore_wire::peer::Join;
use prometheus_client::registry::Registry;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Stream limit of a session between two control nodes. It is high because the session carries the tunnels of many
/// workers.
const MAX_PEER_STREAMS: u32 = 4096;
/// Limit of concurrent requests in such a session, which also forwards the requests of many workers.
const MAX_PEER_REQUESTS: u32 = 16 * 1024;
/// Memory budget for sessions with other control nodes. It is separate, so that workers and clients cannot exhaust it.
const PEER_MEMORY_BYTES: usize = 256 * 1024 * 1024;

/// Returns the options for sessions with other control nodes, which have higher limits.
pub(super) fn peer_session_options(session: &SessionOptions) -> SessionOptions {
    let memory = Budget::new("sessions with control nodes", PEER_MEMORY_BYTES);
    let streams = StreamBudget::new(session.streams.limit());
    SessionOptions {
        max_requests: MAX_PEER_REQUESTS,
        max_streams: MAX_PEER_STREAMS,
        memory,
        streams,
        ..session.clone()
    }
}

/// The components that start first, and the options for the remaining ones.
pub(super) struct CoreComponents {
    /// The data directory.
    pub(super) dir: PathBuf,
    /// The record with which this node registers in the cluster.
    pub(super) registration: Join,
    /// The identity and credentials that this node presents in handshakes.
    pub(super) identity: Identity,
    /// The name of the cluster.
    pub(super) cluster: String,
    /// The maximum number of worker and client sessions.
    pub(super) max_sessions: usize,
    pub(super) timers: Timers,
    /// The schedule for periodic snapshots.
    pub(super) snapshot_schedule: Schedule,
    /// Receives and stores new binaries for upgrades.
    pub(super) upgrades: Upgrader,
    /// The app archives stored on this node.
    pub(super) blobs: Blobs,
    /// The sessions with other control nodes.
    pub(super) peers: Peers,
    /// This node's handle to the Raft group.
    pub(super) group: Group,
    /// Monitors the free space in the data directory.
    pub(super) disk: DiskSpace,
    pub(super) lifecycle: Lifecycle,
    /// The verifier of this node's own secret, which authenticates other control nodes until this node has joined.
    pub(super) own_verifier: Option<Arc<Verifier>>,
    /// Resolves cluster URIs to the addresses of nodes.
    pub(super) discovery: Discovery,
    /// The options for outgoing connections.
    pub(super) dial: DialOptions,
    pub(super) login: crate::login::Providers,
    /// The options for creating a new cluster. `None` without `--bootstrap`.
    pub(super) bootstrap: Option<Bootstrap>,
}

/// The components that depend on [`CoreComponents`]. All are cheap to clone.
struct DependentComponents {
    /// Copies app archives between control nodes.
    replication: Arc<Replication>,
    /// Uploaded files that are cached on this node for workers to download.
    files: Files,
    /// The encryption keys for app secrets that this node holds.
    secret_keys: SecretKeys,
    /// Upgrades the binaries of control nodes.
    control_upgrader: ControlUpgrader,
    /// The proxies that manage the workers that this node owns.
    proxies: Proxies,
    /// Routes requests and streams to a worker through the control node that owns it.
    router: WorkerRouter,
    /// Connects callers to the providers of services.
    services: Services,
    /// Sends requests to workers.
    requests: WorkerRequests,
    /// Serves reads and writes of the key-value store.
    kv: Kv,
    /// Serves appends to topics and reads of their records.
    topics: Topics,
    /// Tracks this node's open sessions and enforces their limit.
    live_sessions: LiveSessions,
    /// Reports which credentials are in use, and rotates and revokes them.
    credential_usage: CredentialUsage,
    problems: Problems,
    certificates: workers::CertificateAnnouncer,
}

impl CoreComponents {
    /// Starts the remaining components, and bootstraps the cluster if that was requested.
    ///
    /// # Errors
    /// Fails if the bootstrap fails. Nothing is left running.
    pub(super) async fn start_remaining(
        mut self,
        mut sockets: Sockets,
        leave_requests: mpsc::Receiver<LeaveRequest>,
    ) -> Result<WorkerHandover, GroupError> {
        let dependents = self.create_dependents(&sockets);
        let acceptor = self.create_acceptor(&dependents, &sockets);
        self.serve_peers(&dependents, &acceptor);
        let admissions = sockets.listeners.iter().map(|listener| listener.admission().clone()).collect();
        let backpressure =
            sessions::apply_backpressure(self.group.clone(), self.peers.clone(), self.timers.election_min, admissions);
        self.lifecycle.spawn("backpressure loop", backpressure);
        for listener in sockets.listeners.drain(..) {
            self.lifecycle.spawn("listener", sessions::listen(Arc::clone(&acceptor), listener));
        }
        let listening: Vec<SocketAddr> = sockets.bound_addresses.iter().map(|(_, address)| *address).collect();
        // Listen before bootstrapping, so that two nodes that bootstrap at once see each other and create one cluster.
        if let Some(bootstrap) = self.bootstrap.take()
            && let Err(error) = self.group.bootstrap(bootstrap, &self.registration, &listening).await
        {
            self.lifecycle.stop(MIN_STOP_TIMEOUT).await;
            self.peers.stop(MIN_STOP_TIMEOUT).await;
            self.group.stop(MIN_STOP_TIMEOUT).await;
            return Err(error);
        }
        self.spawn_loops(&dependents);
        let handover = WorkerHandover {
            me: self.registration.node,
            group: self.group.clone(),
            peers: self.peers.clone(),
            proxies: dependents.proxies.clone(),
        };
        let departure = leave::Departure {
            handover: handover.clone(),
            replication: Arc::clone(&dependents.replication),
            secret_keys: dependents.secret_keys.clone(),
        };
        self.lifecycle.spawn("leave loop", leave::run(departure, self.lifecycle.clone(), leave_requests));
        self.start_api(dependents, acceptor, sockets);
        Ok(handover)
    }

    /// Starts the HTTP API, and the dialer through which it connects to listening workers.
    fn start_api(self, dependents: DependentComponents, acceptor: Arc<Acceptor>, sockets: Sockets) {
        let dashboard = sockets.dashboard(self.registration.node);
        let mut metrics = self.build_metrics_registry(&dependents);
        let Self {
            registration: me,
            cluster,
            snapshot_schedule: schedule,
            blobs,
            peers,
            group,
            lifecycle,
            discovery,
            dial,
            timers,
            ..
        } = self;
        let DependentComponents { proxies, requests, .. } = dependents;
        let fan_out = FanOut::new(group.clone(), requests.clone(), lifecycle.clone());
        let usage = UsageCollector::new(requests.clone());
        let logs = Logs::new(group.clone(), requests.clone());
        let dialer = WorkerDialer { acceptor, discovery, dial_options: dial, proxies: proxies.clone() };
        lifecycle.spawn("worker dialer", dialer.clone().run());
        let readers = api::EventReaders::new(&group);
        let api_metrics = api::ApiMetrics {
            group: group.clone(),
            readers: readers.clone(),
            tls: sockets.tls,
            api_memory: sockets.api.iter().map(ApiListener::memory).collect(),
            session_memory: timers.session.memory,
        };
        let context = api::Context {
            node_id: me.node,
            cluster_name: cluster,
            group,
            peers,
            proxies,
            router: dependents.router,
            services: dependents.services,
            worker_requests: requests,
            logs,
            usage,
            fan_out,
            kv: dependents.kv,
            topics: dependents.topics,
            blobs,
            replication: dependents.replication,
            files: dependents.files,
            secret_keys: dependents.secret_keys,
            control_upgrader: dependents.control_upgrader,
            credential_usage: dependents.credential_usage,
            dashboard,
            login: self.login,
            problems: dependents.problems,
            request_metrics: api::RequestMetrics::new(&mut metrics, api_metrics),
            event_readers: readers,
            large_event_cache: api::LargeEventCache::default(),
            metrics,
            dialer,
            snapshot_schedule: schedule,
            lifecycle: lifecycle.clone(),
        };
        serve_api(&lifecycle, sockets.api, context);
    }

    /// Installs the handler for requests from other control nodes.
    fn serve_peers(&self, dependents: &DependentComponents, acceptor: &Arc<Acceptor>) {
        self.peers.set_default_handler(Arc::new(ControlHandler {
            new_certificate: Arc::clone(&dependents.certificates.announced),
            router: dependents.router.clone(),
            requests: dependents.requests.clone(),
            replication: Arc::clone(&dependents.replication),
            history: dependents.topics.history.clone(),
            files: dependents.files.clone(),
            secret_keys: dependents.secret_keys.clone(),
            upgrader: dependents.control_upgrader.clone(),
            acceptor: Arc::clone(acceptor),
            credentials: dependents.credential_usage.clone(),
            diagnostics: dependents.problems.diagnostics.clone(),
        }));
    }

    /// Registers the metrics of all modules below the API.
    fn build_metrics_registry(&self, dependents: &DependentComponents) -> Registry {
        let mut metrics = Registry::default();
        self.group.register_metrics(&mut metrics);
        dependents.files.deltas().register_metrics(&mut metrics);
        dependents.live_sessions.register_metrics(&mut metrics, Arc::clone(&self.timers.session.traffic));
        crate::collector::register(&mut metrics, self.peers.clone());
        crate::collector::register(&mut metrics, dependents.proxies.clone());
        crate::collector::register(&mut metrics, dependents.kv.clone());
        metrics
    }

    fn create_dependents(&self, sockets: &Sockets) -> DependentComponents {
        let node = self.registration.node;
        let group = &self.group;
        let peers = &self.peers;
        let replication = Arc::new(Replication::new(node, self.blobs.clone(), group.clone(), peers.clone()));
        let secret_keys = SecretKeys::open(node, group.clone(), peers.clone(), self.dir.clone());
        let proxies = Proxies::new(ProxyOptions {
            me: node,
            group: group.clone(),
            blobs: self.blobs.clone(),
            replication: Arc::clone(&replication),
            secret_keys: secret_keys.clone(),
            lifecycle: self.lifecycle.clone(),
            attach_grace: self.timers.attach_grace,
        });
        let router = WorkerRouter::new(node, group.clone(), peers.clone(), proxies.clone());
        let live_sessions = LiveSessions::new(group.clone(), peers.clone(), self.max_sessions);
        let files = Files::new(node, peers.clone(), &self.dir, self.disk.clone());
        DependentComponents {
            replication,
            certificates: workers::CertificateAnnouncer {
                proxies: proxies.clone(),
                peers: peers.clone(),
                tls: sockets.tls.clone(),
                announced: Arc::default(),
            },
            problems: Problems::new(DiagnosticsCollector {
                me: node,
                group: group.clone(),
                peers: peers.clone(),
                proxies: proxies.clone(),
                unencrypted_peers: live_sessions.unencrypted_peers(),
                rejections: Rejections::default(),
                secret_keys: secret_keys.clone(),
                snapshot_schedule: self.snapshot_schedule.clone(),
                tls: sockets.tls.clone(),
                dashboard_url: sockets.dashboard(node).base_url,
                upgrades: Default::default(),
                quorum: QuorumWatch::new(&self.dir),
            }),
            control_upgrader: ControlUpgrader {
                me: node,
                group: group.clone(),
                peers: peers.clone(),
                files: files.clone(),
                upgrades: self.upgrades.clone(),
                own_binaries_kept: Arc::default(),
            },
            files,
            secret_keys,
            services: Services::new(group.clone(), peers.clone(), proxies.clone(), router.clone()),
            proxies,
            requests: WorkerRequests::new(router.clone()),
            router,
            kv: Kv::new(group.clone()),
            topics: Topics::new(group.clone(), History::new(group.clone(), peers.clone())),
            credential_usage: CredentialUsage {
                me: node,
                group: group.clone(),
                peers: peers.clone(),
                live_sessions: live_sessions.clone(),
            },
            live_sessions,
        }
    }

    /// Creates the acceptor, which authenticates incoming sessions and passes them to their handlers.
    fn create_acceptor(&self, dependents: &DependentComponents, sockets: &Sockets) -> Arc<Acceptor> {
        let DependentComponents { proxies, requests, kv, topics, files, services, live_sessions, .. } = dependents;
        let attaching = Attacher {
            me: self.registration.node,
            name: self.registration.name.clone(),
            group: self.group.clone(),
            peers: self.peers.clone(),
            proxies: proxies.clone(),
        };
        let workers = WorkerContext::new(
            attaching,
            kv.clone(),
            topics.clone(),
            files.clone(),
            services.clone(),
            self.lifecycle.clone(),
            sockets.api_relay.clone(),
        );
        Arc::new(Acceptor {
            rejections: dependents.problems.diagnostics.rejections.clone(),
            me: self.identity.clone(),
            group: self.group.clone(),
            peers: self.peers.clone(),
            clients: ClientHandler { requests: requests.clone(), kv: kv.clone() },
            workers: Arc::new(workers),
            lifecycle: self.lifecycle.clone(),
            live_sessions: live_sessions.clone(),
            session_options: self.timers.session.clone(),
            proof_throttle: ProofThrottle::default(),
            own_verifier: self.own_verifier.clone(),
        })
    }

    /// Spawns the loops that react to the replicated state, and the loops that act while this node is the leader.
    fn spawn_loops(&self, dependents: &DependentComponents) {
        let (lifecycle, keys, schedule) = (&self.lifecycle, &dependents.secret_keys, self.snapshot_schedule.clone());
        lifecycle.spawn_task(super::retirement::watch(self.dir.clone(), self.peers.clone(), lifecycle.clone()));
        lifecycle.spawn("disk watch", self.disk.clone().run());
        let quorum = &dependents.problems.diagnostics.quorum;
        lifecycle.spawn("timekeeper", crate::timekeeper::run(self.group.clone(), quorum.clone()));
        lifecycle.spawn("quorum watch", quorum.clone().run(self.group.clone()));
        lifecycle.spawn("credential loop", dependents.live_sessions.clone().run());
        lifecycle.spawn("archive loop", Arc::clone(&dependents.replication).run());
        let history = &dependents.topics.history;
        lifecycle.spawn("topic file loop", history.clone().run());
        lifecycle.spawn("file loop", dependents.files.clone().run());
        lifecycle.spawn_task(dependents.control_upgrader.clone().keep_own_binaries_later());
        lifecycle.spawn("secret key loop", dependents.secret_keys.clone().run());
        lifecycle.spawn("service loop", dependents.services.clone().run(dependents.secret_keys.clone()));
        lifecycle.spawn("Raft group", watch_group(self.group.clone(), lifecycle.clone()));
        lifecycle
            .spawn("ownership loop", workers::wake_proxies_on_change(self.group.clone(), dependents.proxies.clone()));
        let queue = QueueDispatcher::new(QueueContext {
            problems: dependents.problems.clone(),
            me: self.registration.node,
            group: self.group.clone(),
            peers: self.peers.clone(),
            proxies: dependents.proxies.clone(),
            blobs: self.blobs.clone(),
            secret_keys: dependents.secret_keys.clone(),
        });
        lifecycle.spawn("certificate loop", dependents.certificates.clone().run());
        lifecycle.spawn("queue loop", queue.run());
        let registration_loop = consensus::maintain_registration(self.group.clone(), self.registration.clone());
        lifecycle.spawn("registration loop", registration_loop);
        let leader = LeaderContext::new(self.group.clone(), self.peers.clone(), quorum.clone(), self.timers.clone());
        leader.spawn(lifecycle, self.dial.clone(), keys, dependents.problems.clone(), history.clone());
        let members_file_loop = consensus::persist_members(self.dir.clone(), self.group.clone());
        let audit_loop =
            audit::run(self.group.clone(), self.registration.node, self.dir.clone(), lifecycle.stop_token().clone());
        lifecycle.spawn_graceful("audit loop", audit_loop);
        lifecycle.spawn("members file", members_file_loop);
        lifecycle
            .spawn("snapshots", schedule.run(self.group.clone(), self.blobs.clone(), history.clone(), keys.clone()));
    }
}

/// Fails the node when the Raft group stops unexpectedly.
async fn watch_group(group: Group, lifecycle: Lifecycle) {
    let cause = group.failed().await;
    lifecycle.fail("Raft group", cause);
}
