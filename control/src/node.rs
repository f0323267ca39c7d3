//! [`ControlNode`]: starts and stops the components of a control node in order, and leaves the cluster.
//!
//! ```text
//! start:  data directory → archives → sockets → peers → Raft group → resources, workers, sessions → listeners
//!         → bootstrap, if requested → loops, API
//! leave:  workers and leadership move to other nodes → vote and node record are removed → stop
//! stop:   workers and leadership move to other nodes → listeners, API, loops, sessions → peers → Raft group
//! ```
//!
//! If a component exits unexpectedly, the node must stop, and [`ControlNode::stopped`] reports the component.

mod leave;
mod parts;
mod restored;

use self::parts::{FirstParts, Sockets, peer_session};
use self::restored::Restored;
use crate::api::{ApiError, ApiListener};
use crate::consensus::{Group, GroupError, GroupOptions, Limits};
use crate::lifecycle::{Lifecycle, StopReason};
use crate::options::{ApiListen, Bootstrap, Options};
use crate::peers::{Peers, PeersOptions};
use crate::services::blobs::Blobs;
use crate::services::snapshot_schedule::Schedule;
use crate::workers::Drain;
use longshore_discovery::Discovery;
use longshore_state::LEVEL;
use longshore_storage::{DataFolder, DiskSpace, FolderError};
use longshore_transport::{Identity, Keyring, ListenError, Secret, make_verifier};
use longshore_wire::credential::{DEFAULT_ITERATIONS, Verifier};
use longshore_wire::lease::LeaseLength;
use longshore_wire::peer::Join;
use longshore_wire::{Failure, NodeId, RequestId, Role, Transport};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use ulid::Ulid;

/// Minimum timeout for each of the last two shutdown steps (peers, Raft group), so that a log sync is not interrupted.
const LAST_STEPS: Duration = Duration::from_secs(1);

/// How often a starting node checks whether it has caught up with the Raft group.
const POLL: Duration = Duration::from_millis(100);

/// An error that prevents a control node from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Folder(#[from] FolderError),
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
    SetAside { old_id: NodeId, quarantine_dir: PathBuf, error: GroupError },
    /// The log or snapshot is corrupt, and no other control node is known to recover from.
    #[error(
        "{error}; this node knows of no other control node, so its data is left unchanged: restore a saved snapshot \
         into a new directory with `longshore snapshot restore`, or, if there are other control nodes, empty this \
         directory so that it joins as a new node"
    )]
    Alone { error: GroupError },
    /// The log or snapshot is corrupt (`error`), and quarantining it failed (`cause`).
    #[error("{error}; failed to quarantine the corrupt files: {cause}; check the disk, then start the node again")]
    NotAside { error: GroupError, cause: std::io::Error },
    /// The secret is not valid text. This cannot happen if it was read from a file.
    #[error("the control secret cannot be used: {0}")]
    Secret(#[from] longshore_transport::SecretError),
}

/// A running control node.
pub struct ControlNode {
    folder: DataFolder,
    lifecycle: Lifecycle,
    drain: Drain,
    api: Vec<ApiListen>,
    listening: Vec<(Transport, SocketAddr)>,
}

impl ControlNode {
    /// Starts a node: locks its data directory, loads the stored state, and bootstraps a cluster or joins an existing
    /// one. Returns when all components are running. There may be no leader yet.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running after an error.
    pub async fn start(options: Options) -> Result<Self, StartError> {
        let folder = DataFolder::open(&options.data_dir)?;
        let (lifecycle, leave_requests) = Lifecycle::new();
        let disk = DiskSpace::new(folder.path(), options.disk_low, lifecycle.stop_token().clone());
        let blobs = Blobs::open(folder.path(), disk.clone()).map_err(StartError::Blobs)?;
        let sockets = Sockets::bind(options.listen, &options.api, options.api_tls).await?;
        let identity = Identity::new(folder.node(), Role::Control, options.cluster.clone(), options.release.clone());
        let me = Join {
            node: folder.node(),
            name: options.node_name,
            boot: RequestId::from(Ulid::generate()),
            addresses: sockets.addresses.clone(),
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
            dial: options.dial.clone(),
            session: peer_session(&options.timers.session),
        });
        let group = Group::start(GroupOptions {
            folder: folder.path().to_owned(),
            me: me.clone(),
            cluster: options.cluster.clone(),
            bootstrap: options.bootstrap.is_some(),
            heartbeat: options.timers.heartbeat,
            election: (options.timers.election_min, options.timers.election_max),
            peers: peers.clone(),
            limits: Limits::default(),
            disk: disk.clone(),
        });
        let group = match group.await {
            Ok(group) => group,
            Err(error) => {
                peers.stop(LAST_STEPS).await;
                return Err(damaged(&folder, error));
            }
        };
        let accept_secret = Restored::new(&folder, &options.credential, &own_secret).accept_secret(group.clone());
        lifecycle.spawn_work(accept_secret);
        let own_verifier = own_verifier(&group, options.bootstrap.as_ref(), own_secret, options.credential).await;
        let schedule = Schedule::new(options.snapshots, options.cluster.clone());
        let first = FirstParts {
            folder: folder.path().to_owned(),
            me,
            identity,
            cluster: options.cluster,
            max_sessions: options.max_sessions,
            timers: options.timers,
            schedule,
            upgrades: options.upgrades,
            blobs,
            peers,
            group,
            disk,
            lifecycle: lifecycle.clone(),
            own_verifier,
            discovery,
            dial: options.dial,
            bootstrap: options.bootstrap,
        };
        let api = sockets.api.iter().map(ApiListener::address).collect();
        let listening = sockets.listening.clone();
        let drain = first.start_others(sockets, leave_requests).await?;
        Ok(Self { folder, lifecycle, drain, api, listening })
    }

    /// Returns the addresses on which the API listens.
    pub fn api_addresses(&self) -> &[ApiListen] {
        &self.api
    }

    /// Returns the addresses that accept workers and control nodes, including the ports that the OS assigned.
    pub fn listen_addresses(&self) -> Vec<(Transport, SocketAddr)> {
        self.listening.clone()
    }

    /// Returns the node's persistent id.
    pub fn node_id(&self) -> NodeId {
        self.folder.node()
    }

    /// Resolves when the node has caught up with the Raft group: it has applied everything that was committed recently.
    pub async fn connected(&self) {
        while !self.drain.group.is_fresh() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the shortest task lease that would expire while this node is down. That applies only with one or two
    /// voters, which have no quorum without this node.
    pub fn sustained_lease(&self) -> Option<LeaseLength> {
        let group = &self.drain.group;
        let shortest = group.state().tasks().filter(|task| task.leased && !task.is_done()).map(|task| task.lease).min();
        if group.status().voters.len() < 3 { shortest } else { None }
    }

    /// Resolves when the node has stopped or cannot continue. In the latter case, call [`ControlNode::stop`].
    pub async fn stopped(&self) -> StopReason {
        self.lifecycle.stopped().await
    }

    /// Leaves the cluster permanently, which frees this node's short id and its vote. Takes up to about 30 seconds.
    /// Call [`ControlNode::stop`] afterwards. A later start with the same data directory joins the cluster again.
    ///
    /// # Errors
    /// Fails if the cluster needs this node or cannot remove it now.
    pub async fn leave(&self) -> Result<(), Failure> {
        self.lifecycle.leave().await
    }

    /// Shuts the node down gracefully, within about `timeout`. Calling it again has no effect.
    pub async fn stop(&self, timeout: Duration) {
        let Drain { group, peers, .. } = &self.drain;
        self.drain.run(timeout / 3).await;
        group.transfer_leadership(timeout / 4).await;
        if !self.lifecycle.stop(timeout).await {
            tracing::warn!(?timeout, "some control node components did not stop in time");
        }
        peers.stop(LAST_STEPS.max(timeout / 4)).await;
        group.stop(LAST_STEPS.max(timeout / 4)).await;
        if group.is_damaged() {
            longshore_storage::after_damage(&self.folder);
        }
    }
}

impl std::fmt::Debug for ControlNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControlNode").field("node", &self.node_id()).finish_non_exhaustive()
    }
}

/// Converts a start error of the Raft group. If the data is corrupt, quarantines it where that is safe, so that the
/// next start joins as a new node.
fn damaged(folder: &DataFolder, error: GroupError) -> StartError {
    if !error.is_damage() {
        return error.into();
    }
    match longshore_storage::set_aside(folder) {
        Ok(Some(quarantine_dir)) => StartError::SetAside { old_id: folder.node(), quarantine_dir, error },
        Ok(None) => StartError::Alone { error },
        Err(cause) => StartError::NotAside { error, cause },
    }
}

/// Returns the verifier of this node's own secret if the node is not part of a cluster yet. The other control nodes
/// must be able to dial it before it has replicated their credentials.
async fn own_verifier(
    group: &Group,
    bootstrap: Option<&Bootstrap>,
    secret: Secret,
    credential: String,
) -> Option<Arc<Verifier>> {
    if group.state().cluster().is_some() {
        return None;
    }
    let given =
        bootstrap.and_then(|bootstrap| bootstrap.verifiers.iter().find(|verifier| verifier.credential == credential));
    if let Some(verifier) = given {
        return Some(Arc::new(verifier.clone()));
    }
    let mut changed = group.changed();
    let name = credential.clone();
    let joined = async { while group.state().credential(&name).is_none() && changed.changed().await.is_ok() {} };
    let making =
        tokio::task::spawn_blocking(move || make_verifier(&secret, &credential, Role::Control, DEFAULT_ITERATIONS));
    // On a slow CPU the node may become a voter before the keys are derived, and it must be listening by then.
    let made = tokio::select! {
        made = making => made,
        () = joined => return None,
    };
    match made {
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
