//! The faults that only one control node knows of, because they are not replicated.

use crate::info::{DiskFault, DiskLevel};
use crate::{NodeId, StatusMessage, TaskId};
use serde::{Deserialize, Serialize};

/// A clock that is off by more than this is reported. Claims of scheduled runs tolerate the same skew.
pub const MAX_CLOCK_OFFSET_MS: u64 = 60_000;

/// A control node's report on itself and on the workers that it owns. Healthy workers add nothing to its size.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnostics {
    /// The clock of the node's machine, in Unix milliseconds.
    pub time_ms: u64,
    /// The base URL of the node's dashboard.
    pub dashboard: Option<String>,
    /// When the first certificate in the node's chain expires, in Unix milliseconds.
    pub certificate_expiry_ms: Option<u64>,
    /// Why the last scheduled snapshot failed.
    pub backup_error: Option<StatusMessage>,
    /// Why the Raft log is not writable.
    pub log_error: Option<StatusMessage>,
    /// The ids of the secret keys that the node lacks.
    pub missing_keys: Vec<u64>,
    /// The workers that are short of disk space, each with its free bytes.
    pub disks: Vec<(NodeId, DiskLevel, u64)>,
    /// Set if the node's own data directory cannot be written.
    pub disk_fault: Option<DiskFault>,
    /// The workers whose data directories cannot be written.
    pub disk_faults: Vec<(NodeId, DiskFault)>,
    /// The workers that run with their last good configuration, each with the error in its files.
    pub config_errors: Vec<(NodeId, StatusMessage)>,
    /// The workers that would reject a control node's certificate when they dial again, each with the reason.
    pub certificate_errors: Vec<(NodeId, StatusMessage)>,
    /// The workers whose clocks are off, each with the milliseconds by which it is ahead of this node.
    pub clocks: Vec<(NodeId, i64)>,
    /// The tasks whose latest connection to a service failed, each with the service and the error.
    pub connections: Vec<(TaskId, String, StatusMessage)>,
    /// The workers that the state shows as connected, but that have not attached since this node became their owner.
    pub awaited: Vec<NodeId>,
    /// The machines that are no nodes of the cluster, and have just been rejected although they have proved a secret,
    /// each with its last name and its address.
    pub rejected: Vec<(NodeId, String, Option<String>)>,
    /// The nodes that this node has told to try a new binary, until they have a result or are overdue.
    pub upgrading: Vec<NodeId>,
    /// The tasks that have adopted a project, and that a restore has lost, each with its worker.
    pub unmanaged: Vec<(NodeId, TaskId)>,
    /// For how long the node was without a quorum, in milliseconds, if it still is or has just regained it.
    pub quorum_gap_ms: Option<u64>,
    /// The size in bytes of the largest upload that the node's disk has room for.
    pub upload_room: Option<u64>,
    /// The nodes that have an unencrypted session with this node, except the workers that it owns.
    pub unencrypted: Vec<NodeId>,
    /// The control nodes that this node has met in the last minutes, and that must not be in its Raft group.
    pub conflicts: Vec<Conflict>,
    /// Whether a list was cut short.
    pub truncated: bool,
}

/// A control node that claims a place in the cluster which is not its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Conflict {
    /// Why it does not belong.
    pub kind: ConflictKind,
    /// Where it was met.
    pub address: String,
}

/// The cause of a [`Conflict`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConflictKind {
    /// It runs on a copy of this member's data, while the member runs too.
    Clone(NodeId),
    /// Its data is from before this cluster was restored.
    Stale,
    /// It was restored from a snapshot of this cluster.
    Restored,
    /// It belongs to another cluster, but responds at an address of this one.
    OtherCluster,
}

/// The milliseconds by which one Unix time is ahead of another, if that exceeds [`MAX_CLOCK_OFFSET_MS`].
pub fn clock_skew_ms(time_ms: u64, reference_ms: u64) -> Option<i64> {
    let distance = time_ms.abs_diff(reference_ms);
    let magnitude = i64::try_from(distance).unwrap_or(i64::MAX);
    (distance > MAX_CLOCK_OFFSET_MS).then_some(if time_ms < reference_ms { -magnitude } else { magnitude })
}
