//! Classifies and shortens the engine's error for a pull.

use super::Error;
use longshore_archive::registry::PullFailure;
use std::io::ErrorKind;

pub(super) fn failure_of(error: &Error) -> PullFailure {
    match error {
        Error::NoResponse(_) => PullFailure::Other,
        Error::Io(error) if error.kind() == ErrorKind::TimedOut => PullFailure::Unreachable,
        Error::Io(error) if error.kind() == ErrorKind::StorageFull => PullFailure::NoSpace,
        _ => PullFailure::of(&error.to_string()),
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
    use super::PullFailure::{NoSpace, Other, Unauthorized, Unreachable};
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
            ("toomanyrequests: pull rate limit", Other),
            ("manifest for r:5000/a:50 not found: manifest unknown", Other),
            ("failed to register layer: write /a: no space left on device", NoSpace),
        ] {
            assert_eq!(failure_of(&Error::other(message)), expected, "{message}");
        }
    }

    #[test]
    fn the_cause_is_kept_without_the_name_and_url_of_the_image() {
        let (name, url) = ("r:5000/denied:1", "http://r:5000/v2/denied/manifests/1");
        let status = |status| format!("unexpected status from HEAD request to {url}: {status}");
        for (cause, kept, expected) in [
            (status("401 Unauthorized"), "unexpected HTTP status: 401 Unauthorized", Unauthorized),
            (status("429 Too Many Requests"), "unexpected HTTP status: 429 Too Many Requests", Other),
            (status("502 Bad Gateway"), "unexpected HTTP status: 502 Bad Gateway", Unreachable),
            (format!(r#"failed to do request: Head "{url}": EOF"#), "the request failed: EOF", Unreachable),
            ("no basic auth credentials".to_owned(), "no basic auth credentials", Unauthorized),
        ] {
            let message = format!(r#"unknown: failed to resolve reference "{name}": {cause}"#);
            let error = keep_cause(Error::Rejected { status: 500, message });
            assert_eq!((error.to_string().as_str(), failure_of(&error)), (kept, expected));
        }
    }
}
