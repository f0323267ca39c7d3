//! Why a handshake failed, in one sentence for the operator.

use longshore_wire::handshake::{MAX_MESSAGE, RejectCode};
use longshore_wire::{DecodeError, NodeId};
use std::time::Duration;

/// Why a peer is not authenticated.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The peer was too slow.
    #[error("the handshake took longer than {after:?} (waiting for: {waiting_for})")]
    Timeout {
        /// What this side waited for.
        waiting_for: &'static str,
        /// Deadline of the whole handshake.
        after: Duration,
    },
    /// The server stopped waiting while this side derived its keys. They are cached now, so the caller should dial again at once.
    #[error(
        "deriving the keys took {0:.1?} on this CPU, longer than the other side waits; the next attempt reuses them"
    )]
    SlowDerivation(Duration),
    /// The connection broke.
    #[error("the connection broke during the handshake (waiting for: {waiting_for}): {source}")]
    Io {
        /// What this side waited for.
        waiting_for: &'static str,
        /// Why.
        source: std::io::Error,
    },
    /// The peer closed the connection without a reason.
    #[error("the other side closed the connection during the handshake (waiting for: {waiting_for}); see its log")]
    Closed {
        /// What this side waited for.
        waiting_for: &'static str,
    },
    /// A message is too long.
    #[error(
        "a handshake message has {length} bytes, more than {MAX_MESSAGE}: the other side speaks another protocol, or a name is too long"
    )]
    TooLong {
        /// Its length.
        length: usize,
    },
    /// The bytes are not a handshake message.
    #[error("the other side speaks another protocol: {0}")]
    Malformed(#[from] DecodeError),
    /// Another message was expected.
    #[error("the other side broke the protocol: it sent {got} instead of {expected}")]
    OutOfOrder {
        /// The expected message.
        expected: &'static str,
        /// The received one.
        got: &'static str,
    },
    /// The server refused this client.
    #[error("refused by the other side: {message}")]
    Rejected {
        /// For programs.
        code: RejectCode,
        /// The server's reason.
        message: String,
        /// How long this client should stay away.
        retry_after: Option<Duration>,
    },
    /// This server refused the client, which gets the same code and message.
    #[error("{message}")]
    Refused {
        /// For programs.
        code: RejectCode,
        /// Why.
        message: String,
    },
    /// Both sides are clients.
    #[error("the other side is not a control node; check the address")]
    NoServer,
    /// The server belongs to another cluster.
    #[error("the other side belongs to cluster '{theirs}', this node to '{ours}'; check the address and cluster.name")]
    Cluster {
        /// Name of this node's cluster.
        ours: String,
        /// Name of the server's cluster.
        theirs: String,
    },
    /// The server belongs to another cluster with the same name.
    #[error("the other side belongs to another cluster with the same name '{0}' (the cluster ids differ)")]
    ClusterId(String),
    /// The server has this node's id.
    #[error("the other side has this node's own id {0}: the address leads back here, or a data directory was copied")]
    OwnNode(NodeId),
    /// The server asks for a key derivation that is too weak or too expensive.
    #[error(
        "the other side asks for {iterations} PBKDF2 rounds and a salt of {salt} bytes, which is not allowed; this may be an attack"
    )]
    Derivation {
        /// PBKDF2 rounds.
        iterations: u32,
        /// Length of the salt, in bytes.
        salt: usize,
    },
    /// The server does not have the credential's verifier.
    #[error("the other side could not prove that it knows credential '{0}'; this may be an attack")]
    ServerProof(String),
    /// This process is shutting down.
    #[error("this process is shutting down")]
    ShuttingDown,
}

impl HandshakeError {
    /// How long the server asks this client to stay away.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Rejected { retry_after, .. } => *retry_after,
            _ => None,
        }
    }

    /// The code that the client gets, if it gets one.
    pub const fn code(&self) -> Option<RejectCode> {
        match self {
            Self::Rejected { code, .. } | Self::Refused { code, .. } => Some(*code),
            Self::TooLong { .. } | Self::Malformed(_) | Self::OutOfOrder { .. } => Some(RejectCode::Protocol),
            _ => None,
        }
    }
}
