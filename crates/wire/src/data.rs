//! Apps' data directories on workers: retention policies, and the operations that operators run on them.

use crate::Labels;
use crate::outbox::OutboxBacklog;
use serde::{Deserialize, Serialize};

/// What happens to a flow's data directory while no task uses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataPolicy {
    /// Retained until an operator deletes it.
    #[default]
    Keep,
    /// Garbage-collected by the worker, based on age and size.
    Scratch,
    /// Retained, and an exclusive task waits for its worker instead of moving to another one.
    Pinned,
}

/// The data directory settings in a task's spec.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DataSpec {
    /// The flow's policy.
    pub policy: DataPolicy,
    /// The revision at which an app of this name was last removed, or 0. Older data does not belong to this task.
    pub app_removed: u64,
    /// Under `--per`, the label that the task was placed for. Data written for another value is set aside.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub group: Labels,
    /// The other value that the worker's data has served. The worker lacks it if no process has started under `--per`.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub previous_group: Labels,
    /// The revision of the last command, rollback or restore that chose the task's version; 0 below feature level 10.
    /// The version starts on the data of a newer one only if it was chosen later.
    #[serde(skip_serializing_if = "is_default")]
    pub chosen_revision: u64,
}

/// What a worker has seen in a data directory that is not `scratch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DataContents {
    /// Whether the directory has files. Once set, it is checked again only when a process exits or starts.
    #[serde(skip_serializing_if = "is_default")]
    pub has_files: bool,
    /// When a process last started on an empty directory that its predecessor had not left so, in Unix milliseconds;
    /// 0 if none has. It only identifies that start, because the worker's clock may be wrong.
    #[serde(skip_serializing_if = "is_default")]
    pub empty_start_ms: u64,
    /// The task's revision at that start, or 0 if the revision had already run on the directory.
    #[serde(skip_serializing_if = "is_default")]
    pub empty_start_revision: u64,
}

/// What a worker says about the data with which a task's current run has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataNote {
    /// It is cut to [`MAX_NOTE_BYTES`] on receipt.
    #[serde(deserialize_with = "deserialize_note")]
    pub text: String,
    /// Whether the task has started empty beside data that seems to be meant for it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_loss: bool,
    /// Whether it is about an adoption that the run has completed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_of_adoption: bool,
    /// Whether it names what an adoption leaves behind, or will. Workers before 0.10.0 send none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_leftovers: bool,
}

impl DataNote {
    pub fn new(text: String) -> Self {
        Self { text: crate::shorten(text, MAX_NOTE_BYTES), is_loss: false, is_of_adoption: false, has_leftovers: false }
    }

    pub fn loss(text: String) -> Self {
        Self { is_loss: true, ..Self::new(text) }
    }
}

/// The note on an adoption lists every old path, so it may be longer than other messages.
pub const MAX_NOTE_BYTES: usize = 2048;

fn deserialize_note<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(crate::shorten(String::deserialize(deserializer)?, MAX_NOTE_BYTES))
}

/// The removal of an app by an operator, as it affects the app's data on workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub app: String,
    /// The removal applies to data last used at a lower revision. 0 if the cluster recorded no revision, in which case
    /// it applies to all unused data.
    pub revision: u64,
    /// The action that the worker must take on that data now.
    pub action: RemovalAction,
    /// Whether the app was deployed again. If so, data of unknown age may belong to the new deployment.
    #[serde(default)]
    pub redeployed: bool,
}

/// What a worker does with the data of a removed app.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalAction {
    /// Move the data out of use, but retain it so that it can still be restored.
    ///
    /// Control nodes up to 0.9.0 send `expire` after a week, which must not delete it either.
    #[serde(alias = "expire")]
    SetAside,
    /// Delete the data, including all older copies.
    Purge,
}

/// A request to a worker's `data` handler. The reply lists the [`DataCopy`]s that were found, deleted or restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataRequest {
    /// Lists all copies.
    List,
    /// Deletes copies.
    Remove(DataFilter),
    /// Restores a set-aside copy as the current data directory.
    Restore {
        /// Selects the copy. If several match, the newest is restored.
        filter: DataFilter,
        /// The cluster's newest revision. Earlier removals no longer apply to the copy.
        revision: u64,
    },
    /// Applies a removal without waiting for the worker's next poll. The reply is empty.
    Apply(Removal),
}

/// Selects data directories on one worker.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DataFilter {
    /// The instance whose data directories are selected; see [`DataCopy::instance`].
    pub instance: String,
    /// The app's name. Required if several apps have had an instance of this name.
    pub app: Option<String>,
    /// Only the set-aside copy with this id.
    pub copy: Option<u64>,
}

/// One data directory on a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataCopy {
    pub app: String,
    /// The instance; `APP/requests` for the directory that an app's requests share.
    pub instance: String,
    /// The policy of the last task that used the directory.
    pub policy: DataPolicy,
    /// Bytes on disk.
    pub size: u64,
    /// The time of last use, in Unix milliseconds by the worker's clock.
    pub last_used: u64,
    /// Whether a task or a request is using the directory.
    pub in_use: bool,
    /// The id of a set-aside copy; `None` for the current directory.
    pub copy: Option<u64>,
    /// The path on the worker.
    pub path: String,
    /// The revision of the [`Removal`] that set this copy aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal: Option<u64>,
    /// Set if this is one topic of the app's outbox. `instance` is then `APP/outbox/TOPIC`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outbox: Option<OutboxBacklog>,
}

/// Whether a value is its type's default. Such fields are not serialized: released binaries reject unknown fields.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns a warning if any of the workers, given as `(name, release)`, deletes unused data on a timer. The check uses
/// the release, because a cluster whose feature level is pinned does not record workers' levels.
pub fn expiry_warning<'a>(workers: impl Iterator<Item = (&'a str, &'a str)>) -> Option<String> {
    const MAX_LISTED_WORKERS: usize = 10;
    let affected: Vec<&str> = workers.filter(|(_, release)| *release == "0.1.0").map(|(name, _)| name).collect();
    if affected.is_empty() {
        return None;
    }
    let (listed, omitted) = affected.split_at(affected.len().min(MAX_LISTED_WORKERS));
    let more = if omitted.is_empty() { String::new() } else { format!(" and {} more", omitted.len()) };
    Some(format!(
        "workers of release 0.1.0 delete the data of stopped tasks after 7 days, or after an hour if it exceeds the free disk space; to keep it, upgrade {}{more} (`longshore node upgrade`)",
        listed.join(", ")
    ))
}
