//! What the files of this room share: openraft, the log, the applied state, and the way to other nodes.

use super::adapter::machine_store::Raft;
use super::confirm::AdvertisedCommit;
use super::freshness::Freshness;
use super::machine::View;
use super::metrics::GroupMetrics;
use super::snapshot_transfer::{HeldSnapshot, SnapshotReceiver};
use super::status::Leadership;
use crate::peers::Peers;
use longshore_storage::{DiskSpace, Log, Snapshots};
use longshore_wire::{Code, Failure, NodeId};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// One node's part in the group.
pub(super) struct Engine {
    pub(super) node: NodeId,
    pub(super) raft: Raft,
    pub(super) log: Log,
    pub(super) view: View,
    pub(super) snapshots: Snapshots,
    pub(super) peers: Peers,
    pub(super) leadership: watch::Sender<Leadership>,
    /// When a message of the leader last came.
    pub(super) leader_seen: Mutex<Instant>,
    /// Wakes when a message of a leader comes while none was known.
    pub(super) leader_is_back: Notify,
    /// Why the group has failed on this node; `None` while it runs.
    pub(super) fault: watch::Sender<Option<String>>,
    pub(super) stop: CancellationToken,
    /// Receives snapshots, one at a time.
    pub(super) snapshot_receiver: SnapshotReceiver,
    /// The snapshot that is being sent from here.
    pub(super) held_snapshot: HeldSnapshot,
    /// The last commit index that was sent to followers.
    pub(super) advertised: AdvertisedCommit,
    pub(super) freshness: Freshness,
    pub(super) metrics: GroupMetrics,
    pub(super) limits: Limits,
    pub(super) disk: DiskSpace,
    pub(super) refusal: WriteRefusal,
}

impl Engine {
    /// Waits for a leader.
    ///
    /// # Errors
    /// `NoQuorum` when there is none before the deadline; not done.
    pub(super) async fn leader(&self, deadline: Instant) -> Result<Leadership, Failure> {
        let mut leadership = self.leadership.subscribe();
        let known = async { leadership.wait_for(|now| now.leader.is_some()).await.map(|now| *now) };
        match timeout_at(deadline, known).await {
            Ok(Ok(now)) => Ok(now),
            Ok(Err(_)) | Err(_) => Err(no_quorum()),
        }
    }

    /// Waits until this node has applied a log index.
    ///
    /// # Errors
    /// `Timeout` when it is not before the deadline.
    pub(super) async fn applied(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        let mut changed = self.view.advanced();
        match timeout_at(deadline, changed.wait_for(|next| *next > index)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(stopped()),
            Err(_) => Err(Failure::new(
                Code::Timeout,
                format!("this node has not applied log entry {index} in time; it may be catching up"),
            )),
        }
    }

    /// A message of the leader has come.
    pub(super) fn note_leader_seen(&self) {
        *self.leader_seen.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        if self.leadership.borrow().leader.is_none() {
            self.leader_is_back.notify_one();
        }
    }

    /// Time since the last message of the leader.
    pub(super) fn leader_silence(&self) -> Duration {
        self.leader_seen.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    /// Why the Raft engine has ended. What the log or the state machine says is clearer than the engine's own error.
    pub(super) fn cause(&self, fatal: String) -> String {
        self.log.fault().map(|fault| fault.to_string()).or_else(|| self.view.fault()).unwrap_or(fatal)
    }

    /// Ends the group on this node. Only the first reason is kept.
    pub(super) fn fail(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.fault.send_if_modified(|fault| {
            let first = fault.is_none() && !self.stop.is_cancelled();
            if first {
                tracing::error!(reason, "the control group has ended on this node");
                *fault = Some(reason);
            }
            first
        });
    }
}

pub(super) fn no_quorum() -> Failure {
    Failure::new(
        Code::NoQuorum,
        "the control group has no leader now: a majority of its voters must be up and reach each other; see `longshore cluster status`",
    )
}

pub(super) fn stopped() -> Failure {
    Failure::new(Code::Unavailable, "this control node is stopping")
}

/// How large log and snapshots grow.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// How often the sizes are checked.
    pub(crate) pause: Duration,
    /// Entries before a snapshot that are kept for followers that lag a little.
    pub(crate) entries: u64,
    /// A snapshot is taken when the log after the last one has this many bytes …
    pub(crate) snapshot_bytes: usize,
    /// … and this many times the size of that snapshot. So the cost of snapshots per write does not grow with the state.
    pub(crate) snapshot_growth: u64,
    /// The log is purged up to the snapshot when it has more bytes than this …
    pub(crate) large: usize,
    /// … except for this many bytes, for followers that lag a little.
    pub(crate) kept: usize,
    /// Most bytes of log that are kept for a node that is being sent a snapshot.
    pub(crate) held: usize,
}

impl Default for Limits {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            pause: Duration::from_secs(1),
            entries: 10_000,
            // About what a restart replays in a second or two.
            snapshot_bytes: 64 * MIB,
            snapshot_growth: 1,
            large: 256 * MIB,
            kept: 128 * MIB,
            held: 1024 * MIB,
        }
    }
}

/// Why this node accepts no proposals while it leads; empty while it does.
#[derive(Debug, Default)]
pub(super) struct WriteRefusal(Mutex<Option<Failure>>);

impl WriteRefusal {
    /// # Errors
    /// `Unavailable` while another node takes over the leadership, `NoSpace` when the disks of too many nodes are full.
    pub(super) fn check(&self) -> Result<(), Failure> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone().map_or(Ok(()), Err)
    }

    pub(super) fn set(&self, refusal: Option<Failure>) {
        let mut now = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let kind = |refusal: &Option<Failure>| refusal.as_ref().map(|failure| failure.code);
        if kind(&now) != kind(&refusal) {
            match &refusal {
                Some(failure) if failure.code == Code::NoSpace => tracing::error!(%failure, "writes are refused"),
                Some(_) => tracing::warn!("this node's disk is nearly full; another node takes over the leadership"),
                None => tracing::info!("writes are accepted again"),
            }
        }
        *now = refusal;
    }
}
