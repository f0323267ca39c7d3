//! Messages that upgrade a node's binary. [`crate::class`] and [`crate::job::handler`] list when each is sent.

use crate::file::FileContent;
use crate::{Code, Digest, Failure};
use serde::{Deserialize, Serialize};
use std::fmt::Display;

/// Every release rejects a file with these words, so they are part of the protocol.
const WRONG_BINARY: &str = "the file is not Longshore for this machine (";

/// One step of a node upgrade. Steps are idempotent: the caller repeats each until it returns the expected state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeStep {
    /// Download the binary, and check that it runs on this machine.
    Send {
        content: FileContent,
        /// Size in bytes.
        size: u64,
    },
    /// Restart with the binary that has this SHA-256, and report the progress.
    Start(Digest),
}

/// The progress of a node's upgrade. The node also stores it in its data directory, where another release reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeState {
    /// The number of bytes received so far.
    Received(u64),
    /// The new binary is downloaded and can run on this machine. The value is its release.
    Ready(String),
    /// The new binary is running on trial, and the node may still roll back. The value is its release.
    Trying(String),
    /// The upgrade is complete. The value is the new binary's release.
    Running(String),
    /// The new binary failed for this reason, and the node rolled back to the old one.
    #[serde(rename = "returned")]
    RolledBack(String),
}

/// A node's rejection of a file. It is the only way in which control nodes, and workers before 0.3, report their
/// architecture, so `node upgrade` provokes it.
pub fn wrong_binary(arch: &str, cause: impl Display) -> Failure {
    Failure::new(Code::Unsupported, format!("{WRONG_BINARY}{arch}): {cause}"))
}

/// Extracts the architecture from the message of [`wrong_binary`].
pub fn wrong_binary_arch(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once(WRONG_BINARY)?;
    rest.split_once(')').map(|(arch, _)| arch)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::FileProgress;
    use crate::{decode, encode};

    #[test]
    fn a_rejection_names_the_architecture() {
        let rejection = wrong_binary("arm", "failed (1)").message;
        assert_eq!(rejection, "the file is not Longshore for this machine (arm): failed (1)");
        assert_eq!(wrong_binary_arch(&rejection), Some("arm"));
        assert_eq!(wrong_binary_arch("the disk is full (1 MB free)"), None);
    }

    #[test]
    fn file_progress_decodes_as_upgrade_state() {
        let received: UpgradeState = decode(&encode(&FileProgress::Received(7))).unwrap();
        assert_eq!(received, UpgradeState::Received(7));
    }
}
