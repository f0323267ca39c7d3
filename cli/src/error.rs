//! Command errors: a one-sentence message on standard error, and an exit code that scripts can rely on.

mod certificate;

use longshore_api::{self as api, ConnectErrorKind, ErrorKind};
use longshore_wire::{Code, Failure, Outcome};
use std::fmt;
use std::sync::OnceLock;

/// The directories that were searched for a local control node. Set only if no address was given and none was found.
pub static SEARCHED_DIRS: OnceLock<String> = OnceLock::new();

/// The name of the saved CLI context (API addresses and token) that this command uses, for error messages.
pub static ACTIVE_CONTEXT: OnceLock<String> = OnceLock::new();

/// The exit codes of a failed command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Any failure without a more specific code.
    Failed = 1,
    /// The command line or its input is invalid.
    Usage = 2,
    /// The named resource does not exist.
    NotFound = 3,
    /// The resource is not in the expected state.
    Conflict = 4,
    /// The deadline passed.
    TimedOut = 5,
    /// The cluster has no quorum, or a node is unreachable.
    Unreachable = 6,
    /// Authentication failed, or permission was denied.
    Unauthenticated = 7,
}

impl From<Code> for Exit {
    fn from(code: Code) -> Self {
        longshore_http::convert::code(code).into()
    }
}

impl From<api::Code> for Exit {
    fn from(code: api::Code) -> Self {
        use api::Code;
        match code {
            Code::Invalid => Self::Usage,
            Code::NotFound => Self::NotFound,
            Code::Conflict | Code::NotReady => Self::Conflict,
            Code::Timeout => Self::TimedOut,
            Code::NoQuorum | Code::Unavailable | Code::NotConnected | Code::NotOwner | Code::StaleEpoch => {
                Self::Unreachable
            }
            Code::Unauthenticated | Code::Forbidden => Self::Unauthenticated,
            Code::TooLarge
            | Code::Unsupported
            | Code::Busy
            | Code::Corrupt
            | Code::NoSpace
            | Code::Forgotten
            | Code::Internal
            | Code::Other => Self::Failed,
        }
    }
}

/// A command error with its exit code.
#[derive(Debug, Clone)]
pub struct CliError {
    /// The process exit code: an `Exit` value, or the exit code of a remote command.
    exit: u8,
    /// `None` if the failure has already been reported, so that nothing more is printed.
    message: Option<String>,
    /// Whether the request was executed, according to the API.
    outcome: Option<Outcome>,
    /// Whether the API's response body ended early.
    is_truncated: bool,
}

impl CliError {
    /// Creates an error with a message for the operator.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit: exit as u8, message: Some(message.into()), outcome: None, is_truncated: false }
    }

    /// Extracts a command error from `error`, converting an API error if necessary.
    pub fn from_anyhow(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref().cloned().or_else(|| error.downcast_ref::<api::Error>().cloned().map(Self::from))
    }

    /// Creates an error that only sets the exit code, such as that of a remote command.
    pub fn with_code(code: u8) -> Self {
        Self { exit: code, message: None, outcome: None, is_truncated: false }
    }

    /// Returns the exit code for the process.
    pub fn exit_code(&self) -> u8 {
        // A truncated response is temporary, but scripts expect exit code 1 for it.
        if self.is_truncated { Exit::Failed as u8 } else { self.exit }
    }

    pub const fn has_message(&self) -> bool {
        self.message.is_some()
    }

    /// Returns whether the request was executed, if the API reported that.
    pub const fn outcome(&self) -> Option<Outcome> {
        self.outcome
    }

    /// Whether another attempt may succeed.
    pub const fn is_temporary(&self) -> bool {
        self.exit == Exit::TimedOut as u8 || self.exit == Exit::Unreachable as u8
    }

    /// Returns a copy with `advice` appended to the message.
    pub fn with_advice(&self, advice: &str) -> Self {
        Self { message: Some(format!("{self}; {advice}")), ..*self }
    }

    /// Creates an error for an invalid command line.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.as_deref().unwrap_or_default())
    }
}

impl std::error::Error for CliError {}

impl From<Failure> for CliError {
    fn from(failure: Failure) -> Self {
        let outcome_note = match failure.outcome {
            Outcome::Unknown => " (the request may have been carried out)",
            Outcome::Done => " (the request was carried out)",
            Outcome::NotDone => "",
        };
        let error = Self::new(failure.code.into(), format!("{}{outcome_note}", failure.message));
        Self { outcome: Some(failure.outcome), ..error }
    }
}

impl From<&api::Refusal> for CliError {
    fn from(refusal: &api::Refusal) -> Self {
        Self::new(Exit::Conflict, refusal.to_string())
    }
}

impl From<api::Error> for CliError {
    fn from(error: api::Error) -> Self {
        let outcome = match error.outcome() {
            _ if error.kind() != ErrorKind::Api => None,
            api::Outcome::Done => Some(Outcome::Done),
            api::Outcome::NotDone => Some(Outcome::NotDone),
            api::Outcome::Unknown => Some(Outcome::Unknown),
        };
        Self { outcome, is_truncated: error.is_truncated(), ..Self::new(error.code().into(), explain(&error)) }
    }
}

/// Formats an API error, with a hint about the options that may help.
pub fn explain(error: &api::Error) -> String {
    let hint = "start a control node (`longshore run` or `longshore dev`), or specify a running one with --api or LONGSHORE_API";
    // A TLS server responds to plain HTTP with an alert, which is not valid HTTP.
    let tls_hint = "if the API uses TLS, write https:// instead of http://. Its port is normally 8138";
    match error.kind() {
        _ if let Some(refusal) = error.refusal() => CliError::from(refusal).to_string(),
        ErrorKind::Connect if let Some(text) = certificate::explain(error.connect_errors()) => text,
        ErrorKind::Connect
            if error.connect_errors().iter().any(|attempt| attempt.kind == ConnectErrorKind::NotHttp) =>
        {
            format!("{error}; {tls_hint}")
        }
        ErrorKind::Transport if error.is_not_http() => {
            format!("{}; {tls_hint}", error.clone().with_message("the response is not HTTP"))
        }
        ErrorKind::Connect if let Some(name) = ACTIVE_CONTEXT.get() => {
            format!("{error}; no control node of the context '{name}' can be reached")
        }
        ErrorKind::Connect if let Some(dirs) = SEARCHED_DIRS.get() => {
            format!(
                "no control node found on this machine: none in {dirs}, and {error}; {hint}. To look at a worker's own machine, run `sudo longshore local status`"
            )
        }
        ErrorKind::Connect => format!("{error}; {hint}"),
        ErrorKind::Timeout => error.clone().with_message(format!("{} (see --timeout)", error.message())).to_string(),
        _ if let Some(name) = ACTIVE_CONTEXT.get().filter(|_| error.code() == api::Code::Unauthenticated) => {
            format!("{error} (context '{name}')")
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_outcome_is_mentioned_in_the_message() {
        assert_eq!(CliError::from(Failure::new(Code::NotFound, "no such key")).to_string(), "no such key");
        let error = CliError::from(Failure::unknown(Code::Timeout, "late"));
        assert!(error.to_string().contains("may have been carried out"));
        assert_eq!(error.exit, 5);
    }
}
