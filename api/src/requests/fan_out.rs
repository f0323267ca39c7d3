//! What the routes that address many nodes have in common.

use crate::{Code, Outcome};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;
use utoipa::ToSchema;

/// The response header with the number of nodes that were addressed.
pub const WORKERS: &str = "x-longshore-workers";

pub(crate) const FAN_OUT_HEADERS: &[(&str, &str)] = &[("X-Longshore-Workers", "How many nodes were addressed.")];

/// How many at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(untagged, expecting = "expected a number such as 10, or a part such as \"10%\"")]
pub enum Batch {
    /// A number, at least 1.
    Count(u64),
    /// A number or a percentage, such as `10%`.
    Text(String),
}

/// A timeout: 30 seconds by default, 24 hours at most.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(untagged, expecting = "expected a number of milliseconds, or a time such as \"30s\"")]
pub enum Timeout {
    /// Milliseconds.
    Millis(u64),
    /// A duration with a unit, such as `30s`.
    Text(String),
}

responses! {
    /// The node that a line is about. Its last line has the outcome.
    pub struct NodeResult {
        /// The node's id.
        pub node: String,
        /// Its name, followed by the short id if several workers have it.
        pub node_name: Option<String>,
        /// Whether the work was carried out. Absent while it goes on.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outcome: Option<Outcome>,
        /// Why it failed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub error: Option<NodeError>,
    }

    /// A failure on one node.
    pub struct NodeError {
        /// Its kind.
        pub code: Code,
        /// What happened, for people.
        pub detail: String,
        /// Repeats the outcome, when an earlier request is looked up.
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
