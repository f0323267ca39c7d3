//! The wire format of Raft messages: a format version byte, then MessagePack.

use longshore_storage::{Entry, Position, SnapshotMetadata, Vote};
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The format version. A message in any other format is rejected with an explicit error.
const FORMAT_VERSION: u8 = 1;

/// An `AppendEntries` request (Raft §5.3). Without entries it is a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Append {
    /// The sender's vote, which identifies the leader and its term.
    pub(super) leader: Vote,
    /// The position of the entry that precedes `entries`.
    pub(super) previous: Option<Position>,
    pub(super) entries: Vec<Entry>,
    /// The leader's commit position.
    pub(super) committed: Option<Position>,
    /// The highest committed index that the receiver is known to have stored.
    #[serde(default)]
    pub(super) stored: u64,
}

/// The response to [`Append`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AppendReply {
    /// All entries are stored.
    All,
    /// The entries up to this position are stored.
    UpTo(Option<Position>),
    /// The receiver does not have `previous`.
    Conflict,
    /// The receiver has seen a higher vote.
    HigherVote(Vote),
}

/// A vote request (Raft §5.2), or a pre-vote request (Raft thesis §9.6).
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VoteMessage {
    /// The candidate's vote for itself, which identifies it and its term.
    pub(super) candidate: Vote,
    /// The position of the last entry in the candidate's log.
    pub(super) last: Option<Position>,
    /// Set if the leader itself asked the candidate to take over, in which case voters ignore the leader's lease.
    pub(super) leader_transfer: bool,
    /// As in [`Append`].
    #[serde(default)]
    pub(super) stored: u64,
}

/// The response to [`VoteMessage`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VoteReply {
    /// The responder's current vote.
    pub(super) vote: Vote,
    pub(super) granted: bool,
    /// The position of the last entry in the responder's log.
    pub(super) last: Option<Position>,
}

/// A leadership transfer (Raft thesis §3.10). The successor starts an election immediately, and the others accept it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TransferLeader {
    /// The vote of the leader that is stepping down.
    pub(super) leader: Vote,
    pub(super) successor: NodeId,
    /// The last entry that the successor must have.
    pub(super) last: Option<Position>,
}

/// The response to [`TransferLeader`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TransferReply {
    Accepted,
    /// The receiver has a different vote.
    HigherVote(Vote),
    /// The receiver is missing entries. Holds the position of its last entry.
    LogTooShort(Option<Position>),
}

/// Describes a snapshot before it is sent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotHeader {
    /// The sender's vote, which identifies the leader and its term.
    pub(super) leader: Vote,
    pub(super) meta: SnapshotMetadata,
}

/// The response to a snapshot: the receiver's vote, or why it could not be installed.
pub(super) type InstallResult = Result<Vote, Failure>;

/// Initial size of a message buffer: enough for an append with a few entries.
const MESSAGE_BUFFER_BYTES: usize = 4096;

/// Encodes a Raft message, prefixed with the format version.
pub(super) fn pack<T: Serialize>(message: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(MESSAGE_BUFFER_BYTES);
    bytes.push(FORMAT_VERSION);
    longshore_wire::encode_into(&mut bytes, message);
    bytes
}

/// Decodes a Raft message. Fails with `Unsupported` if its format version or its body is not understood.
pub(super) fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    match bytes {
        [FORMAT_VERSION, body @ ..] => {
            longshore_wire::decode(body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
        }
        _ => Err(Failure::new(
            Code::Unsupported,
            format!(
                "received a Raft message whose format version is not {FORMAT_VERSION}; run the same release on all control nodes"
            ),
        )),
    }
}
