//! Errors: the server's problem document, and the client's error.

use crate::{ConnectError, Danger, Refusal};
use http::HeaderMap;
use jiff::fmt::friendly::SpanPrinter;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The machine-readable code of an error.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Code {
    /// The request is malformed.
    Invalid,
    /// The resource does not exist.
    NotFound,
    /// A precondition failed, or the name is already in use.
    Conflict,
    /// A size limit is exceeded.
    TooLarge,
    /// This node or release does not support the operation.
    Unsupported,
    /// The worker's current state does not allow the operation.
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
    /// The deadline was exceeded.
    Timeout,
    /// The token is missing or invalid.
    Unauthenticated,
    /// The caller lacks permission.
    Forbidden,
    /// Data does not match its digest.
    Corrupt,
    /// The control nodes' disks are full.
    NoSpace,
    /// The original response for this request id is no longer stored.
    Forgotten,
    /// An internal server error.
    Internal,
    /// Any other error, such as a code from a later release.
    #[default]
    #[serde(other)]
    Other,
}

/// Whether a request took effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request took effect.
    Done,
    /// The request did not take effect, and never will.
    NotDone,
    /// The request may have taken effect, or may still do so.
    #[default]
    #[serde(other)]
    Unknown,
}

enums! {
    /// Distinguishes errors that have the same code.
    pub enum ProblemReason {
        /// The key that was read does not exist.
        KeyNotFound,
    }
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
        /// The HTTP status code.
        #[serde(default)]
        pub status: u16,
        /// The machine-readable error code.
        pub code: Code,
        /// A machine-readable cause that is more specific than `code`. Only some errors have one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub reason: Option<ProblemReason>,
        /// A human-readable description of the error.
        pub detail: String,
        /// Whether the request took effect.
        #[serde(default)]
        pub outcome: Outcome,
        /// Why the request was refused. It is carried out if it is repeated with the `consent` of each danger in the
        /// header `X-Longshore-Consent`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub dangers: Vec<Danger>,
    }
}

/// Where a call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum ErrorKind {
    /// The client's settings or the request are invalid. Nothing was sent.
    Usage,
    /// No connection could be established.
    Connect,
    /// The client's timeout expired.
    Timeout,
    /// The connection broke.
    Transport,
    /// The response does not conform to this API; an HTTP proxy may have sent it.
    Protocol,
    /// The server responded with a [`Problem`].
    Api,
}

/// The error of a failed call.
#[derive(Debug, Clone)]
pub struct Error {
    pub(crate) kind: ErrorKind,
    pub(crate) code: Code,
    pub(crate) outcome: Outcome,
    message: String,
    reason: Option<ProblemReason>,
    refusal: Option<Refusal>,
    /// Details of the failure, such as the HTTP status or the error for each address.
    cause: Cause,
}

/// Details of an [`Error`] beyond its kind.
#[derive(Debug, Clone)]
pub(crate) enum Cause {
    /// No further details are available.
    Unspecified,
    /// No address accepted a connection.
    Connect(Vec<ConnectError>),
    /// The peer responded in a protocol other than HTTP.
    NotHttp,
    /// The response body ended early.
    Truncated,
    /// The response has an error status.
    Status(u16, Box<HeaderMap>),
}

impl Error {
    /// The stage at which the call failed, such as connecting or reading the response.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The server's error code, or the closest equivalent if the server did not respond.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Whether any attempt of the request took effect.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// The description of the error, without the outcome.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// A more specific cause than [`Self::code`], if the server sent one.
    pub fn reason(&self) -> Option<ProblemReason> {
        self.reason
    }

    /// The dangers for which the server has refused the request, if that is why it failed.
    pub fn refusal(&self) -> Option<&Refusal> {
        self.refusal.as_ref()
    }

    /// The HTTP status, if the server responded with an error status.
    pub fn status(&self) -> Option<u16> {
        let Cause::Status(status, _) = self.cause else { return None };
        Some(status)
    }

    /// A header of the error response, if it is present and is valid text.
    pub fn header(&self, name: &str) -> Option<&str> {
        let Cause::Status(_, headers) = &self.cause else { return None };
        headers.get(name)?.to_str().ok()
    }

    /// Why each address failed. Empty unless the kind is [`ErrorKind::Connect`].
    pub fn connect_errors(&self) -> &[ConnectError] {
        let Cause::Connect(errors) = &self.cause else { return &[] };
        errors
    }

    /// Whether the peer responded to the request in a protocol other than HTTP, such as TLS.
    pub fn is_not_http(&self) -> bool {
        matches!(self.cause, Cause::NotHttp)
    }

    /// Whether the response body ended early.
    pub fn is_truncated(&self) -> bool {
        matches!(self.cause, Cause::Truncated)
    }

    /// Returns the error with a different message, for example to add advice.
    #[must_use]
    pub fn with_message(self, message: impl Into<String>) -> Self {
        Self { message: message.into(), ..self }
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
        let (outcome, cause) = (Outcome::NotDone, Cause::Unspecified);
        Self { kind, code, outcome, message: message.into(), reason: None, refusal: None, cause }
    }

    pub(crate) fn connect(errors: Vec<ConnectError>) -> Self {
        let failures: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let message = format!("cannot connect to {}", failures.join(", nor to "));
        Self::new(ErrorKind::Connect, message).with_cause(Cause::Connect(errors))
    }

    /// Creates an error for invalid client settings or an invalid request.
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Usage, message.to_string())
    }

    /// Creates an error for a response that does not conform to this API.
    pub(crate) fn protocol(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::Protocol, format!("{message}; check that the address belongs to a Longshore control node"))
    }

    pub(crate) fn timeout(timeout: Duration) -> Self {
        Self::new(
            ErrorKind::Timeout,
            format!("no response within {}", SpanPrinter::new().unsigned_duration_to_string(&timeout)),
        )
    }

    pub(crate) fn with_code(self, code: Code) -> Self {
        Self { code, ..self }
    }

    pub(crate) fn with_cause(self, cause: Cause) -> Self {
        Self { cause, ..self }
    }

    pub(crate) fn with_outcome(self, outcome: Outcome) -> Self {
        Self { outcome, ..self }
    }
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        let reason = problem.reason;
        let refusal = (!problem.dangers.is_empty()).then_some(Refusal { dangers: problem.dangers });
        Self {
            code: problem.code,
            outcome: problem.outcome,
            reason,
            refusal,
            ..Self::new(ErrorKind::Api, problem.detail)
        }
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
