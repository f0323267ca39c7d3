//! Replacing the binary of nodes. The caller chooses the order, and must keep a quorum of control nodes running.

use crate::requests::{FAN_OUT_HEADERS, NodeResult};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

routes! {
    /// Sends an uploaded binary to nodes, or restarts them with it.
    UPGRADE: POST "/v1/upgrades", Admin, ((), Json<NodeUpgrade>) -> Lines<UpgradeLine>, reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// A step of an upgrade. Each is safe to repeat.
    pub struct NodeUpgrade {
        /// The ids of control nodes and workers.
        pub nodes: Vec<String>,
        /// From the upload.
        pub sha256: String,
        /// From the upload.
        #[serde(default)]
        pub size: u64,
        /// From the upload; the answering control node by default.
        pub holder: Option<String>,
        /// False: download and check the binary. True: restart with it, or report how far that is.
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
        /// Bytes received so far.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub received: Option<u64>,
        /// How far the node is.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub state: Option<UpgradePhase>,
        /// The new binary's release.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub release: Option<String>,
    }
}

/// How far a node is with a new binary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum UpgradePhase {
    /// It has checked the binary.
    Ready,
    /// It runs the binary on trial, and may still fall back.
    Trying,
    /// The upgrade is complete.
    Running,
    /// A phase of a later release.
    #[serde(other)]
    Other,
}
