//! Errors: the server's problem document, and the client's error.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;
use utoipa::ToSchema;

/// The kind of a failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Code {
    /// The request is malformed.
    Invalid,
    /// The resource does not exist.
    NotFound,
    /// A condition failed, or the name is taken.
    Conflict,
    /// A size limit is exceeded.
    TooLarge,
    /// This node or release cannot do that.
    Unsupported,
    /// The worker's state forbids it now.
    NotReady,
    /// The worker is not connected.
    NotConnected,
    /// The worker has a new owner.
    StaleEpoch,
    /// This control node does not own the worker.
    NotOwner,
    /// There is no leader or no quorum.
    NoQuorum,
    /// A node cannot be reached.
    Unavailable,
    /// A queue is full; retry later.
    Busy,
    /// The deadline passed.
    Timeout,
    /// The token is missing or invalid.
    Unauthenticated,
    /// The caller may not do that.
    Forbidden,
    /// Data does not match its digest.
    Corrupt,
    /// The control nodes' disks are full.
    NoSpace,
    /// The first answer to this request id is no longer stored.
    Forgotten,
    /// A fault of the server.
    Internal,
    /// Any other failure, such as a code of a newer release.
    #[default]
    #[serde(other)]
    Other,
}

/// Whether a request took effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It did.
    Done,
    /// It did not, and never will.
    NotDone,
    /// It may have, or may yet.
    #[default]
    #[serde(other)]
    Unknown,
}

responses! {
    /// The body of every error response: `application/problem+json` (RFC 9457).
    pub struct Problem {
        /// Always `about:blank`.
        #[serde(default, rename = "type")]
        pub kind: String,
        /// The reason phrase of the status.
        #[serde(default)]
        pub title: String,
        /// The HTTP status.
        #[serde(default)]
        pub status: u16,
        /// The kind of failure, for programs.
        pub code: Code,
        /// What happened, for people.
        pub detail: String,
        /// Whether the request took effect.
        #[serde(default)]
        pub outcome: Outcome,
    }
}

/// Where a call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum ErrorKind {
    /// The client's settings or the request are invalid. Nothing was sent.
    Usage,
    /// No connection could be made.
    Connect,
    /// The client's timeout passed.
    Timeout,
    /// The connection broke.
    Transport,
    /// The response is not one of this API; a proxy may have sent it.
    Protocol,
    /// The server answered with a [`Problem`].
    Api,
}

/// A failed call.
#[derive(Debug, Clone)]
pub struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) code: Code,
    pub(crate) outcome: Outcome,
    pub(crate) message: String,
}

impl Error {
    /// Where the call failed.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The server's code, or the nearest one if the server did not answer.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Whether any attempt of the request took effect.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// What happened, without the outcome.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Whether a node was unreachable or too slow, so that a retry may succeed.
    pub fn is_temporary(&self) -> bool {
        use Code::{NoQuorum, NotConnected, NotOwner, StaleEpoch, Timeout, Unavailable};
        matches!(self.code, Timeout | NoQuorum | Unavailable | NotConnected | NotOwner | StaleEpoch)
    }

    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        let code = match kind {
            ErrorKind::Usage => Code::Invalid,
            ErrorKind::Connect | ErrorKind::Transport => Code::Unavailable,
            ErrorKind::Timeout => Code::Timeout,
            ErrorKind::Protocol | ErrorKind::Api => Code::Other,
        };
        Self { kind, code, outcome: Outcome::NotDone, message: message.into() }
    }

    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Usage, message.to_string())
    }

    pub(crate) fn protocol(what: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Protocol, format!("{what}; is it a Longshore control node?"))
    }

    pub(crate) fn timeout(timeout: Duration) -> Self {
        Self::new(ErrorKind::Timeout, format!("no answer within {}", humantime::format_duration(timeout)))
    }

    pub(crate) fn with_outcome(self, outcome: Outcome) -> Self {
        Self { outcome, ..self }
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        Self { kind: ErrorKind::Api, code: problem.code, outcome: problem.outcome, message: problem.detail }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        f.write_str(match (self.outcome, self.kind) {
            (Outcome::NotDone, _) => "",
            (Outcome::Done, _) => " (it was carried out)",
            (Outcome::Unknown, ErrorKind::Api) => " (it may have been carried out)",
            (Outcome::Unknown, _) => "; the request may have been carried out",
        })
    }
}

impl std::error::Error for Error {}
