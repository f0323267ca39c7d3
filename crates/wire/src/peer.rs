//! What control nodes send each other. [`crate::class`] says when.
//!
//! Raft messages and proposals travel as opaque bytes: their types belong to the crates that understand them.

use crate::{ClusterUri, NodeId, RequestId};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A leader that asks whether it still leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirm {
    /// The leader.
    pub leader: NodeId,
    /// Its term.
    pub term: u64,
}

/// The answer to a [`Confirm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmed {
    /// Whether the voter has voted for no other candidate since it last followed this leader in this term.
    pub holds: bool,
}

/// The health of a control node's log and disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeHealth {
    /// Last index of its log.
    pub last: Option<u64>,
    /// Last index that it has applied.
    pub applied: Option<u64>,
    /// Bytes of its log's entries.
    pub log_bytes: u64,
    /// Last index within its newest snapshot.
    pub snapshot: Option<u64>,
    /// Milliseconds since that was written.
    pub snapshot_age_ms: Option<u64>,
    /// Bytes free below its data directory.
    pub disk_free: Option<u64>,
    /// Bytes of the file system there.
    pub disk_total: Option<u64>,
    /// Whether too little is free, so that the node does not lead.
    #[serde(default)]
    pub disk_short: bool,
}

/// Opens a stream to a worker's owner, in which the worker's own connection runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tunnel {
    /// The worker.
    pub worker: NodeId,
    /// The address from which it has connected.
    pub origin: Option<SocketAddr>,
}

/// Asks which credentials are in use at a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialUseRequest {
    /// The credential whose nodes shall be named.
    pub nodes_of: Option<String>,
}

/// Which credentials are in use at a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialReport {
    /// The credential with which the node itself dials other control nodes.
    pub own: String,
    /// Number of the secret that it holds of it; 0 when it holds none that is known.
    pub own_secret: u32,
    /// The credentials of its sessions.
    pub uses: Vec<CredentialUse>,
}

/// How one secret of a credential is used at a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialUse {
    /// The credential.
    pub credential: String,
    /// Number of the secret.
    pub secret: u32,
    /// Live sessions that were authenticated with it.
    pub sessions: u64,
    /// When it was last in use, in Unix milliseconds; since the node's start.
    pub last_used_ms: u64,
    /// The nodes of these sessions, if asked for; the first 1,000 of them.
    pub nodes: Vec<NodeId>,
}

/// A control node as it registers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Join {
    /// Who.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Random per process start.
    pub boot: RequestId,
    /// Where others can dial it.
    pub addresses: Vec<ClusterUri>,
    /// Release of its program.
    pub release: String,
    /// The highest feature level that its program knows.
    pub level: u32,
}

/// Asks the leader for a [`ReadIndex`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskReadIndex {
    /// Milliseconds since the newest read began whose index the asking node has applied; `None` before the first. The leader gives
    /// the workers of a node that has applied nothing for a while to others.
    pub last_read_age_ms: Option<u64>,
}

/// Once a node has applied this much, a local read is linearizable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadIndex {
    /// Log index; `None` before the first entry.
    pub index: Option<u64>,
}

/// Opens the stream of a Raft snapshot, which goes on where an earlier attempt broke off.
///
/// The receiver says first how many bytes it has, 8 bytes in big-endian order. Chunks from there on follow: each its length and
/// its CRC-32 in 4 bytes each, then its bytes. The answer is encoded bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotStream {
    /// Encoded vote and metadata.
    #[serde(with = "serde_bytes")]
    pub head: Vec<u8>,
    /// Bytes.
    pub size: u64,
    /// Tells two files of the same node, metadata and size apart.
    pub stamp: u64,
}
