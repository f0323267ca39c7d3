//! Tells why a pull has failed. The engine gives a registry's refusal and its absence the same status, and passes on
//! only the text of Go's error. This module alone reads that text.

use super::Error;
use std::io::ErrorKind;

const UNAUTHORIZED_PHRASES: [&str; 6] = [
    "no basic auth credentials",
    "unauthorized",
    "authentication required",
    "authorization failed",
    "denied",
    "forbidden",
];
const UNREACHABLE_PHRASES: [&str; 25] = [
    "service unavailable",
    "bad gateway",
    "gateway timeout",
    "dial tcp",
    "dial udp",
    "read tcp",
    "write tcp",
    "proxyconnect",
    "client.timeout",
    "deadline exceeded",
    "handshake timeout",
    ": eof",
    "unexpected eof",
    "x509: ",
    "tls: ",
    "http status: 5",
    ": 50",
    // Podman passes on only the innermost cause.
    "connection refused",
    "connection reset",
    "i/o timeout",
    "network is unreachable",
    "no route to host",
    "no such host",
    "server misbehaving",
    "temporary failure in name resolution",
];
const NO_SPACE_PHRASE: &str = "no space left on device";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PullError {
    /// The registry has not answered, or has an outage.
    Unreachable,
    Unauthorized,
    NoSpace,
    /// Anything else, such as an unknown tag or a rate limit.
    Refused,
}

impl PullError {
    pub(super) fn of(error: &Error) -> Self {
        let text = error.to_string().to_lowercase();
        let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
        match error {
            Error::NoResponse(_) => Self::Refused,
            Error::Io(error) if error.kind() == ErrorKind::TimedOut => Self::Unreachable,
            Error::Io(error) if error.kind() == ErrorKind::StorageFull => Self::NoSpace,
            _ if text.contains(NO_SPACE_PHRASE) => Self::NoSpace,
            _ if has_any(&UNREACHABLE_PHRASES) => Self::Unreachable,
            _ if has_any(&UNAUTHORIZED_PHRASES) => Self::Unauthorized,
            _ => Self::Refused,
        }
    }
}

/// Removes the image's name and URL, which the containerd image store puts before the cause. A task's reason is short,
/// and already has the name.
pub(super) fn keep_cause(error: Error) -> Error {
    let Error::Rejected { status, message } = &error else { return error };
    let after = |text: &str, start: &str| Some(text.split_once(start)?.1.split_once(": ")?.1.to_owned());
    let Some(cause) = after(message, "failed to resolve reference ") else { return error };
    let message = if let Some(http_status) = after(&cause, "unexpected status from ") {
        format!("unexpected HTTP status: {http_status}")
    } else if let Some(failure) = after(&cause, "failed to do request: ") {
        format!("the request failed: {failure}")
    } else {
        cause
    };
    Error::Rejected { status: *status, message }
}

#[cfg(test)]
mod tests {
    use super::PullError::{self, NoSpace, Refused, Unauthorized, Unreachable};
    use super::*;

    #[test]
    fn only_a_registry_that_gives_no_answer_of_its_own_is_unreachable() {
        for (message, expected) in [
            (r#"Get "https://r/v2/": dial tcp: lookup r: no such host"#, Unreachable),
            (r#"Get "https://r/v2/": dial tcp 10.0.0.1:443: connect: permission denied"#, Unreachable),
            (r#"Get "https://r/v2/": net/http: request canceled (Client.Timeout exceeded)"#, Unreachable),
            ("received unexpected HTTP status: 503 Service Unavailable", Unreachable),
            ("unexpected status from HEAD request to https://r/v2/a/manifests/1: 502 Bad Gateway", Unreachable),
            (r#"Head "http://r:5000/v2/a/manifests/1": no basic auth credentials"#, Unauthorized),
            ("pull access denied for a, repository does not exist", Unauthorized),
            ("error from registry: service unavailable", Unreachable),
            ("connection refused", Unreachable),
            ("lookup r on 127.0.0.53:53: server misbehaving", Unreachable),
            ("toomanyrequests: pull rate limit", Refused),
            ("manifest for r:5000/a:50 not found: manifest unknown", Refused),
            ("failed to register layer: write /a: no space left on device", NoSpace),
        ] {
            assert_eq!(PullError::of(&Error::other(message)), expected, "{message}");
        }
    }

    #[test]
    fn the_cause_is_kept_without_the_name_and_url_of_the_image() {
        let (name, url) = ("r:5000/denied:1", "http://r:5000/v2/denied/manifests/1");
        let status = |status| format!("unexpected status from HEAD request to {url}: {status}");
        for (cause, kept, expected) in [
            (status("401 Unauthorized"), "unexpected HTTP status: 401 Unauthorized", Unauthorized),
            (status("429 Too Many Requests"), "unexpected HTTP status: 429 Too Many Requests", Refused),
            (status("502 Bad Gateway"), "unexpected HTTP status: 502 Bad Gateway", Unreachable),
            (format!(r#"failed to do request: Head "{url}": EOF"#), "the request failed: EOF", Unreachable),
            ("no basic auth credentials".to_owned(), "no basic auth credentials", Unauthorized),
        ] {
            let message = format!(r#"unknown: failed to resolve reference "{name}": {cause}"#);
            let error = keep_cause(Error::Rejected { status: 500, message });
            assert_eq!((error.to_string().as_str(), PullError::of(&error)), (kept, expected));
        }
    }
}
