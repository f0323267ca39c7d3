//! Raft log entries. The types are independent of the Raft library, so that it cannot change the disk or wire format.

use bytes::Bytes;
use longshore_wire::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Identifies a log entry by its index and by the leader that created it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub term: u64,
    /// The leader that created the entry.
    pub leader: NodeId,
    /// The log index, starting at 0.
    pub index: u64,
}

/// A node's vote (Raft §5.2), or the leader that it follows after the election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub term: u64,
    /// The candidate that received the vote.
    pub node: NodeId,
    /// Whether a majority has voted for the candidate in `node`.
    pub committed: bool,
}

/// The membership of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Members {
    /// One set of voters, or two during joint consensus (Raft §6).
    pub voters: Vec<BTreeSet<NodeId>>,
    /// All members, learners included.
    pub nodes: BTreeSet<NodeId>,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payload {
    /// The no-op entry that a new leader appends first.
    Blank,
    /// Encoded proposals for the state machine.
    Proposals(#[serde(with = "shared_bytes")] Bytes),
    /// A membership change.
    Members(Members),
}

/// A Raft log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub position: Position,
    pub payload: Payload,
}

impl Entry {
    /// The approximate size in bytes, in memory and on the wire.
    pub fn size(&self) -> usize {
        /// The estimated size of an entry apart from its payload.
        const OVERHEAD_BYTES: usize = 128;
        OVERHEAD_BYTES
            + match &self.payload {
                Payload::Blank => 0,
                Payload::Proposals(bytes) => bytes.len(),
                Payload::Members(members) => 64 * members.nodes.len(),
            }
    }
}

/// Serializes [`Bytes`] as a MessagePack byte string.
mod shared_bytes {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        serde_bytes::ByteBuf::deserialize(deserializer).map(|buffer| Bytes::from(buffer.into_vec()))
    }
}
