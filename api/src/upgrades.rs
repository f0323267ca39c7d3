//! Upgrading the binary of nodes. The caller chooses the order, and must keep a quorum of control nodes running.

use crate::requests::{FAN_OUT_HEADERS, NodeResult};
use serde::{Deserialize, Serialize};

routes! {
    /// Sends an uploaded binary to nodes, or restarts them with it.
    UPGRADE: POST "/v1/upgrades", Admin, ((), Json<NodeUpgrade>) -> Lines<UpgradeLine>, reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// One step of an upgrade. Every step is idempotent.
    pub struct NodeUpgrade {
        /// The ids of the control nodes and workers to upgrade.
        pub nodes: Vec<String>,
        /// The binary's SHA-256 digest, from the upload response.
        pub sha256: String,
        /// The binary's size in bytes, from the upload response.
        #[serde(default)]
        pub size: u64,
        /// The id of the control node that stores the binary, from the upload response; by default the responding node.
        pub holder: Option<String>,
        /// If false, the nodes download and verify the binary. If true, they restart with it, or report their progress
        /// if they have already restarted.
        #[serde(default)]
        pub start: bool,
    }
}

responses! {
    /// The progress or result of one node.
    pub struct UpgradeLine {
        /// The node and its outcome.
        #[serde(flatten)]
        pub result: NodeResult,
        /// The number of bytes received so far.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub received: Option<u64>,
        /// The node's upgrade phase.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub state: Option<UpgradePhase>,
        /// The new binary's release.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub release: Option<String>,
    }
}

/// The phase of a node's upgrade to a new binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum UpgradePhase {
    /// The node has downloaded and verified the binary.
    Ready,
    /// The node is running the binary on trial and may still roll back.
    Trying,
    /// The upgrade is complete.
    Running,
    /// A phase from a later release.
    #[serde(other)]
    Other,
}
