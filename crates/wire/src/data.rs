//! The data directories of apps on workers: how long they are kept, and what operators do with them.

use serde::{Deserialize, Serialize};

/// How long `app remove` keeps an app's data, in days.
pub const RETENTION_DAYS: u64 = 7;

/// What happens to a flow's data directory while no task uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataPolicy {
    /// Only a command deletes it.
    #[default]
    Keep,
    /// The worker deletes it by age and size.
    Scratch,
    /// Kept, and an exclusive task waits for its worker instead of moving.
    Pinned,
}

/// What a task's worker must know of its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DataSpec {
    /// The flow's policy.
    pub policy: DataPolicy,
    /// The revision at which an app of this name was last removed, or 0. Older data is not this task's.
    pub app_removed: u64,
}

/// An operator has removed an app.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// The app.
    pub app: String,
    /// It applies to data last used under a lower revision. 0 if the cluster has not recorded one: then to all unused data.
    pub revision: u64,
    /// What the worker does with that data now.
    pub action: RemovalAction,
    /// Whether the app was deployed again. Then data of unknown age may belong to the new one.
    #[serde(default)]
    pub redeployed: bool,
}

/// See [`Removal::action`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalAction {
    /// Set it aside.
    SetAside,
    /// Delete what this removal has set aside.
    Expire,
    /// Delete it, and all older copies too.
    Purge,
}

/// A request to a worker's `data` service. The reply lists the [`DataCopy`]s that were found, deleted or restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataRequest {
    /// Lists all copies.
    List,
    /// Deletes copies.
    Remove(DataFilter),
    /// Makes a copy that was set aside the current one.
    Restore {
        /// Which; the newest of several.
        filter: DataFilter,
        /// The cluster's newest revision. Earlier removals no longer apply to the copy.
        revision: u64,
    },
    /// Applies a removal without waiting for the worker to ask. The reply is empty.
    Apply(Removal),
}

/// Selects copies on one worker.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DataFilter {
    /// See [`DataCopy::instance`].
    pub instance: String,
    /// Required if several apps have had an instance of this name.
    pub app: Option<String>,
    /// Only the set-aside copy with this id.
    pub copy: Option<u64>,
}

/// One data directory on a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataCopy {
    /// The app.
    pub app: String,
    /// The instance; `APP/requests` for the directory that an app's requests share.
    pub instance: String,
    /// The policy of its last task.
    pub policy: DataPolicy,
    /// Bytes on disk.
    pub size: u64,
    /// Unix milliseconds of its last use, by the worker's clock.
    pub last_used: u64,
    /// Whether a task or a request uses it.
    pub in_use: bool,
    /// Its id, if it is set aside.
    pub copy: Option<u64>,
    /// Where it is on the worker.
    pub path: String,
    /// The revision of the [`Removal`] that set it aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<u64>,
}

/// For `skip_serializing_if`: released readers reject unknown fields.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A warning if some of these workers, given by name and release, delete unused data by their timers. It goes by the release
/// because a cluster whose level is held does not record the levels of workers.
pub fn expiry_warning<'a>(workers: impl Iterator<Item = (&'a str, &'a str)>) -> Option<String> {
    const MAX_NAMED: usize = 10;
    let old: Vec<&str> = workers.filter(|(_, release)| *release == "0.1.0").map(|(name, _)| name).collect();
    let (named, more) = old.split_at(old.len().min(MAX_NAMED));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    (!old.is_empty()).then(|| format!(
        "workers of release 0.1.0 delete the data of stopped tasks after 7 days, or after an hour if it exceeds the free disk space; to keep it, upgrade {}{more} (`longshore node upgrade`)",
        named.join(", ")
    ))
}
