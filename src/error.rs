//! How a command fails: one sentence on standard error, and an exit code that scripts can rely on.

mod certificate;

use longshore_api::{self as api, ConnectErrorKind, ErrorKind};
use longshore_wire::{Code, Failure, Outcome};
use std::fmt;
use std::sync::OnceLock;

/// Where a control node was looked for, if none was named or found.
pub(crate) static SEARCHED: OnceLock<String> = OnceLock::new();

/// The name of the context in use.
pub(crate) static CONTEXT: OnceLock<String> = OnceLock::new();

/// The exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Everything else.
    Failed = 1,
    /// The command line is wrong.
    Usage = 2,
    /// The named thing does not exist.
    NotFound = 3,
    /// The state is not the one expected.
    Conflict = 4,
    /// The deadline passed.
    TimedOut = 5,
    /// No quorum, or no answer.
    Unreachable = 6,
    /// Not authenticated, or not allowed.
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

/// A failure with its exit code.
#[derive(Debug, Clone)]
pub(crate) struct Failed {
    exit: u8,
    /// Without one, nothing more is printed.
    message: Option<String>,
    /// Whether the request was carried out, as the API says.
    outcome: Option<Outcome>,
    /// Whether the API's response body ended early.
    is_truncated: bool,
}

impl Failed {
    /// A failure with a sentence for the operator.
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit: exit as u8, message: Some(message.into()), outcome: None, is_truncated: false }
    }

    /// The failure in an error, if it has one or comes from the API.
    pub(crate) fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref().cloned().or_else(|| error.downcast_ref::<api::Error>().cloned().map(Self::from))
    }

    /// Ends with another program's exit code.
    pub(crate) fn with_code(code: u8) -> Self {
        Self { exit: code, message: None, outcome: None, is_truncated: false }
    }

    /// The exit code of the process.
    pub(crate) fn exit(&self) -> u8 {
        // Worth a retry, but scripts know it by exit code 1.
        if self.is_truncated { Exit::Failed as u8 } else { self.exit }
    }

    /// Whether there is something to print.
    pub(crate) const fn has_message(&self) -> bool {
        self.message.is_some()
    }

    /// Whether the request was carried out, if the API has said so.
    pub(crate) const fn outcome(&self) -> Option<Outcome> {
        self.outcome
    }

    /// Whether another attempt may succeed.
    pub(crate) const fn is_temporary(&self) -> bool {
        self.exit == Exit::TimedOut as u8 || self.exit == Exit::Unreachable as u8
    }

    /// The same with advice at the end.
    pub(crate) fn with_advice(&self, advice: &str) -> Self {
        Self { message: Some(format!("{self}; {advice}")), ..*self }
    }

    /// The command line is wrong.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }
}

impl fmt::Display for Failed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message.as_deref().unwrap_or_default())
    }
}

impl std::error::Error for Failed {}

impl From<Failure> for Failed {
    fn from(failure: Failure) -> Self {
        let doubt = match failure.outcome {
            Outcome::Unknown => " (it may have been carried out)",
            Outcome::Done => " (it was carried out)",
            Outcome::NotDone => "",
        };
        let failed = Self::new(failure.code.into(), format!("{}{doubt}", failure.message));
        Self { outcome: Some(failure.outcome), ..failed }
    }
}

impl From<api::Error> for Failed {
    fn from(error: api::Error) -> Self {
        let outcome = (error.kind() == ErrorKind::Api).then(|| match error.outcome() {
            api::Outcome::Done => Outcome::Done,
            api::Outcome::NotDone => Outcome::NotDone,
            api::Outcome::Unknown => Outcome::Unknown,
        });
        Self { outcome, is_truncated: error.is_truncated(), ..Self::new(error.code().into(), explain(&error)) }
    }
}

/// The text of an error, with the options that may help.
pub(crate) fn explain(error: &api::Error) -> String {
    let hint =
        "start a control node (`longshore run` or `longshore dev`), or name a running one with --api or LONGSHORE_API";
    // A TLS alert is not an HTTP response.
    let tls_hint = "if the API uses TLS, write https:// instead of http://. Its port is normally 8138";
    match error.kind() {
        ErrorKind::Connect if let Some(text) = certificate::explain(error.connect_errors()) => text,
        ErrorKind::Connect if error.connect_errors().iter().any(|each| each.kind == ConnectErrorKind::NotHttp) => {
            format!("{error}; {tls_hint}")
        }
        ErrorKind::Transport if error.is_not_http() => {
            format!("{}; {tls_hint}", error.clone().with_message("the answer is not HTTP"))
        }
        ErrorKind::Connect if let Some(name) = CONTEXT.get() => {
            format!("{error}; no control node of the context '{name}' can be reached")
        }
        ErrorKind::Connect if let Some(places) = SEARCHED.get() => {
            format!("no control node found on this machine: none in {places}, and {error}; {hint}")
        }
        ErrorKind::Connect => format!("{error}; {hint}"),
        ErrorKind::Timeout => error.clone().with_message(format!("{} (see --timeout)", error.message())).to_string(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_said() {
        assert_eq!(Failed::from(Failure::new(Code::NotFound, "no such key")).to_string(), "no such key");
        let failed = Failed::from(Failure::unknown(Code::Timeout, "late"));
        assert!(failed.to_string().contains("may have been carried out"));
        assert_eq!(failed.exit, 5);
    }
}
