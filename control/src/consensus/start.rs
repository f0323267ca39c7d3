//! Starts the local member of the group, from its stored data or by joining. `bootstrap` creates new clusters.

use super::adapter::log_store::LogStore;
use super::adapter::machine_store::{MachineStore, Raft};
use super::adapter::network::Network;
use super::compaction;
use super::confirm::AdvertisedCommit;
use super::disk_guard;
use super::engine::{CompactionLimits, Engine, WriteBlock};
use super::freshness::{self, Freshness};
use super::group::Group;
use super::join;
use super::machine::StateMachine;
use super::metrics::GroupMetrics;
use super::proposals;
use super::reads;
use super::reversion::{self, ReversionGuard};
use super::segment_writer::SegmentWriter;
use super::snapshot_transfer::{RetainedSnapshot, SnapshotReceiver};
use super::status::Leadership;
use crate::peers::Peers;
use futures_util::FutureExt as _;
use longshore_state::{BinaryTooOldError, State};
use longshore_storage::{DiskSpace, LOG_DIR, Log, LogError, SNAPSHOT_DIR, SnapshotFileError, TOPIC_DIR, TopicFiles};
use longshore_wire::Failure;
use longshore_wire::handshake::Membership;
use longshore_wire::peer::Join;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{Config, SnapshotPolicy};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Timeout for stopping a group that has no members yet.
const EMPTY_GROUP_STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Options for [`Group::start`].
#[derive(Debug)]
pub(crate) struct GroupOptions {
    /// Directory of the log and snapshots, for the exclusive use of this process.
    pub(crate) dir: PathBuf,
    /// The registration of this node: its id, name, addresses, release and feature level.
    pub(crate) me: Join,
    /// Name of the cluster.
    pub(crate) cluster: String,
    /// Whether the caller will call [`Group::bootstrap`]. If not, a node without data tries to join a cluster.
    pub(crate) bootstrap: bool,
    /// Interval between the leader's heartbeats.
    pub(crate) heartbeat: Duration,
    /// Minimum and maximum election timeout.
    pub(crate) election: (Duration, Duration),
    /// Sessions to the other control nodes.
    pub(crate) peers: Peers,
    /// The thresholds for snapshots and log compaction.
    pub(crate) limits: CompactionLimits,
    /// Monitors the disk that holds the log and snapshots.
    pub(crate) disk: DiskSpace,
}

/// Why the group cannot start.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] StorageError),
    /// The log or a snapshot is corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// The data directory belongs to another cluster.
    #[error("{}: this data directory holds a node of cluster '{found}', not of '{configured}'; correct cluster.name, or give this node a new data directory", dir.display())]
    OtherCluster {
        dir: PathBuf,
        /// The cluster name stored in the directory.
        found: String,
        /// The cluster name in the configuration.
        configured: String,
    },
    /// A newer release wrote the data directory.
    #[error("{}: {error}", dir.display())]
    TooOld {
        dir: PathBuf,
        /// Which release is needed.
        error: BinaryTooOldError,
    },
    /// Entries are missing between the snapshot and the log.
    #[error("{}: log entries are missing: the log begins after entry {purged}, but the newest snapshot ends at {snapshot}", dir.display())]
    Incomplete {
        dir: PathBuf,
        /// Last purged entry.
        purged: u64,
        /// Describes the last entry in the snapshot, for the message.
        snapshot: String,
    },
    /// The Raft engine failed to start.
    #[error("failed to start the Raft engine: {0}")]
    Engine(String),
    /// The node belongs to no cluster and has no address to join.
    #[error(
        "this control node belongs to no cluster, and cluster.discovery is empty: set it to the addresses of the other control nodes, or start the very first control node once with --bootstrap"
    )]
    NoCluster,
    /// There may be a cluster already.
    #[error(
        "cannot bootstrap a new cluster, because there may be one already: {0}. Make that address reachable and restart; this node then joins any existing cluster. If you are sure that no other control node has this cluster's data, start once with --bootstrap=force"
    )]
    MayExist(String),
    /// The new cluster could not be created.
    #[error("failed to create the new cluster: {0}")]
    Bootstrap(Failure),
}

/// An error from the stored log or snapshots, as a message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StorageError(String);

impl GroupError {
    /// Whether the stored data is corrupt or incomplete.
    pub(crate) fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt(_) | Self::Incomplete { .. })
    }
}

impl From<LogError> for GroupError {
    fn from(error: LogError) -> Self {
        if matches!(error, LogError::Corrupt { .. }) {
            return Self::Corrupt(error.to_string());
        }
        Self::Log(StorageError(error.to_string()))
    }
}

impl From<SnapshotFileError> for GroupError {
    fn from(error: SnapshotFileError) -> Self {
        if error.is_corruption() {
            return Self::Corrupt(error.to_string());
        }
        Self::Log(StorageError(error.to_string()))
    }
}

impl Group {
    /// Restores the log and the state. A node that is not in a cluster then tries to join one in the background.
    ///
    /// # Errors
    /// See [`GroupError`].
    pub(crate) async fn start(options: GroupOptions) -> Result<Self, GroupError> {
        let (log, mut machine, topic_files) = open(options.dir.clone()).await?;
        machine.level = options.me.level;
        check_cluster(&options, &machine.view().state())?;
        let view = machine.view();
        let snapshots = machine.snapshots().clone();
        let retained_snapshot = RetainedSnapshot::default();
        let advertised = AdvertisedCommit::default();
        let reversion = ReversionGuard::new(longshore_storage::read_progress(&options.dir));
        let network = Network {
            reversion: reversion.clone(),
            peers: options.peers.clone(),
            log: log.clone(),
            max_log_bytes: options.limits.max_retained_bytes,
            retained_snapshot: retained_snapshot.clone(),
            snapshots: snapshots.clone(),
            advertised: advertised.clone(),
        };
        let store = MachineStore {
            machine,
            retained_snapshot: retained_snapshot.clone(),
            disk: options.disk.clone(),
            segments: SegmentWriter::new(topic_files.clone()),
        };
        let raft =
            Raft::new(options.me.node, Arc::new(build_raft_config(&options)?), network, LogStore(log.clone()), store);
        let raft = raft.await.map_err(|error| match view.apply_error() {
            Some(message) => GroupError::Log(StorageError(message)),
            None => GroupError::Engine(error.to_string()),
        })?;
        check_cluster(&options, &view.state())?;
        let engine = Engine {
            node: options.me.node,
            raft,
            log,
            view,
            snapshots,
            topic_files,
            peers: options.peers.clone(),
            leadership: watch::Sender::new(Leadership::default()),
            last_leader_contact: Mutex::new(Instant::now()),
            leader_contact_restored: Notify::new(),
            fatal_error: watch::Sender::new(None),
            stop: CancellationToken::new(),
            snapshot_receiver: SnapshotReceiver::default(),
            retained_snapshot,
            advertised,
            freshness: Freshness::default(),
            reversion,
            metrics: GroupMetrics::default(),
            limits: options.limits,
            disk: options.disk,
            write_block: WriteBlock::default(),
            record_block: Mutex::default(),
        };
        let group = spawn_loops(Arc::new(engine), options.election.1 * 2);
        options.peers.set_banned(group.state().auth().banned_control_nodes());
        options.peers.set_raft_handler(Arc::new(group.clone()));
        group.spawn_loop(disk_guard::run(group.clone()));
        group.spawn_loop(freshness::refresh_loop(group.clone()));
        let exchange = reversion::run(group.clone(), options.dir);
        group.spawn_loop(group.engine().stop.clone().run_until_cancelled_owned(exchange).map(drop));
        group.join_if_needed(options.bootstrap, options.me).await?;
        Ok(group)
    }

    /// Starts to look for the cluster, unless this node knows it or is to create it.
    async fn join_if_needed(&self, bootstrap: bool, me: Join) -> Result<(), GroupError> {
        let is_initialized = self.is_initialized().await?;
        if !is_initialized {
            let membership = if bootstrap { Membership::Bootstrapping } else { Membership::Empty };
            self.engine().peers.me().set_membership(membership);
        }
        if bootstrap || (is_initialized && self.knows_cluster().await?) {
            return Ok(());
        }
        if self.engine().peers.uris().is_empty() {
            self.stop(EMPTY_GROUP_STOP_TIMEOUT).await;
            return Err(GroupError::NoCluster);
        }
        self.spawn_loop(join::join_cluster(self.clone(), me));
        Ok(())
    }

    /// Whether this node has a log or a vote.
    async fn is_initialized(&self) -> Result<bool, GroupError> {
        self.engine().raft.is_initialized().await.map_err(|error| GroupError::Engine(error.to_string()))
    }

    /// Whether this node is a member, or knows other nodes of its cluster. A node that stopped before it received any
    /// of the log must join again, because the others may not find it at a new address.
    async fn knows_cluster(&self) -> Result<bool, GroupError> {
        let node = self.engine().node;
        let member = self
            .engine()
            .raft
            .with_raft_state(move |state| state.membership_state.effective().membership().get_node(&node).is_some());
        let member = member.await.map_err(|error| GroupError::Engine(error.to_string()))?;
        Ok(member || self.state().cluster().is_some())
    }
}

/// Opens the log and the state machine on a blocking thread, and checks that no entries are missing between them.
async fn open(dir: PathBuf) -> Result<(Log, StateMachine, TopicFiles), GroupError> {
    let opened = longshore_spawn::spawn_blocking(move || {
        let io = |cause: std::io::Error| GroupError::Log(StorageError(format!("{}: {cause}", dir.display())));
        std::fs::create_dir_all(&dir).map_err(io)?;
        let machine = StateMachine::restore(&dir.join(SNAPSHOT_DIR))?;
        let log = Log::open(&dir.join(LOG_DIR))?;
        check_no_gap(&dir, &log, &machine)?;
        Ok((log, machine, TopicFiles::open(dir.join(TOPIC_DIR)).map_err(io)?))
    });
    opened
        .await
        .map_err(|error| GroupError::Log(StorageError(format!("failed to read the log and snapshots: {error}"))))?
}

/// Checks that no entries are missing between the snapshot and the log. A gap would go undetected later.
fn check_no_gap(dir: &Path, log: &Log, machine: &StateMachine) -> Result<(), GroupError> {
    let (Some(purged), _) = log.bounds() else { return Ok(()) };
    let applied = machine.meta().applied.map(|position| position.index);
    if applied.is_some_and(|applied| applied >= purged.index) {
        return Ok(());
    }
    let snapshot =
        applied.map_or_else(|| "no entry (there is no snapshot)".to_owned(), |applied| format!("entry {applied}"));
    Err(GroupError::Incomplete { dir: dir.to_owned(), purged: purged.index, snapshot })
}

/// Checks that the stored state belongs to the configured cluster, and that this binary supports its feature level.
fn check_cluster(options: &GroupOptions, state: &State) -> Result<(), GroupError> {
    let too_old = |error| GroupError::TooOld { dir: options.dir.clone(), error };
    state.nodes().check_binary_level(options.me.level).map_err(too_old)?;
    match state.cluster() {
        Some(cluster) if cluster.name != options.cluster => Err(GroupError::OtherCluster {
            dir: options.dir.clone(),
            found: cluster.name.clone(),
            configured: options.cluster.clone(),
        }),
        _ => Ok(()),
    }
}

fn build_raft_config(options: &GroupOptions) -> Result<Config, GroupError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: options.cluster.clone(),
        heartbeat_interval: millis(options.heartbeat),
        election_timeout_min: millis(options.election.0),
        election_timeout_max: millis(options.election.1),
        // Covers the whole transfer and installation of a snapshot of up to 1 GiB.
        install_snapshot_timeout: 300_000,
        max_payload_entries: 1024,
        // `compaction` takes snapshots and purges the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // A restarted leader would campaign without a pre-vote, and its higher vote could depose its successor.
        enable_leader_restore: Some(false),
        // The leader refills such a log, and `reversion` keeps its node from voting on it.
        allow_log_reversion: Some(true),
        ..Config::default()
    };
    config.validate().map_err(|error| GroupError::Engine(error.to_string()))
}

/// Creates the group's handle, and spawns its loops for proposals, reads, leader tracking, peers and compaction.
fn spawn_loops(engine: Arc<Engine>, leader_timeout: Duration) -> Group {
    let (proposals, proposal_queue) = mpsc::channel(proposals::QUEUE_CAPACITY);
    let (reads, read_queue) = mpsc::channel(reads::QUEUE_CAPACITY);
    let group = Group::new(engine.clone(), proposals, reads);
    group.spawn_loop(proposals::run(engine.clone(), proposal_queue));
    group.spawn_loop(reads::run(engine.clone(), read_queue));
    let members = watch::Sender::new(Arc::clone(&engine.raft.server_metrics().borrow_watched().membership_config));
    group.spawn_loop(super::follow::update_peers(engine.clone(), members.subscribe()));
    group.spawn_loop(super::follow::track_group(engine.clone(), members, leader_timeout));
    group.spawn_loop(compaction::run(engine));
    group
}
