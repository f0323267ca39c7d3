//! Types and headers that several subjects share.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Names of headers.
pub mod header {
    /// A committed log index. Every response has it.
    pub const INDEX: &str = "x-longshore-index";
    /// The id of a write, a ULID.
    pub const REQUEST_ID: &str = "x-longshore-request-id";
    /// A log index from before the first attempt of a write.
    pub const SINCE: &str = "x-longshore-since";
    /// The `after` of the next page of a list.
    pub const NEXT: &str = "x-longshore-next";
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Consistency {
    /// Includes every acknowledged write. Needs a quorum.
    #[default]
    Linearizable,
    /// What the control node has applied, which may be stale.
    Local,
    /// Only for one key on the app socket: linearizable if the cluster answers, else the worker's last known value.
    Cached,
}

requests! {
    /// The query of a read.
    pub struct ReadQuery {
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// A query or body without fields.
    pub struct Empty {}
}

responses! {
    /// The items of a list, counted by the value of one field.
    pub struct Summary {
        /// The number of items.
        pub total: u64,
        /// The number of items for each value.
        pub counts: BTreeMap<String, u64>,
        /// With `states=true`: for each value, the number of items in each state.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub states: BTreeMap<String, BTreeMap<String, u64>>,
        /// How many values `limit` has left out.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub omitted: u64,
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
