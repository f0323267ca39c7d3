//! Handshake errors, each with a one-sentence message for the operator.

use longshore_wire::handshake::{MAX_MESSAGE_BYTES, RejectCode};
use longshore_wire::{DecodeError, NodeId};
use std::time::Duration;

/// The reason why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("handshake timed out after {after:?} (waiting for {waiting_for})")]
    Timeout {
        /// The handshake step that did not complete in time.
        waiting_for: &'static str,
        /// The timeout for the whole handshake.
        after: Duration,
    },
    /// The server timed out while this side derived its keys. They are cached now, so the caller should redial at once.
    #[error(
        "key derivation took {0:.1?} on this CPU, longer than the peer's handshake timeout; the next attempt reuses the derived keys"
    )]
    SlowDerivation(Duration),
    /// Reading from or writing to the link failed. `waiting_for` names the handshake step that was in progress.
    #[error("connection failed during the handshake (waiting for {waiting_for}): {source}")]
    Io { waiting_for: &'static str, source: std::io::Error },
    /// The peer closed the connection without sending a rejection.
    #[error(
        "the peer closed the connection during the handshake (waiting for {waiting_for}); check the URI's port and transport, or see the peer's log"
    )]
    Closed { waiting_for: &'static str },
    #[error(
        "handshake message of {length} bytes exceeds the limit of {MAX_MESSAGE_BYTES} bytes: the peer uses another protocol, or a cluster or credential name is too long"
    )]
    TooLong { length: usize },
    /// The received bytes are not a handshake message.
    #[error("malformed handshake message; the peer uses another protocol: {0}")]
    Malformed(#[from] DecodeError),
    /// The peer sent a handshake message of the kind `got` when one of the kind `expected` was due.
    #[error("handshake protocol violation: the peer sent {got} instead of {expected}")]
    OutOfOrder { expected: &'static str, got: &'static str },
    /// The server rejected this client.
    #[error("rejected by the peer: {message}")]
    RejectedByPeer {
        code: RejectCode,
        message: String,
        /// How long this client should wait before it reconnects.
        retry_after: Option<Duration>,
    },
    /// This server rejected the client, and sends it the same code and message.
    #[error("{message}")]
    RejectedLocally { code: RejectCode, message: String },
    /// Both sides started the handshake as clients.
    #[error("the peer is not a control node; check the address")]
    PeerIsNotServer,
    #[error(
        "the peer belongs to cluster '{theirs}', but this node belongs to '{ours}'; check the address and cluster.name"
    )]
    ClusterNameMismatch {
        /// The name of this node's cluster.
        ours: String,
        /// The name of the server's cluster.
        theirs: String,
    },
    /// The peer's cluster has the same name as this node's but another id. The field is that name.
    #[error("the peer belongs to another cluster with the same name '{0}' (the cluster ids differ)")]
    ClusterIdMismatch(String),
    #[error("the peer has this node's own id {0}: the address points to this node, or a data directory was copied")]
    SameNodeId(NodeId),
    /// The server requested key derivation parameters that are too weak or too expensive.
    #[error(
        "the peer requested {iterations} PBKDF2 iterations and a salt of {salt_len} bytes, which is outside the allowed range; this may be an attack"
    )]
    InvalidKdfParams { iterations: u32, salt_len: usize },
    /// The server could not prove that it has the credential's verifier, so it may be an impostor. The field is the
    /// credential's name.
    #[error("the peer could not prove that it knows credential '{0}'; this may be an attack")]
    InvalidServerProof(String),
    #[error("handshake aborted: this process is shutting down")]
    ShuttingDown,
}

impl HandshakeError {
    /// Returns how long the server asked this client to wait before it reconnects.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::RejectedByPeer { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// Returns the rejection code that the server sends to the client for this error, if any.
    pub const fn code(&self) -> Option<RejectCode> {
        match self {
            Self::RejectedByPeer { code, .. } | Self::RejectedLocally { code, .. } => Some(*code),
            Self::TooLong { .. } | Self::Malformed(_) | Self::OutOfOrder { .. } => Some(RejectCode::Protocol),
            _ => None,
        }
    }
}
