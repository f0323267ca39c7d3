//! Messages between control nodes. [`crate::class`] lists when each is sent.
//!
//! Raft messages and proposals are carried as opaque bytes, because their types belong to other crates.

use crate::{ClusterUri, NodeId, RequestId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A leader's request to a voter to confirm that it is still the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmLeaderRequest {
    /// The node that claims to be the leader in `term`.
    pub leader: NodeId,
    pub term: u64,
}

/// The reply to a [`ConfirmLeaderRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfirmLeaderReply {
    /// Whether the voter has voted for no other candidate since it last followed this leader in this term.
    #[serde(rename = "holds")]
    pub confirmed: bool,
}

/// The health of a control node's log, disk and clock.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeHealth {
    /// The last log index.
    pub last: Option<u64>,
    /// The last applied log index.
    pub applied: Option<u64>,
    /// The total size of the log entries.
    pub log_bytes: u64,
    /// The last log index included in the newest snapshot.
    pub snapshot: Option<u64>,
    /// The age of the newest snapshot, in milliseconds.
    pub snapshot_age_ms: Option<u64>,
    /// Free bytes on the file system of the data directory.
    pub disk_free: Option<u64>,
    /// Total bytes of the file system of the data directory.
    pub disk_total: Option<u64>,
    /// Whether free space is too low for the node to be leader.
    pub disk_short: bool,
    /// The total size of the snapshot files.
    pub snapshot_bytes: u64,
    /// The memory of the machine, or the limit of the node's control group if that is lower.
    pub memory_total: Option<u64>,
    /// Whether the node has not applied what was committed a few seconds ago.
    pub is_behind: bool,
    /// The term of the node's vote.
    pub term: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// The voters, according to the node's log.
    pub voters: BTreeSet<NodeId>,
    /// For each member, the highest committed index that this node knows it to have stored.
    pub stored: BTreeMap<NodeId, u64>,
    /// The clock of the node's machine, in Unix milliseconds.
    pub clock_ms: Option<u64>,
    /// The cluster's time, once the node has learned it.
    pub cluster_time_ms: Option<u64>,
    /// The number of files of records that the node has yet to fetch.
    pub missing_segments: u64,
    /// The topics with records of which no node has an intact copy.
    pub damaged_topics: BTreeSet<String>,
    /// Whether the node's disk has no room for more records, although it may have for other writes.
    pub refuses_records: bool,
}

/// Keys need this multiple of their size in memory: a snapshot in progress pins what was replaced.
pub const MEMORY_FACTOR: u64 = 2;
/// The memory that a control node needs without any data.
const BASE_MEMORY_BYTES: u64 = 128 << 20;

impl NodeHealth {
    /// Whether the node could take a write now. A voter counts only while it can.
    pub const fn can_write(&self) -> bool {
        !self.is_behind && !self.disk_short
    }

    /// The bytes of keys that fit into the node's memory.
    pub fn memory_capacity(&self) -> Option<u64> {
        self.memory_total.map(|total| total.saturating_sub(BASE_MEMORY_BYTES) / MEMORY_FACTOR)
    }
}

/// Opens a stream that relays a worker's connection through one control node to the control node that manages the
/// worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel {
    /// The worker whose connection is relayed.
    pub worker: NodeId,
    /// The worker's source address.
    pub origin: Option<SocketAddr>,
}

/// Queries which credentials are in use at a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialUseRequest {
    /// If set, the reply lists the nodes that use this credential.
    pub nodes_of: Option<String>,
}

/// The reply to a [`CredentialUseRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialReport {
    /// The credential with which the node itself dials other control nodes.
    pub own: String,
    /// The version number of the secret that the node holds for that credential; 0 if it matches no known secret.
    pub own_secret: u32,
    /// The credentials that the node's sessions use.
    pub uses: Vec<CredentialUse>,
}

/// The usage of one secret of a credential at a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialUse {
    pub credential: String,
    /// The version number of the credential's secret; it increases with each rotation.
    pub secret: u32,
    /// The number of live sessions that authenticated with this secret.
    pub sessions: u64,
    /// The time of last use since the node started, in Unix milliseconds.
    pub last_used_ms: u64,
    /// The nodes that are connected with this secret, if requested; at most 1,000.
    pub nodes: Vec<NodeId>,
}

/// A control node's request to register with the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Join {
    /// The id of the joining control node.
    pub node: NodeId,
    pub name: String,
    /// The boot id: a random id that the node generates at each process start.
    pub boot: RequestId,
    /// The addresses at which other nodes can dial this node.
    pub addresses: Vec<ClusterUri>,
    /// The release of the node's binary.
    pub release: String,
    /// The highest feature level that the node's binary supports.
    pub level: u32,
}

/// Requests a [`ReadIndex`] from the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndexRequest {
    /// Milliseconds since the start of the newest read whose index the sender has applied; `None` before the first
    /// read. The leader reassigns the workers of a node that has stopped applying.
    pub last_read_age_ms: Option<u64>,
}

/// The log index that a node must apply before a local read is linearizable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndex {
    /// Log index; `None` before the first entry.
    pub index: Option<u64>,
}

/// Opens a resumable stream that transfers a Raft snapshot.
///
/// The receiver first sends the number of bytes that it already has, as 8 big-endian bytes. The sender then sends
/// chunks from that offset, each a 4-byte length, a 4-byte CRC-32 and the data. The receiver ends with an encoded
/// response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotStream {
    /// The sender's Raft vote and the snapshot's metadata, encoded.
    #[serde(with = "serde_bytes")]
    pub head: Vec<u8>,
    /// Size of the snapshot in bytes.
    pub size: u64,
    /// Distinguishes two snapshot files with the same node, metadata and size.
    pub stamp: u64,
}
