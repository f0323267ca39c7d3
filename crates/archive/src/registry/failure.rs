//! Tells why a pull has failed. An engine gives a registry's refusal and its absence the same status, and passes on only
//! the text of Go's error. This module alone reads that text.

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
pub enum PullFailure {
    /// The registry has not answered, or has an outage.
    Unreachable,
    Unauthorized,
    NoSpace,
    /// Anything else, such as an unknown tag or a rate limit.
    Other,
}

impl PullFailure {
    pub fn of(message: &str) -> Self {
        let text = message.to_lowercase();
        let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
        if text.contains(NO_SPACE_PHRASE) {
            Self::NoSpace
        } else if has_any(&UNREACHABLE_PHRASES) {
            Self::Unreachable
        } else if has_any(&UNAUTHORIZED_PHRASES) {
            Self::Unauthorized
        } else {
            Self::Other
        }
    }
}
