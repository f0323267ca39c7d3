//! Messages that upgrade a node's binary. [`crate::class`] and [`crate::job::handler`] list when each is sent.

use crate::Digest;
use crate::file::FileContent;
use serde::{Deserialize, Serialize};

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::FileProgress;
    use crate::{decode, encode};

    #[test]
    fn file_progress_decodes_as_upgrade_state() {
        let received: UpgradeState = decode(&encode(&FileProgress::Received(7))).unwrap();
        assert_eq!(received, UpgradeState::Received(7));
    }
}
