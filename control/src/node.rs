//! A whole control node: starts and stops its parts in order, and leaves the cluster.
//!
//! ```text
//! start:  data directory → archives → sockets → peers → Raft group → services, workers, sessions → listeners
//!         → a new cluster, if asked for → loops, API
//! leave:  workers and leadership move to other nodes → vote and record are removed → stop
//! stop:   workers and leadership move to other nodes → listeners, API, loops, sessions → peers → Raft group
//! ```
//!
//! A part that ends by itself stops the node, and [`ControlNode::stopped`] says which one it was.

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

/// Least time for each of the last two steps of a stop: a log that is being synced must not be cut.
const LAST_STEPS: Duration = Duration::from_secs(1);

/// How often a node that starts looks whether it follows its group.
const POLL: Duration = Duration::from_millis(100);

/// Why a control node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The directory of archives cannot be used.
    #[error("the directory of archives cannot be opened: {0}")]
    Blobs(std::io::Error),
    /// A listening address cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The API does not listen.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// The Raft group cannot start.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// Log or snapshot were damaged, and were moved aside: the next start joins as a new node.
    #[error("{error}; it is kept in {}, and this node joins the others again as a new node. When it is back, run `longshore node remove {former}`", aside.display())]
    SetAside {
        /// The id that the node had.
        former: NodeId,
        /// Where its files are.
        aside: PathBuf,
        /// The damage.
        error: GroupError,
    },
    /// Log or snapshot are damaged, and no other member is known.
    #[error(
        "{error}; this node knows of no other control node, so nothing is touched: restore a saved snapshot into a new directory with `longshore snapshot restore`, or, if there are other control nodes, empty this directory and let it join anew"
    )]
    Alone {
        /// The damage.
        error: GroupError,
    },
    /// Damaged files cannot be moved.
    #[error(
        "{error}; and the damaged files could not be put aside: {cause}; check the disk, then start the node again"
    )]
    NotAside {
        /// The damage.
        error: GroupError,
        /// The cause.
        cause: std::io::Error,
    },
    /// The secret is not text. Cannot happen with one that was read from a file.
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
    /// Starts a node: locks its data directory, restores what is stored, and starts a new cluster or joins an existing one. Returns
    /// when all parts run; there may be no leader yet.
    ///
    /// # Errors
    /// See [`StartError`]; nothing is left running.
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
        let restored = Restored::new(&folder, &options.credential, &own_secret).accept_secret(group.clone());
        lifecycle.spawn_work(restored);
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
        let (api, listening) = (sockets.api.iter().map(ApiListener::address).collect(), sockets.listening.clone());
        let drain = first.start_others(sockets, leave_requests).await?;
        Ok(Self { folder, lifecycle, drain, api, listening })
    }

    /// Where the API listens.
    pub fn api_addresses(&self) -> &[ApiListen] {
        &self.api
    }

    /// Where workers and control nodes can dial in, with the ports that the system chose.
    pub fn listen_addresses(&self) -> Vec<(Transport, SocketAddr)> {
        self.listening.clone()
    }

    /// The node's persistent id.
    pub fn node_id(&self) -> NodeId {
        self.folder.node()
    }

    /// Resolves when the node follows its group: it has applied all that was committed a moment ago.
    pub async fn connected(&self) {
        while !self.drain.group.is_fresh() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// The shortest lease that ends if this node is down for long: one or two voters have no quorum without it.
    pub fn sustained_lease(&self) -> Option<LeaseLength> {
        let group = &self.drain.group;
        let shortest = group.state().tasks().filter(|task| task.leased && !task.is_done()).map(|task| task.lease).min();
        shortest.filter(|_| group.status().voters.len() < 3)
    }

    /// Resolves when the node has stopped, or cannot go on: then [`ControlNode::stop`] should follow.
    pub async fn stopped(&self) -> StopReason {
        self.lifecycle.stopped().await
    }

    /// Leaves the cluster for good, within about 30 seconds: its short id and its vote are free then. [`ControlNode::stop`]
    /// should follow. A later start on the same directory joins again.
    ///
    /// # Errors
    /// When the cluster needs this node, or cannot remove it now.
    pub async fn leave(&self) -> Result<(), Failure> {
        self.lifecycle.leave().await
    }

    /// Stops the node in order, within about `deadline`. A second call finds nothing left to do.
    pub async fn stop(&self, deadline: Duration) {
        let Drain { group, peers, .. } = &self.drain;
        self.drain.run(deadline / 3).await;
        group.transfer_leadership(deadline / 4).await;
        if !self.lifecycle.stop(deadline).await {
            tracing::warn!(?deadline, "not every part of the control node ended in time");
        }
        peers.stop(LAST_STEPS.max(deadline / 4)).await;
        group.stop(LAST_STEPS.max(deadline / 4)).await;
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

/// Puts damaged files aside where that is safe; the next start then joins anew.
fn damaged(folder: &DataFolder, error: GroupError) -> StartError {
    if !error.is_damage() {
        return error.into();
    }
    match longshore_storage::set_aside(folder) {
        Ok(Some(aside)) => StartError::SetAside { former: folder.node(), aside, error },
        Ok(None) => StartError::Alone { error },
        Err(cause) => StartError::NotAside { error, cause },
    }
}

/// The verifier of this node's own secret, on a node without a cluster: the other control nodes must be able to dial it before it
/// has their credentials.
async fn own_verifier(
    group: &Group,
    bootstrap: Option<&Bootstrap>,
    secret: Secret,
    credential: String,
) -> Option<Arc<Verifier>> {
    if group.state().cluster().is_some() {
        return None;
    }
    let given = bootstrap.and_then(|new| new.verifiers.iter().find(|one| one.credential == credential));
    if let Some(verifier) = given {
        return Some(Arc::new(verifier.clone()));
    }
    let (mut changed, name) = (group.changed(), credential.clone());
    let joined = async { while group.state().credential(&name).is_none() && changed.changed().await.is_ok() {} };
    let making =
        tokio::task::spawn_blocking(move || make_verifier(&secret, &credential, Role::Control, DEFAULT_ITERATIONS));
    // On a slow CPU the node may be a voter before the keys are derived, and must listen by then.
    let made = tokio::select! {
        made = making => made,
        () = joined => return None,
    };
    match made {
        Ok(verifier) => Some(Arc::new(verifier)),
        Err(error) => {
            tracing::error!(%error, "the own verifier could not be made; this node cannot be dialled until it has joined");
            None
        }
    }
}
