//! The cluster record. It is stored as one, so it also holds a few fields that the rooms above maintain.

use longshore_wire::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The cluster itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Its id.
    pub id: ClusterId,
    /// Its name.
    pub name: String,
    /// How many voters it should have.
    pub voters_wanted: u32,
    /// When it was founded, in Unix milliseconds.
    pub founded_ms: u64,
    /// How many bytes of keys and values the key-value store may hold; `None` for the default.
    pub kv_quota: Option<u64>,
    /// How many writes to it the whole cluster accepts in a second; `None` for no limit.
    pub kv_write_limit: Option<u32>,
    /// How many workers may register with one credential; `None` for the default.
    pub worker_limit: Option<u32>,
    /// The feature level in force: no command in the log needs a higher one.
    pub level: u32,
    /// A release that knows this level.
    pub level_release: String,
    /// The control nodes from before a recovery. Their log could overwrite what was written since.
    pub replaced: BTreeSet<NodeId>,
    /// Set from a restore until the leases of the old control group have expired.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease_wait: bool,
    /// Set by a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_history: Option<LostHistory>,
    /// The apps that were removed last, the newest first.
    pub removed_apps: Vec<String>,
    /// The last removals of apps, oldest first, with the fate of their data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removals: Vec<AppRemoval>,
}

/// One `app remove`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRemoval {
    pub(crate) app: String,
    pub(crate) revision: u64,
    pub(crate) deletion: Deletion,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Deletion {
    /// At this time, in Unix milliseconds.
    At(u64),
    Purge,
    Cancelled,
}

/// What workers have reported of the time between a snapshot and its restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostHistory {
    pub(crate) revisions: Range<u64>,
    /// By instance.
    pub(crate) newest: BTreeMap<String, LastRun>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastRun {
    pub(crate) revision: u64,
    /// Its worker, kept for the next start of an instance that the snapshot lacks or has stopped.
    pub(crate) unplaced: Option<NodeId>,
}
