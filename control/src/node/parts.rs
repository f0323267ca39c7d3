//! Wires up a control node: binds its sockets, creates its components, and spawns its long-running loops.

use super::{LAST_STEPS, StartError, leave};
use crate::api::{self, ApiListener};
use crate::consensus::{self, Group, GroupError};
use crate::leader::Leader;
use crate::lifecycle::{LeaveRequest, Lifecycle};
use crate::options::{ApiListen, Bootstrap, Listen, Timers, advertised};
use crate::peers::Peers;
use crate::secret_keys::SecretKeys;
use crate::services::audit;
use crate::services::blobs::{Blobs, Replication};
use crate::services::files::Files;
use crate::services::kv::Kv;
use crate::services::snapshot_schedule::Schedule;
use crate::services::topics::Topics;
use crate::services::upgrade::ControlPrograms;
use crate::sessions::{
    self, Acceptor, ClientService, ControlService, CredentialUsage, LiveSessions, WorkerContext, WorkerDialler,
};
use crate::workers::{self, Attaching, Drain, FanOut, Logs, Proxies, ProxyOptions, WorkerRequests, WorkerRouter};
use longshore_discovery::Discovery;
use longshore_storage::DiskSpace;
use longshore_transport::{
    Budget, DialOptions, Guesses, Identity, Listener, ServerTls, SessionOptions, descriptors_for_api,
};
use longshore_upgrade::Upgrades;
use longshore_wire::credential::Verifier;
use longshore_wire::peer::Join;
use longshore_wire::{ClusterUri, NodeId, Transport};
use prometheus_client::registry::Registry;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Stream limit of a session between two control nodes. It is high because the session carries the tunnels of many
/// workers.
const PEER_STREAMS: usize = 4096;
/// Limit of concurrent requests in such a session, which also forwards the requests of many workers.
const PEER_REQUESTS: usize = 16 * 1024;
/// Memory budget for sessions with other control nodes. It is separate, so that workers and clients cannot exhaust it.
const PEER_MEMORY: usize = 256 * 1024 * 1024;

/// All listening sockets. They are bound before other components start, because a port in use is the most common error.
pub(super) struct Sockets {
    pub(super) listeners: Vec<Listener>,
    /// The bound address of each session listener.
    pub(super) listening: Vec<(Transport, SocketAddr)>,
    /// The addresses that this node advertises.
    pub(super) addresses: Vec<ClusterUri>,
    pub(super) api: Vec<ApiListener>,
    /// The certificate, if there is one. All TLS listeners share it.
    pub(super) tls: Option<ServerTls>,
    api_scheme: &'static str,
}

impl Sockets {
    pub(super) async fn bind(
        listen: Vec<Listen>,
        api: &[ApiListen],
        api_tls: Option<ServerTls>,
    ) -> Result<Self, StartError> {
        let tls = api_tls.clone();
        let api_scheme = if api_tls.is_some() { "https" } else { "http" };
        let mut sockets =
            Self { listeners: vec![], listening: vec![], addresses: vec![], api: vec![], tls, api_scheme };
        for Listen { options, advertise } in listen {
            sockets.tls = sockets.tls.or_else(|| options.tls.clone());
            let transport = options.transport;
            let path = options.path.clone();
            let listener = Listener::bind(options).await?;
            let local = listener.local_addr();
            sockets.addresses.extend(advertise.or_else(|| advertised(transport, local, path)));
            sockets.listening.push((transport, local));
            sockets.listeners.push(listener);
        }
        for each in api {
            sockets.api.push(ApiListener::bind(each, api_tls.as_ref()).await?);
        }
        Ok(sockets)
    }

    fn dashboard(&self, me: NodeId) -> api::Dashboard {
        let listeners: Vec<_> = self.api.iter().map(ApiListener::address).collect();
        api::Dashboard::new(me, self.api_scheme, &listeners, &self.addresses)
    }
}

/// Returns the options for sessions with other control nodes, which have higher limits.
pub(super) fn peer_session(session: &SessionOptions) -> SessionOptions {
    let memory = Budget::new("sessions with control nodes", PEER_MEMORY);
    SessionOptions { max_requests: PEER_REQUESTS, max_streams: PEER_STREAMS, memory, ..session.clone() }
}

/// The components that start first, and the options for the remaining ones.
pub(super) struct FirstParts {
    pub(super) folder: PathBuf,
    pub(super) me: Join,
    pub(super) identity: Identity,
    pub(super) cluster: String,
    pub(super) max_sessions: usize,
    pub(super) timers: Timers,
    pub(super) schedule: Schedule,
    pub(super) upgrades: Upgrades,
    pub(super) blobs: Blobs,
    pub(super) peers: Peers,
    pub(super) group: Group,
    pub(super) disk: DiskSpace,
    pub(super) lifecycle: Lifecycle,
    /// See [`Acceptor::own_verifier`].
    pub(super) own_verifier: Option<Arc<Verifier>>,
    pub(super) discovery: Discovery,
    pub(super) dial: DialOptions,
    pub(super) bootstrap: Option<Bootstrap>,
}

/// The components that depend on [`FirstParts`]. All are cheap to clone.
struct LaterParts {
    replication: Arc<Replication>,
    files: Files,
    secret_keys: SecretKeys,
    programs: ControlPrograms,
    proxies: Proxies,
    router: WorkerRouter,
    requests: WorkerRequests,
    kv: Kv,
    topics: Topics,
    live_sessions: LiveSessions,
    credentials: CredentialUsage,
}

impl FirstParts {
    /// Starts the remaining components, and bootstraps the cluster if that was requested.
    ///
    /// # Errors
    /// Fails if the bootstrap fails. Nothing is left running.
    pub(super) async fn start_others(
        mut self,
        sockets: Sockets,
        leave_requests: mpsc::Receiver<LeaveRequest>,
    ) -> Result<Drain, GroupError> {
        let later = self.later_parts();
        let dashboard = sockets.dashboard(self.me.node);
        let acceptor = self.acceptor(&later);
        self.serve_peers(&later, &acceptor);
        for listener in sockets.listeners {
            self.lifecycle.spawn("listener", sessions::listen(Arc::clone(&acceptor), listener));
        }
        let listening: Vec<SocketAddr> = sockets.listening.iter().map(|(_, address)| *address).collect();
        // Listen before bootstrapping, so that two nodes that bootstrap at once see each other and create one cluster.
        if let Some(bootstrap) = self.bootstrap.take()
            && let Err(error) = self.group.bootstrap(bootstrap, &self.me, &listening).await
        {
            self.lifecycle.stop(LAST_STEPS).await;
            self.peers.stop(LAST_STEPS).await;
            self.group.stop(LAST_STEPS).await;
            return Err(error);
        }
        self.spawn_loops(&later);
        let mut metrics = self.metrics(&later);
        let Self { me, cluster, schedule, blobs, peers, group, lifecycle, discovery, dial, timers, .. } = self;
        let LaterParts { replication, files, programs, proxies, router, requests, kv, topics, credentials, .. } = later;
        let drain = Drain { me: me.node, group: group.clone(), peers: peers.clone(), proxies: proxies.clone() };
        lifecycle.spawn("leave loop", leave::run(drain.clone(), lifecycle.clone(), leave_requests));
        let logs = Logs::new(group.clone(), requests.clone());
        let dialler = WorkerDialler { acceptor: Arc::clone(&acceptor), discovery, dial, proxies: proxies.clone() };
        lifecycle.spawn("worker dialler", dialler.clone().run());
        let readers = api::Readers::new(&group);
        let api_metrics = api::ApiMetrics {
            group: group.clone(),
            readers: readers.clone(),
            tls: sockets.tls,
            api_memory: sockets.api.iter().map(ApiListener::memory).collect(),
            session_memory: timers.session.memory,
        };
        let context = api::Context {
            me: me.node,
            cluster,
            group,
            peers,
            proxies,
            router,
            logs,
            fan_out: FanOut::new(drain.group.clone(), requests, lifecycle.clone()),
            kv,
            topics,
            blobs,
            replication,
            files,
            secret_keys: later.secret_keys,
            programs,
            credentials,
            dashboard,
            request_counts: api::RequestCounts::new(&mut metrics, api_metrics),
            readers,
            large_event: api::LargeEvent::default(),
            metrics,
            dialler,
            schedule,
            lifecycle: lifecycle.clone(),
        };
        serve_api(&lifecycle, sockets.api, context);
        Ok(drain)
    }

    fn serve_peers(&self, later: &LaterParts, acceptor: &Arc<Acceptor>) {
        self.peers.serve_others(Arc::new(ControlService {
            router: later.router.clone(),
            requests: later.requests.clone(),
            replication: Arc::clone(&later.replication),
            files: later.files.clone(),
            secret_keys: later.secret_keys.clone(),
            programs: later.programs.clone(),
            acceptor: Arc::clone(acceptor),
            credentials: later.credentials.clone(),
        }));
    }

    /// Registers the metrics of all modules below the API.
    fn metrics(&self, later: &LaterParts) -> Registry {
        let mut metrics = Registry::default();
        self.group.register_metrics(&mut metrics);
        later.live_sessions.register_metrics(&mut metrics, Arc::clone(&self.timers.session.traffic));
        metrics.register_collector(Box::new(self.peers.clone()));
        metrics.register_collector(Box::new(later.proxies.clone()));
        metrics.register_collector(Box::new(later.kv.clone()));
        metrics
    }

    fn later_parts(&self) -> LaterParts {
        let node = self.me.node;
        let group = &self.group;
        let peers = &self.peers;
        let replication = Arc::new(Replication::new(node, self.blobs.clone(), group.clone(), peers.clone()));
        let secret_keys = SecretKeys::open(node, group.clone(), peers.clone(), self.folder.clone());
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
        let files = Files::new(node, peers.clone(), &self.folder, self.disk.clone());
        LaterParts {
            replication,
            programs: ControlPrograms {
                me: node,
                group: group.clone(),
                peers: peers.clone(),
                files: files.clone(),
                upgrades: self.upgrades.clone(),
            },
            files,
            secret_keys,
            proxies,
            requests: WorkerRequests::new(router.clone()),
            router,
            kv: Kv::new(group.clone()),
            topics: Topics::new(group.clone()),
            credentials: CredentialUsage {
                me: node,
                group: group.clone(),
                peers: peers.clone(),
                live_sessions: live_sessions.clone(),
            },
            live_sessions,
        }
    }

    fn acceptor(&self, later: &LaterParts) -> Arc<Acceptor> {
        let LaterParts { proxies, requests, kv, files, live_sessions, .. } = later;
        let attaching = Attaching {
            me: self.me.node,
            name: self.me.name.clone(),
            group: self.group.clone(),
            peers: self.peers.clone(),
            proxies: proxies.clone(),
        };
        let workers =
            WorkerContext::new(attaching, kv.clone(), later.topics.clone(), files.clone(), self.lifecycle.clone());
        Arc::new(Acceptor {
            me: self.identity.clone(),
            group: self.group.clone(),
            peers: self.peers.clone(),
            clients: ClientService { requests: requests.clone(), kv: kv.clone() },
            workers: Arc::new(workers),
            lifecycle: self.lifecycle.clone(),
            live_sessions: live_sessions.clone(),
            session: self.timers.session.clone(),
            guesses: Guesses::default(),
            own_verifier: self.own_verifier.clone(),
        })
    }

    /// Spawns the loops that react to the replicated state, and the loops that act while this node is the leader.
    fn spawn_loops(&self, later: &LaterParts) {
        let lifecycle = &self.lifecycle;
        lifecycle.spawn("disk watch", self.disk.clone().run());
        lifecycle.spawn("credential loop", later.live_sessions.clone().watch());
        lifecycle.spawn("archive loop", Arc::clone(&later.replication).run());
        lifecycle.spawn("file loop", later.files.clone().run());
        lifecycle.spawn("secret key loop", later.secret_keys.clone().run());
        lifecycle.spawn("control group", watch_group(self.group.clone(), lifecycle.clone()));
        lifecycle.spawn("ownership loop", workers::follow(self.group.clone(), later.proxies.clone()));
        let registering = consensus::keep_registered(self.group.clone(), self.me.clone());
        lifecycle.spawn("registration loop", registering);
        Leader::new(self.group.clone(), self.peers.clone(), self.timers.clone()).spawn(
            lifecycle,
            self.dial.clone(),
            &later.secret_keys,
        );
        let noting = consensus::note_members(self.folder.clone(), self.group.clone());
        let auditing =
            audit::run(self.group.clone(), self.me.node, self.folder.clone(), lifecycle.stop_token().clone());
        lifecycle.spawn_graceful("audit loop", auditing);
        lifecycle.spawn("members file", noting);
        lifecycle.spawn("snapshot schedule", self.schedule.clone().run(self.group.clone(), self.blobs.clone()));
    }
}

fn serve_api(lifecycle: &Lifecycle, listeners: Vec<ApiListener>, context: api::Context) {
    let context = Arc::new(context);
    // The TCP listeners share the API's file descriptors, so that enough are left for the node itself. The Unix socket
    // is not counted, because only the node's own user can open it.
    let tcp_listeners = listeners.iter().filter(|listener| matches!(listener.address(), ApiListen::Tcp(_))).count();
    let connections = descriptors_for_api() / tcp_listeners.max(1);
    for listener in listeners {
        let router = api::router(Arc::clone(&context), listener.guard());
        lifecycle.spawn_graceful("API", listener.serve(router, connections, lifecycle.stop_token().clone()));
    }
}

/// Fails the node when the Raft group stops unexpectedly.
async fn watch_group(group: Group, lifecycle: Lifecycle) {
    let fault = group.stopped().await;
    lifecycle.fail("control group", fault);
}
