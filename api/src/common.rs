//! Types and headers shared by several API modules.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// HTTP header names.
pub mod header {
    /// The response header that carries a committed Raft log index. Present in every response.
    pub const INDEX: &str = "x-longshore-index";
    /// The request header that carries the request id of a write, a ULID.
    pub const REQUEST_ID: &str = "x-longshore-request-id";
    /// The request header that carries a log index from before the first attempt of a write, for deduplication.
    pub const SINCE: &str = "x-longshore-since";
    /// The request header that lists the kinds of danger that the caller accepts.
    pub const CONSENT: &str = "x-longshore-consent";
    /// The response header that carries the `after` parameter for the next page of a list.
    pub const NEXT: &str = "x-longshore-next";
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Consistency {
    /// The read reflects every acknowledged write. Requires a quorum.
    #[default]
    Linearizable,
    /// The read uses the control node's local state, which may be stale.
    Local,
    /// The read is linearizable if the cluster is reachable, and otherwise returns the worker's cached value. Supported
    /// only for single keys on the app socket.
    Cached,
}

requests! {
    /// The query parameters of a read.
    pub struct ReadQuery {
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// A query or body without fields.
    pub struct Empty {}
}

responses! {
    /// Counts of items, grouped by the value of one field.
    pub struct Summary {
        /// The total number of items.
        pub total: u64,
        /// The number of items for each value.
        pub counts: BTreeMap<String, u64>,
        /// The number of items in each state, for each value. Present with `states=true`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub states: BTreeMap<String, BTreeMap<String, u64>>,
        /// The number of tasks that a change has left behind, for each value that has any: the change failed there, or
        /// the task keeps an old secret value. Present in a summary of tasks with `states=true`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub problems: BTreeMap<String, u64>,
        /// The number of blocked tasks, for each value that has any. `states` counts them as `running`. Present in a
        /// summary of tasks with `states=true`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub blocked: BTreeMap<String, u64>,
        /// How many of the items in each state have a problem, for each value that has any. Blocked tasks count as
        /// `blocked`. Present with `problems=true`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub affected: BTreeMap<String, crate::status::Affected>,
        /// The app versions that the tasks run, for each value that has any. Present in a summary of nodes with
        /// `versions=true`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub versions: BTreeMap<String, Vec<RunningVersion>>,
        /// The number of values omitted because of `limit`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub omitted: u64,
    }

    /// A version of an app that some task runs.
    pub struct RunningVersion {
        /// The app's name.
        pub app: String,
        /// The version's number.
        pub version: u32,
        /// Its commit and note, if it has any.
        pub source: Option<crate::apps::VersionSource>,
    }
}

impl FromIterator<String> for Summary {
    fn from_iter<I: IntoIterator<Item = String>>(values: I) -> Self {
        let mut summary = Self::default();
        for value in values {
            summary.total += 1;
            *summary.counts.entry(value).or_default() += 1;
        }
        summary
    }
}
