//! How a node gets another program. [`crate::class`] and [`crate::ask::service`] say when.

use crate::Digest;
use crate::file::FileContent;
use serde::{Deserialize, Serialize};

/// What a node is told. Each step can be repeated until it answers what is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeStep {
    /// Get the program, and look whether it would run here.
    Send {
        /// Where it is.
        content: FileContent,
        /// Bytes.
        size: u64,
    },
    /// Run the program with this SHA-256 in place of the present one, and say how far that is.
    Start(Digest),
}

/// How far a node is. It also keeps this in its data directory, where a program of another release reads it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeState {
    /// So many bytes have arrived.
    Received(u64),
    /// The program would run here. Its release.
    Ready(String),
    /// It must prove itself now. Its release.
    Trying(String),
    /// It runs. Its release.
    Running(String),
    /// It has failed, and the old program is back. Why.
    Returned(String),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::FileProgress;
    use crate::{decode, encode};

    #[test]
    fn the_progress_is_that_of_files() {
        let received: UpgradeState = decode(&encode(&FileProgress::Received(7))).unwrap();
        assert_eq!(received, UpgradeState::Received(7));
    }
}
