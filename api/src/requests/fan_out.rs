//! Types shared by the fan-out routes, which target many nodes.

use crate::{Code, Outcome};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// The response header with the number of targeted nodes.
pub const WORKERS: &str = "x-longshore-workers";

pub(crate) const FAN_OUT_HEADERS: &[(&str, &str)] = &[("X-Longshore-Workers", "The number of targeted nodes.")];

/// How many workers or tasks to process at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(untagged, expecting = "expected a number such as 10, or a percentage such as \"10%\"")]
pub enum Batch {
    /// An absolute number, at least 1.
    Count(u64),
    /// A number or a percentage, such as `10%`.
    Text(String),
}

/// A timeout: 30 seconds by default, 24 hours at most.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(untagged, expecting = "expected a number of milliseconds, or a duration such as \"30s\"")]
pub enum Timeout {
    /// A duration in milliseconds.
    Millis(u64),
    /// A duration with a unit, such as `30s`.
    Text(String),
}

responses! {
    /// The node that a response line refers to. The last line for each node includes the outcome.
    pub struct NodeResult {
        /// The node's id.
        pub node: String,
        /// The node's name, followed by its short id if several workers share the name.
        pub node_name: Option<String>,
        /// Whether the operation took effect. Absent while it is in progress.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outcome: Option<Outcome>,
        /// The error, if the operation failed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub error: Option<NodeError>,
    }

    /// An error on one node.
    pub struct NodeError {
        /// The machine-readable error code.
        pub code: Code,
        /// A human-readable description of the error.
        pub detail: String,
        /// A copy of the outcome. Present when the outcome of an earlier request is queried.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outcome: Option<Outcome>,
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl From<Duration> for Timeout {
    fn from(duration: Duration) -> Self {
        Self::Millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }
}
