//! [`ControlNode`]: starts and stops the components of a control node in order, and leaves the cluster.
//!
//! ```text
//! start:  data directory → archives → sockets → peers → Raft group → resources, workers, sessions → listeners
//!         → bootstrap, if requested → loops, API
//! leave:  archives, secret keys, workers and leadership move to other nodes → vote and node record are removed → stop
//! stop:   workers and leadership move to other nodes → listeners, API, loops, sessions → peers → Raft group
//! ```
//!
//! If a component exits unexpectedly, the node must stop, and [`ControlNode::stopped`] reports the component.

mod components;
mod leave;
mod restored;
mod retirement;
mod sockets;

use self::components::{CoreComponents, peer_session_options};
use self::restored::RestoredNode;
use self::sockets::Sockets;
use crate::api::ApiError;
use crate::consensus::{CompactionLimits, Group, GroupError, GroupOptions};
use crate::lifecycle::{Lifecycle, StopReason};
use crate::options::{ApiListen, Bootstrap, Options};
use crate::peers::{Peers, PeersOptions};
use crate::resources::blobs::Blobs;
use crate::resources::snapshot_schedule::Schedule;
use crate::workers::WorkerHandover;
use futures_util::future::BoxFuture;
use longshore_discovery::Discovery;
use longshore_state::LEVEL;
use longshore_storage::{DataDir, DataDirError, DiskSpace};
use longshore_transport::{Identity, Keyring, ListenError, Secret, make_verifier};
use longshore_wire::credential::{DEFAULT_ITERATIONS, Verifier};
use longshore_wire::lease::LeaseLength;
use longshore_wire::peer::Join;
use longshore_wire::{Failure, NodeId, RequestId, Role, Transport};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use ulid::Ulid;

/// Minimum timeout for each of the last two shutdown steps (peers, Raft group), so that a log sync is not interrupted.
const MIN_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// A new node that reaches its cluster within this time gets keys from that handshake, and need not derive others.
const OWN_SALT_DELAY: Duration = Duration::from_millis(500);

/// How often a starting node checks whether it has reached and caught up with the Raft group.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An error that prevents a control node from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DataDirError),
    /// The archive directory cannot be opened.
    #[error("cannot open the archive directory: {0}")]
    Blobs(std::io::Error),
    /// A listening address cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// An API listener cannot be bound.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The Raft group cannot start.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The log or snapshot was corrupt and has been quarantined. The next start joins the cluster as a new node.
    #[error(
        "{error}; the corrupt data is kept in {}, and this node rejoins the cluster as a new node. Once it has \
         joined, run `longshore node remove {old_id}`",
        quarantine_dir.display()
    )]
    Quarantined { old_id: NodeId, quarantine_dir: PathBuf, error: GroupError },
    /// The log or snapshot is corrupt, and no other control node is known to recover from.
    #[error(
        "{error}; this node knows of no other control node, so its data is left unchanged. Move the data directory \
         aside. Then restore a saved snapshot with `longshore snapshot restore`, or, if there are other control nodes, \
         start this one so that it joins as a new node"
    )]
    CorruptWithoutPeers { error: GroupError },
    /// The log or snapshot is corrupt (`error`), and quarantining it failed (`cause`).
    #[error("{error}; failed to quarantine the corrupt files: {cause}; check the disk, then start the node again")]
    QuarantineFailed { error: GroupError, cause: std::io::Error },
    /// The node has found that it is a clone, or that its cluster was restored without it.
    #[error("{0}")]
    Retired(String),
    /// The secret is not valid text. This cannot happen if it was read from a file.
    #[error("the control secret cannot be used: {0}")]
    Secret(#[from] longshore_transport::SecretError),
}

/// A running control node.
pub struct ControlNode {
    dir: DataDir,
    lifecycle: Lifecycle,
    /// Moves this node's workers to other control nodes before it stops.
    handover: WorkerHandover,
    api_addresses: Vec<ApiListen>,
    listen_addresses: Vec<(Transport, SocketAddr)>,
}

impl ControlNode {
    /// Starts a node: locks its data directory, loads the stored state, and bootstraps a cluster or joins an existing
    /// one. Returns when all components are running. There may be no leader yet.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running after an error.
    pub fn start(options: Options) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_unboxed(options))
    }

    async fn start_unboxed(options: Options) -> Result<Self, StartError> {
        let dir = open_data_dir(&options.data_dir)?;
        let (lifecycle, leave_requests) = Lifecycle::new();
        let disk = DiskSpace::new(dir.path(), options.min_free_disk_bytes, lifecycle.stop_token().clone());
        let blobs = Blobs::open(dir.path(), disk.clone()).map_err(StartError::Blobs)?;
        let admissions = options.listen.iter().map(|listen| listen.options.admission.clone()).collect();
        let sockets = Sockets::bind(options.listen, &options.api, options.api_tls, options.api_through_workers).await?;
        let mut identity = Identity::new(dir.node(), Role::Control, options.cluster.clone(), options.release.clone());
        let registration = Join {
            node: dir.node(),
            name: options.node_name,
            boot: *identity.boot.insert(RequestId::from(Ulid::generate())),
            addresses: sockets.advertised_addresses.clone(),
            release: options.release,
            level: options.feature_level.unwrap_or(LEVEL).min(LEVEL),
        };
        let discovery = Discovery::new(options.resolver);
        let own_secret = Secret::from_bytes(options.secret.text().as_bytes())?;
        let peers = Peers::start(PeersOptions {
            me: identity.clone(),
            keyring: Keyring::new(options.secret, options.credential.clone()),
            discovery: discovery.clone(),
            uris: options.discovery,
            dial: options.dial.clone().preferring_direct(),
            session: peer_session_options(&options.timers.session),
            admissions,
        });
        let group = Group::start(GroupOptions {
            dir: dir.path().to_owned(),
            me: registration.clone(),
            cluster: options.cluster.clone(),
            bootstrap: options.bootstrap.is_some(),
            heartbeat: options.timers.heartbeat,
            election: (options.timers.election_min, options.timers.election_max),
            peers: peers.clone(),
            limits: CompactionLimits::default(),
            disk: disk.clone(),
        });
        let started = group.await;
        if started.is_err() {
            peers.stop(MIN_STOP_TIMEOUT).await;
        }
        let group = started.map_err(|error| handle_group_error(&dir, error))?;
        let accept_secret = RestoredNode::new(&dir, &options.credential, &own_secret).accept_secret(group.clone());
        lifecycle.spawn_task(accept_secret);
        let own_verifier = own_verifier(&group, peers.keyring(), options.bootstrap.as_ref(), own_secret).await;
        let core = CoreComponents {
            dir: dir.path().to_owned(),
            registration,
            identity,
            snapshot_schedule: Schedule::new(options.snapshots, options.cluster.clone()),
            cluster: options.cluster,
            max_sessions: options.max_sessions,
            timers: options.timers,
            upgrades: options.upgrades,
            blobs,
            peers,
            group,
            disk,
            lifecycle: lifecycle.clone(),
            own_verifier,
            discovery,
            dial: options.dial,
            login: options.login,
            bootstrap: options.bootstrap,
        };
        let (api, bound) = (sockets.api_addresses(), sockets.bound_addresses.clone());
        let handover = core.start_remaining(sockets, leave_requests).await?;
        Ok(Self { dir, lifecycle, handover, api_addresses: api, listen_addresses: bound })
    }

    /// Returns the addresses on which the API listens.
    pub fn api_addresses(&self) -> &[ApiListen] {
        &self.api_addresses
    }

    /// Returns the API's first Unix socket.
    pub fn api_socket(&self) -> Option<&std::path::Path> {
        self.api_addresses.iter().find_map(|address| match address {
            ApiListen::Unix(path) => Some(path.as_path()),
            ApiListen::Tcp(_) => None,
        })
    }

    /// Returns the addresses that accept workers and control nodes, including the ports that the OS assigned.
    pub fn listen_addresses(&self) -> Vec<(Transport, SocketAddr)> {
        self.listen_addresses.clone()
    }

    /// Returns the node's persistent id.
    pub fn node_id(&self) -> NodeId {
        self.dir.node()
    }

    /// Resolves when the node has caught up with the Raft group: it has applied everything that was committed recently.
    pub async fn wait_until_caught_up(&self) {
        while !self.handover.group.is_fresh() {
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
    }

    /// Returns the shortest task lease that would expire while this node is down. That applies only with one or two
    /// voters, which have no quorum without this node.
    pub fn shortest_lease_at_risk(&self) -> Option<LeaseLength> {
        let group = &self.handover.group;
        let shortest = group
            .state()
            .flows()
            .tasks()
            .iter()
            .filter(|task| task.leased && !task.is_done())
            .map(|task| task.lease)
            .min();
        if group.status().voters.len() < 3 { shortest } else { None }
    }

    /// Resolves when the node has stopped or cannot continue. In the latter case, call [`ControlNode::stop`].
    pub async fn stopped(&self) -> StopReason {
        self.lifecycle.stopped().await
    }

    /// Leaves the cluster permanently, which frees this node's short id and its vote. Takes up to about 45 seconds,
    /// plus the time to copy archives that other nodes lack.
    /// Call [`ControlNode::stop`] afterwards. A later start with the same data directory joins the cluster again.
    ///
    /// # Errors
    /// Fails if the cluster needs this node or cannot remove it now.
    pub fn leave(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { self.lifecycle.leave().await })
    }

    /// Shuts the node down gracefully, within about `timeout`. Calling it again has no effect.
    pub fn stop(&self, timeout: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let WorkerHandover { group, peers, .. } = &self.handover;
            self.handover.run(timeout / 3).await;
            group.transfer_leadership(timeout / 4).await;
            if !self.lifecycle.stop(timeout).await {
                tracing::warn!(?timeout, "some control node components did not stop in time");
            }
            peers.stop(MIN_STOP_TIMEOUT.max(timeout / 4)).await;
            group.stop(MIN_STOP_TIMEOUT.max(timeout / 4)).await;
            if group.is_corrupt() {
                longshore_storage::quarantine_after_corruption(&self.dir);
            }
        })
    }
}

impl std::fmt::Debug for ControlNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlNode").field("node", &self.node_id()).finish_non_exhaustive()
    }
}

/// Locks the data directory, unless its node is retired.
fn open_data_dir(path: &std::path::Path) -> Result<DataDir, StartError> {
    let dir = DataDir::open(path)?;
    retirement::check(&dir).map_err(StartError::Retired)?;
    Ok(dir)
}

/// Converts a start error of the Raft group. If the data is corrupt, quarantines it where that is safe, so that the
/// next start joins as a new node.
fn handle_group_error(dir: &DataDir, error: GroupError) -> StartError {
    if !error.is_corruption() {
        return error.into();
    }
    match longshore_storage::quarantine_data(dir) {
        Ok(Some(quarantine_dir)) => StartError::Quarantined { old_id: dir.node(), quarantine_dir, error },
        Ok(None) => StartError::CorruptWithoutPeers { error },
        Err(cause) => StartError::QuarantineFailed { error, cause },
    }
}

/// Returns the verifier of this node's own secret if the node is not part of a cluster yet. The other control nodes
/// must be able to dial it before it has replicated their credentials.
async fn own_verifier(
    group: &Group,
    keyring: &Keyring,
    bootstrap: Option<&Bootstrap>,
    secret: Secret,
) -> Option<Arc<Verifier>> {
    if group.state().cluster().is_some() {
        return None;
    }
    let credential = keyring.credential().to_owned();
    let configured =
        bootstrap.and_then(|bootstrap| bootstrap.verifiers.iter().find(|verifier| verifier.credential == credential));
    if let Some(verifier) = configured {
        return Some(Arc::new(verifier.clone()));
    }
    let started = Instant::now();
    while keyring.cached_verifier(Role::Control).is_none()
        && (keyring.is_deriving() || started.elapsed() < OWN_SALT_DELAY)
    {
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    if let Some(verifier) = keyring.cached_verifier(Role::Control) {
        return Some(Arc::new(verifier));
    }
    let derive = move || make_verifier(&secret, &credential, Role::Control, DEFAULT_ITERATIONS);
    match longshore_spawn::spawn_blocking(derive).await {
        Ok(verifier) => Some(Arc::new(verifier)),
        Err(error) => {
            tracing::error!(
                %error,
                "failed to derive this node's verifier; other nodes cannot dial it until it has joined"
            );
            None
        }
    }
}
