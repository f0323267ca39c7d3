//! Message text that released binaries (0.1.0 to 0.4.2) match on, or send and expect to be recognized.
//!
//! This text is part of the protocol: never reword it. New code decides by codes and typed reasons instead.

use crate::{Code, Failure};
use std::fmt::Display;

const NO_WORKER: &str = "no worker";
const UNKNOWN_SERVICE: &str = "this worker has no service";
const WRONG_BINARY: &str = "the file is not Longshore for this machine (";

/// An instance's `reason` if the cluster has no workers. See [`is_no_worker_reason`].
pub const CLUSTER_HAS_NO_WORKER: &str = "the cluster has no worker";

/// An instance's `reason` if every worker is ruled out. See [`is_no_worker_reason`].
pub fn no_worker_fits(details: &str) -> String {
    format!("{NO_WORKER} fits: {details}")
}

/// Whether an instance's `reason` says that no worker is eligible. Released control nodes send no `reason_code`, and
/// released CLIs apply this same test, so no other reason may pass it.
pub fn is_no_worker_reason(reason: &str) -> bool {
    reason.contains(NO_WORKER)
}

/// Whether a task's status message is a released worker's description of an exit, such as `ended with code 7`.
pub fn starts_with_ended(message: &str) -> bool {
    message.starts_with("ended ")
}

/// A worker's response to a request for a service that it does not implement.
pub fn unknown_service(service: &str) -> Failure {
    Failure::new(Code::NotFound, format!("{UNKNOWN_SERVICE} '{service}'; it may run an older release"))
}

/// Recognizes [`unknown_service`], which has the same code as a missing file or instance.
pub fn is_unknown_service(failure: &Failure) -> bool {
    failure.code == Code::NotFound && failure.message.starts_with(UNKNOWN_SERVICE)
}

/// A node's rejection of an upgrade file. It is the only way in which control nodes, and workers before 0.3, report
/// their architecture, so `node upgrade` provokes it.
pub fn wrong_binary(arch: &str, cause: impl Display) -> Failure {
    Failure::new(Code::Unsupported, format!("{WRONG_BINARY}{arch}): {cause}"))
}

/// Extracts the architecture from the message of [`wrong_binary`].
pub fn wrong_binary_arch(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once(WRONG_BINARY)?;
    rest.split_once(')').map(|(arch, _)| arch)
}

/// Whether a 0.1.0 worker ran out of disk space. That release reports `ENOSPC` and `EDQUOT` like a broken connection.
pub fn is_disk_full(failure: &Failure) -> bool {
    failure.code == Code::Unavailable
        && ["(os error 28)", "(os error 122)"].iter().any(|errno| failure.message.ends_with(errno))
}

/// The start of the message for a command above the cluster's feature level. Released CLIs search a failed deploy's
/// message for
/// "feature level".
pub fn needs_feature_level(level: impl Display) -> String {
    format!("this needs feature level {level}")
}

/// The end of the text of an event that concerns several nodes. Events are stored with it, and it is replaced for site
/// tokens.
pub fn event_nodes_suffix(names: &str) -> String {
    format!(" on {names}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sent_text_is_that_of_released_versions() {
        assert_eq!(CLUSTER_HAS_NO_WORKER, "the cluster has no worker");
        assert_eq!(no_worker_fits("1 not connected"), "no worker fits: 1 not connected");
        assert_eq!(unknown_service("x").message, "this worker has no service 'x'; it may run an older release");
        assert_eq!(wrong_binary("arm", "why").message, "the file is not Longshore for this machine (arm): why");
        assert_eq!(needs_feature_level(2), "this needs feature level 2");
        assert_eq!(event_nodes_suffix("a, b"), " on a, b");
    }

    #[test]
    fn released_text_is_recognized() {
        assert!(is_no_worker_reason(CLUSTER_HAS_NO_WORKER));
        assert!(is_no_worker_reason(&no_worker_fits("1 not connected")));
        assert!(is_unknown_service(&unknown_service("x")));
        assert_eq!(wrong_binary_arch(&wrong_binary("arm", "failed (1)").message), Some("arm"));
        assert!(is_disk_full(&Failure::new(Code::Unavailable, "No space left on device (os error 28)")));
        assert!(is_disk_full(&Failure::new(Code::Unavailable, "Disk quota exceeded (os error 122)")));
    }

    #[test]
    fn other_text_is_not_recognized() {
        assert!(!is_no_worker_reason("workers are being chosen"));
        assert!(!is_unknown_service(&Failure::new(Code::NotFound, "no such file")));
        assert_eq!(wrong_binary_arch("the disk is full (1 MB free)"), None);
        assert!(!is_disk_full(&Failure::new(Code::Unavailable, "Broken pipe (os error 32)")));
    }
}
