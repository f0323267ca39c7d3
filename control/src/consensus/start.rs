//! Starts this node's part in the group: from its disk, or by asking to join. `bootstrap` founds new clusters.

use super::adapter::log_store::LogStore;
use super::adapter::machine_store::{MachineStore, Raft};
use super::adapter::network::Network;
use super::compaction;
use super::confirm::AdvertisedCommit;
use super::disk_guard;
use super::engine::{Engine, Limits, WriteRefusal};
use super::freshness::{self, Freshness};
use super::group::Group;
use super::join;
use super::machine::Machine;
use super::metrics::GroupMetrics;
use super::proposals;
use super::reads;
use super::snapshot_transfer::{HeldSnapshot, SnapshotReceiver};
use super::status::Leadership;
use crate::peers::Peers;
use longshore_state::{State, TooOld};
use longshore_storage::{DiskSpace, LOG_FOLDER, Log, LogError, SNAPSHOT_FOLDER, SnapshotFileError};
use longshore_wire::Failure;
use longshore_wire::handshake::Membership;
use longshore_wire::peer::Join;
use openraft::{Config, SnapshotPolicy};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Time to stop a group that has no members yet.
const STOP_EMPTY: Duration = Duration::from_secs(1);

/// What the group starts with.
#[derive(Debug)]
pub(crate) struct GroupOptions {
    /// Directory of log and snapshots; belongs to this process.
    pub(crate) folder: PathBuf,
    /// This node, as it registers.
    pub(crate) me: Join,
    /// Name of the cluster.
    pub(crate) cluster: String,
    /// Whether [`Group::bootstrap`] follows. Otherwise a node without data asks to join.
    pub(crate) bootstrap: bool,
    /// Heartbeat of the leader.
    pub(crate) heartbeat: Duration,
    /// Shortest and longest time without the leader after which a follower stands for election.
    pub(crate) election: (Duration, Duration),
    /// Sessions to the other control nodes.
    pub(crate) peers: Peers,
    /// How large log and snapshots grow.
    pub(crate) limits: Limits,
    /// The disk that they are on.
    pub(crate) disk: DiskSpace,
}

/// Why the group cannot start.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogFault),
    /// Log or snapshot are not what was written.
    #[error("{0}")]
    Damaged(String),
    /// The data directory belongs to another cluster.
    #[error("{}: this data directory holds a node of cluster '{found}', not of '{wanted}'; correct cluster.name, or give this node a new data directory", folder.display())]
    OtherCluster {
        /// The directory.
        folder: PathBuf,
        /// The cluster in it.
        found: String,
        /// The cluster configured.
        wanted: String,
    },
    /// A newer release wrote the data directory.
    #[error("{}: {error}", folder.display())]
    TooOld {
        /// The directory.
        folder: PathBuf,
        /// Which release is needed.
        error: TooOld,
    },
    /// Entries are missing between snapshot and log.
    #[error("{}: the log begins after entry {purged}, but the newest snapshot ends at {snapshot}", folder.display())]
    Incomplete {
        /// The directory.
        folder: PathBuf,
        /// Last purged entry.
        purged: u64,
        /// Last entry within the snapshot, in words.
        snapshot: String,
    },
    /// The Raft engine does not start.
    #[error("the Raft engine does not start: {0}")]
    Engine(String),
    /// The node belongs to no cluster and has no address to ask.
    #[error(
        "this control node belongs to no cluster, and cluster.discovery is empty: set it to the addresses of the other control nodes, or start the very first control node once with --bootstrap"
    )]
    NoCluster,
    /// There may be a cluster already.
    #[error(
        "--bootstrap founds a new cluster, and there may be one already: {0}. Make that address reachable, then start again: if a cluster is there, this node joins it. Only if you are sure that no other control node has data of this cluster, start once with --bootstrap=force"
    )]
    MayExist(String),
    /// The new cluster could not be founded.
    #[error("the new cluster could not be founded: {0}")]
    Bootstrap(Failure),
}

/// A fault of the stored log or snapshots, in words.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LogFault(String);

impl GroupError {
    /// Whether what is stored is damaged or incomplete.
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged(_) | Self::Incomplete { .. })
    }
}

impl From<LogError> for GroupError {
    fn from(error: LogError) -> Self {
        if matches!(error, LogError::Damaged { .. }) {
            return Self::Damaged(error.to_string());
        }
        Self::Log(LogFault(error.to_string()))
    }
}

impl From<SnapshotFileError> for GroupError {
    fn from(error: SnapshotFileError) -> Self {
        if error.is_damage() {
            return Self::Damaged(error.to_string());
        }
        Self::Log(LogFault(error.to_string()))
    }
}

impl Group {
    /// Restores log and state. A node that is no member of a cluster then asks others to let it join, in the background.
    ///
    /// # Errors
    /// See [`GroupError`].
    pub(crate) async fn start(options: GroupOptions) -> Result<Self, GroupError> {
        let (log, mut machine) = open(options.folder.clone()).await?;
        machine.level = options.me.level;
        check_cluster(&options, &machine.view().state())?;
        let (view, snapshots) = (machine.view(), machine.snapshots().clone());
        let (held_snapshot, advertised) = (HeldSnapshot::default(), AdvertisedCommit::default());
        let peers = options.peers.clone();
        let network = Network {
            peers,
            held_snapshot: held_snapshot.clone(),
            snapshots: snapshots.clone(),
            advertised: advertised.clone(),
        };
        let store = MachineStore { machine, held_snapshot: held_snapshot.clone(), disk: options.disk.clone() };
        let raft = Raft::new(options.me.node, Arc::new(config(&options)?), network, LogStore(log.clone()), store);
        let raft = raft.await.map_err(|error| match view.fault() {
            Some(why) => GroupError::Log(LogFault(why)),
            None => GroupError::Engine(error.to_string()),
        })?;
        check_cluster(&options, &view.state())?;
        let engine = Engine {
            node: options.me.node,
            raft,
            log,
            view,
            snapshots,
            peers: options.peers.clone(),
            leadership: watch::Sender::new(Leadership::default()),
            leader_seen: Mutex::new(Instant::now()),
            leader_is_back: Notify::new(),
            fault: watch::Sender::new(None),
            stop: CancellationToken::new(),
            snapshot_receiver: SnapshotReceiver::default(),
            held_snapshot,
            advertised,
            freshness: Freshness::default(),
            metrics: GroupMetrics::default(),
            limits: options.limits,
            disk: options.disk,
            refusal: WriteRefusal::default(),
        };
        let group = spawn(Arc::new(engine), options.election.1 * 2);
        options.peers.set_banned(group.state().banned());
        options.peers.serve_raft(Arc::new(group.clone()));
        group.spawn_loop(disk_guard::run(group.clone()));
        group.spawn_loop(freshness::keep(group.clone()));
        let is_initialized = group.is_initialized().await?;
        if !is_initialized {
            let membership = if options.bootstrap { Membership::Founder } else { Membership::Empty };
            options.peers.me().set_membership(membership);
        }
        if options.bootstrap || (is_initialized && group.knows_others().await?) {
            return Ok(group);
        }
        if options.peers.uris().is_empty() {
            group.stop(STOP_EMPTY).await;
            return Err(GroupError::NoCluster);
        }
        group.spawn_loop(join::ask_until_member(group.clone(), options.me));
        Ok(group)
    }

    /// Whether this node has a log or a vote.
    async fn is_initialized(&self) -> Result<bool, GroupError> {
        self.engine().raft.is_initialized().await.map_err(|error| GroupError::Engine(error.to_string()))
    }

    /// Whether this node is a member, or knows nodes of its cluster. One that stopped before it got any of the log must ask to
    /// join again: the others may not find it at a new address.
    async fn knows_others(&self) -> Result<bool, GroupError> {
        let node = self.engine().node;
        let member = self
            .engine()
            .raft
            .with_raft_state(move |state| state.membership_state.effective().membership().get_node(&node).is_some());
        let member = member.await.map_err(|error| GroupError::Engine(error.to_string()))?;
        Ok(member || self.state().cluster().is_some())
    }
}

/// Opens log and machine on a thread that may block, and checks that nothing is missing between them.
async fn open(folder: PathBuf) -> Result<(Log, Machine), GroupError> {
    let opened = tokio::task::spawn_blocking(move || {
        let io = |cause: std::io::Error| GroupError::Log(LogFault(format!("{}: {cause}", folder.display())));
        std::fs::create_dir_all(&folder).map_err(io)?;
        let machine = Machine::restore(&folder.join(SNAPSHOT_FOLDER))?;
        let log = Log::open(&folder.join(LOG_FOLDER))?;
        check_complete(&folder, &log, &machine)?;
        Ok((log, machine))
    });
    opened.await.map_err(|error| GroupError::Log(LogFault(format!("reading log and snapshots failed: {error}"))))?
}

/// Checks that no entries are missing between snapshot and log: nothing would notice that later.
fn check_complete(folder: &Path, log: &Log, machine: &Machine) -> Result<(), GroupError> {
    let (Some(purged), _) = log.ends() else { return Ok(()) };
    let applied = machine.meta().applied.map(|position| position.index);
    if applied.is_some_and(|applied| applied >= purged.index) {
        return Ok(());
    }
    let snapshot = applied.map_or_else(|| "nothing: there is none".to_owned(), |applied| format!("entry {applied}"));
    Err(GroupError::Incomplete { folder: folder.to_owned(), purged: purged.index, snapshot })
}

fn check_cluster(options: &GroupOptions, state: &State) -> Result<(), GroupError> {
    let too_old = |error| GroupError::TooOld { folder: options.folder.clone(), error };
    state.check_program(options.me.level).map_err(too_old)?;
    match state.cluster() {
        Some(cluster) if cluster.name != options.cluster => Err(GroupError::OtherCluster {
            folder: options.folder.clone(),
            found: cluster.name.clone(),
            wanted: options.cluster.clone(),
        }),
        _ => Ok(()),
    }
}

fn config(options: &GroupOptions) -> Result<Config, GroupError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: options.cluster.clone(),
        heartbeat_interval: millis(options.heartbeat),
        election_timeout_min: millis(options.election.0),
        election_timeout_max: millis(options.election.1),
        // The whole transfer and install of a snapshot of up to 1 GiB.
        install_snapshot_timeout: 300_000,
        max_payload_entries: 1024,
        // `compaction` takes snapshots and purges the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // After a restart a leader does not know what it had committed, and would give out old read indexes.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map_err(|error| GroupError::Engine(error.to_string()))
}

fn spawn(engine: Arc<Engine>, patience: Duration) -> Group {
    let (proposals, submitted) = mpsc::channel(proposals::QUEUE);
    let (reads, asked) = mpsc::channel(reads::QUEUE);
    let group = Group::new(engine.clone(), proposals, reads);
    group.spawn_loop(proposals::run(engine.clone(), submitted));
    group.spawn_loop(reads::run(engine.clone(), asked));
    group.spawn_loop(super::follow::follow_leader(engine.clone(), patience));
    group.spawn_loop(super::follow::update_peers(engine.clone()));
    group.spawn_loop(compaction::run(engine));
    group
}
