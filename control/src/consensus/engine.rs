//! State shared within this module: the openraft instance, the log, the applied state and the peer sessions.

use super::adapter::machine_store::Raft;
use super::confirm::AdvertisedCommit;
use super::freshness::Freshness;
use super::machine::StateView;
use super::metrics::GroupMetrics;
use super::reversion::ReversionGuard;
use super::snapshot_transfer::{RetainedSnapshot, SnapshotReceiver};
use super::status::Leadership;
use crate::peers::Peers;
use longshore_storage::{DiskSpace, Log, Snapshots, TopicFiles};
use longshore_wire::{Code, Failure, NodeId};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// The local member of the Raft group.
pub(super) struct Engine {
    /// The id of this control node.
    pub(super) node: NodeId,
    pub(super) raft: Raft,
    pub(super) log: Log,
    /// Read access to the applied state.
    pub(super) view: StateView,
    pub(super) snapshots: Snapshots,
    pub(super) topic_files: TopicFiles,
    /// The sessions with the other control nodes.
    pub(super) peers: Peers,
    /// Publishes the current leader and term.
    pub(super) leadership: watch::Sender<Leadership>,
    /// When the last message from the leader arrived.
    pub(super) last_leader_contact: Mutex<Instant>,
    /// Notified when a message from a leader arrives while no leader is known.
    pub(super) leader_contact_restored: Notify,
    /// Why the group failed on this node; `None` while it is running.
    pub(super) fatal_error: watch::Sender<Option<String>>,
    /// Cancelled when this Raft member stops.
    pub(super) stop: CancellationToken,
    /// Receives snapshots, one at a time.
    pub(super) snapshot_receiver: SnapshotReceiver,
    /// The snapshot that this node is sending.
    pub(super) retained_snapshot: RetainedSnapshot,
    /// The last commit index that was sent to followers.
    pub(super) advertised: AdvertisedCommit,
    /// When each control node last confirmed that its applied state is up to date.
    pub(super) freshness: Freshness,
    pub(super) reversion: ReversionGuard,
    pub(super) metrics: GroupMetrics,
    /// The thresholds for snapshots and log compaction.
    pub(super) limits: CompactionLimits,
    /// Monitors the free space on the disk that holds the log and snapshots.
    pub(super) disk: DiskSpace,
    /// Rejects proposals on the leader while disk space is low.
    pub(super) write_block: WriteBlock,
    /// The failure with which the leader rejects appends, while too many disks have no room for records.
    pub(super) record_block: Mutex<Option<Failure>>,
}

impl Engine {
    /// Waits until a leader is known.
    ///
    /// # Errors
    /// `NoQuorum` (not done) if there is no leader by the deadline.
    pub(super) async fn wait_for_leader(&self, deadline: Instant) -> Result<Leadership, Failure> {
        // Every write passes here, so the usual case needs no subscription or timer.
        let current = *self.leadership.borrow();
        if current.leader.is_some() {
            return Ok(current);
        }
        let mut leadership = self.leadership.subscribe();
        let known = async { leadership.wait_for(|current| current.leader.is_some()).await.map(|current| *current) };
        match timeout_at(deadline, known).await {
            Ok(Ok(current)) => Ok(current),
            Ok(Err(_)) | Err(_) => Err(no_quorum_failure()),
        }
    }

    /// Waits until this node has applied a log index.
    ///
    /// # Errors
    /// `Timeout` if the index is not applied by the deadline.
    pub(super) async fn wait_for_applied(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        let mut changed = self.view.subscribe_applied();
        match timeout_at(deadline, changed.wait_for(|next| *next > index)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(stopping_failure()),
            Err(_) => Err(Failure::new(
                Code::Timeout,
                format!("timed out waiting for this node to apply log entry {index}; it may be catching up"),
            )),
        }
    }

    /// The index of the last entry that this node has, in its log or in a snapshot.
    pub(super) fn last_index(&self) -> u64 {
        self.log.bounds().1.map(|last| last.index).max(self.view.applied()).unwrap_or(0)
    }

    /// Records that a message from the leader has arrived.
    pub(super) fn record_leader_contact(&self) {
        *self.last_leader_contact.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        if self.leadership.borrow().leader.is_none() {
            self.leader_contact_restored.notify_one();
        }
    }

    /// Time since the last message from the leader.
    pub(super) fn time_since_leader_contact(&self) -> Duration {
        self.last_leader_contact.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    /// Explains why the Raft engine stopped. Prefers an error from the log or the state machine, which is clearer than
    /// openraft's own.
    pub(super) fn root_cause(&self, fatal: String) -> String {
        self.log.fatal_error().map(|error| error.to_string()).or_else(|| self.view.apply_error()).unwrap_or(fatal)
    }

    /// Marks the group as failed on this node. Only the first reason is retained.
    pub(super) fn fail(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.fatal_error.send_if_modified(|error| {
            let is_first = error.is_none() && !self.stop.is_cancelled();
            if is_first {
                tracing::error!(reason, "Raft has failed on this node");
                *error = Some(reason);
            }
            is_first
        });
    }
}

pub(super) fn no_quorum_failure() -> Failure {
    Failure::new(
        Code::NoQuorum,
        "the Raft group has no leader: a majority of its voters must be running and connected; see `longshore cluster status`",
    )
}

pub(super) fn stopping_failure() -> Failure {
    Failure::new(Code::Unavailable, "this control node is stopping")
}

/// Thresholds for snapshots and log compaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CompactionLimits {
    /// How often the sizes are checked.
    pub(crate) check_interval: Duration,
    /// Number of entries before the snapshot that are retained for slightly lagging followers.
    pub(crate) trailing_entries: u64,
    /// A snapshot is taken only when the log has grown by more than this since the last one.
    pub(crate) snapshot_threshold_bytes: usize,
    /// The log must also have grown by this multiple of the last snapshot's size, so that the snapshot cost per write
    /// does not grow with the state.
    pub(crate) snapshot_growth_factor: u64,
    /// A log larger than this is purged up to the snapshot, even if fewer trailing entries remain.
    pub(crate) purge_threshold_bytes: usize,
    /// How much of the log a purge by size retains for slightly lagging followers.
    pub(crate) trailing_bytes: usize,
    /// Maximum size of the log that is retained for a follower that is slow, or that is receiving a snapshot.
    pub(crate) max_retained_bytes: usize,
}

impl Default for CompactionLimits {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            check_interval: Duration::from_secs(1),
            trailing_entries: 10_000,
            // About what a restart replays in a second or two.
            snapshot_threshold_bytes: 64 * MIB,
            snapshot_growth_factor: 1,
            purge_threshold_bytes: 192 * MIB,
            trailing_bytes: 128 * MIB,
            max_retained_bytes: 1024 * MIB,
        }
    }
}

/// Holds the failure with which the leader currently rejects proposals, if any.
#[derive(Debug, Default)]
pub(super) struct WriteBlock(Mutex<Option<Failure>>);

impl WriteBlock {
    /// # Errors
    /// `Unavailable` during a leadership transfer, `NoSpace` if the disks of too many nodes are full.
    pub(super) fn check(&self) -> Result<(), Failure> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone().map_or(Ok(()), Err)
    }

    /// Sets the failure with which proposals are rejected, or accepts them again with `None`. Logs each change.
    pub(super) fn set(&self, rejection: Option<Failure>) {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let code = |rejection: &Option<Failure>| rejection.as_ref().map(|failure| failure.code);
        if code(&current) != code(&rejection) {
            match &rejection {
                Some(failure) if failure.code == Code::NoSpace => tracing::error!(%failure, "rejecting writes"),
                Some(_) => tracing::warn!("this node's disk is nearly full; transferring leadership to another node"),
                None => tracing::info!("this control node accepts writes again"),
            }
        }
        *current = rejection;
    }
}
