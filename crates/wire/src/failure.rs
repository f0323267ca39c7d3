//! The error type of the protocol: a code, a message, and whether the request took effect.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Whether a request took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request took effect.
    Done,
    /// The request did not take effect, and never will.
    NotDone,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

/// The kind of a failure. The names are stable, because scripts and the HTTP API expose them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// The request is malformed or has an invalid argument.
    Invalid,
    /// The requested object does not exist.
    NotFound,
    /// A precondition failed, such as a compare-and-set or a name that is already taken.
    Conflict,
    /// A size limit is exceeded.
    TooLarge,
    /// This node or release does not support the operation.
    Unsupported,
    /// The worker's current state does not allow the operation.
    NotReady,
    /// The worker has no live session.
    NotConnected,
    /// The command comes from a control node that no longer manages the worker.
    StaleEpoch,
    /// Another control node manages the worker, because this one does not own the worker's slot in the hash ring.
    NotOwner,
    /// There is no leader, or no majority is reachable.
    NoQuorum,
    /// A peer or a resource is temporarily unreachable.
    Unavailable,
    /// A queue is full or a limit is reached; retry later.
    Busy,
    /// The deadline passed.
    Timeout,
    /// The caller is not authenticated.
    Unauthenticated,
    /// The caller is not authorized for the operation.
    Forbidden,
    /// Content does not match its digest, or a file is corrupt.
    Corrupt,
    /// The disks of the control nodes are full.
    NoSpace,
    /// The outcome or response of this request was evicted from the cluster's records, and can no longer be retrieved.
    Forgotten,
    /// An internal error in Longshore or on its host; the message has the details.
    Internal,
    /// A code from a newer release.
    #[serde(other)]
    Other,
}

impl Code {
    /// The code's stable name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Invalid => "invalid",
            Self::NotFound => "not_found",
            Self::Conflict => "conflict",
            Self::TooLarge => "too_large",
            Self::Unsupported => "unsupported",
            Self::NotReady => "not_ready",
            Self::NotConnected => "not_connected",
            Self::StaleEpoch => "stale_epoch",
            Self::NotOwner => "not_owner",
            Self::NoQuorum => "no_quorum",
            Self::Unavailable => "unavailable",
            Self::Busy => "busy",
            Self::Timeout => "timeout",
            Self::Unauthenticated => "unauthenticated",
            Self::Forbidden => "forbidden",
            Self::Corrupt => "corrupt",
            Self::NoSpace => "no_space",
            Self::Forgotten => "forgotten",
            Self::Internal => "internal",
            Self::Other => "other",
        }
    }
    /// The HTTP status (RFC 9110, RFC 4918) of this code, in the API and at the app socket.
    pub const fn http_status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Unauthenticated => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::Conflict => 409,
            Self::Forgotten => 410,
            Self::TooLarge => 413,
            Self::Corrupt => 422,
            Self::Internal | Self::Other => 500,
            Self::Unsupported => 501,
            Self::NotReady
            | Self::NotConnected
            | Self::StaleEpoch
            | Self::NotOwner
            | Self::NoQuorum
            | Self::Unavailable
            | Self::Busy => 503,
            Self::Timeout => 504,
            Self::NoSpace => 507,
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An error as sent on the wire: a machine-readable code, a message for the operator, and the outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub code: Code,
    /// One sentence: what failed, where, and what to do next.
    pub message: String,
    /// Whether the request took effect.
    pub outcome: Outcome,
}

impl Failure {
    /// Creates a failure for a request that definitely did not take effect.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), outcome: Outcome::NotDone }
    }

    /// Creates a failure for a request whose outcome is unknown.
    pub fn unknown(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), outcome: Outcome::Unknown }
    }
}
