//! The cluster record. It is stored as a unit, so it also holds a few fields that higher layers maintain.

use crate::nodes::Nodes;
use longshore_wire::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The cluster's identity and settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub name: String,
    /// The desired number of Raft voters.
    #[serde(rename = "voters_wanted")]
    pub desired_voters: u32,
    /// How many voters the cluster had before it lost a control node, but no more than are desired. From level 14.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub former_voters: u32,
    /// Bootstrap time in Unix milliseconds.
    #[serde(rename = "founded_ms")]
    pub created_ms: u64,
    /// How many bytes of keys and values the key-value store may hold; `None` for the default.
    pub kv_quota: Option<u64>,
    /// `None` if every voter has the memory for the largest defaults. From feature level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_quotas: Option<DefaultQuotas>,
    /// The cluster-wide limit of key-value writes per second; `None` for no limit.
    pub kv_write_limit: Option<u32>,
    /// How many workers may register with one credential; `None` for the default.
    pub worker_limit: Option<u32>,
    /// Whether workers are kept from choosing their names and labels.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub strict: bool,
    /// The current feature level. No command in the log needs a higher one.
    pub level: u32,
    /// A release that supports this level.
    pub level_release: String,
    /// The control nodes from before a recovery. They are banned, because their logs could overwrite newer writes.
    pub replaced: BTreeSet<NodeId>,
    /// Set from a restore until the leases that the previous Raft group granted have expired.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease_wait: bool,
    /// The runs from between the restored snapshot and the restore. Set by a restore, and filled in from workers'
    /// reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_history: Option<LostHistory>,
    /// The Unix times in milliseconds at which nothing is deleted by its age, after a jump of the clock. From level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deletion_hold: Option<Range<u64>>,
    /// The most recently removed apps, newest first.
    pub removed_apps: Vec<String>,
    /// The most recent app removals, oldest first, with when their data is deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removals: Vec<AppRemoval>,
}

/// The quotas that apply unless an operator has set them, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefaultQuotas {
    pub keys: u64,
    pub topics: u64,
}

/// The record of one `app remove`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRemoval {
    pub(crate) app: String,
    /// The revision of the removal, which applies only to data from before it.
    pub(crate) revision: u64,
    /// When workers delete the app's data.
    pub(crate) deletion: Deletion,
}

/// When workers delete the data of a removed app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Deletion {
    /// Recorded below feature level 14, and treated as `Never`. Releases up to 0.9.0 delete the data at this Unix time
    /// in milliseconds.
    At(u64),
    /// The data is deleted immediately.
    Purge,
    /// The data stays until an operator deletes it.
    #[serde(rename = "cancelled")]
    Never,
}

/// The runs that workers have reported from the time between a snapshot and its restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostHistory {
    /// The range of revisions that may have been issued after the restored snapshot.
    pub(crate) revisions: Range<u64>,
    /// The same for the restores that precede the snapshot, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) earlier_revisions: Vec<Range<u64>>,
    /// The newest reported run, by instance name or task id.
    pub(crate) newest: BTreeMap<String, LastRun>,
    /// The workers that are drained in the snapshot, and whose desired state has not been set since.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) drained: BTreeSet<NodeId>,
}

/// The newest reported run of an instance or task that started after the restored snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastRun {
    /// The task revision of the run.
    pub(crate) revision: u64,
    /// The run's worker, if the snapshot lacks the instance or has it stopped. The next start prefers that worker.
    pub(crate) unplaced: Option<NodeId>,
    /// Whether it has kept running there, so that the next start must adopt it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_unmanaged: bool,
}

impl Nodes {
    /// Whether nothing may be deleted by its age. That ends early if the clock goes back by over half of its jump.
    pub fn holds_deletions(&self, now_ms: u64) -> bool {
        self.cluster().and_then(|cluster| cluster.deletion_hold.as_ref()).is_some_and(|hold| hold.contains(&now_ms))
    }

    /// The revision of an app's last removal, or 0.
    pub fn last_removal(&self, app: &str) -> u64 {
        self.removals_of(app).next_back().map_or(0, |removal| removal.revision)
    }

    /// Iterates over the recorded removals of an app, oldest first.
    pub(crate) fn removals_of(&self, app: &str) -> impl DoubleEndedIterator<Item = &AppRemoval> {
        self.cluster().into_iter().flat_map(|cluster| &cluster.removals).filter(move |removal| removal.app == app)
    }
}
