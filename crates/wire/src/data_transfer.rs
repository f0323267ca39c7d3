//! Copying a data directory from or to a worker as a tar: `data save` and `data load`.
//!
//! ```text
//! save:  directory ── pack ──▶ export on the worker ── data.read, from any offset ──▶ caller
//! load:  caller ──▶ control node ── file.get ──▶ worker ── unpack ──▶ staging ── rename ──▶ directory
//! ```

use crate::data::{DataFilter, DataPolicy, is_default};
use crate::file::FileContent;
use crate::{Digest, RequestId, ShortId};
use serde::{Deserialize, Serialize};

/// A request to a worker's `data_transfer` handler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataTransfer {
    Save(DataSave),
    Load(DataLoad),
    /// Deletes an export, if it exists. The response is empty.
    DeleteExport(RequestId),
}

/// Packs a data directory into an [`Export`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSave {
    /// Selects the current directory, unless it names a set-aside copy.
    pub filter: DataFilter,
    /// The Unix user that the flow runs as, if not the app's own.
    pub user: Option<String>,
    /// Whether the flow is a Compose project, whose files keep their numeric owners.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_owners: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub mode: SaveMode,
    /// Whether the save fails if it would omit anything; see [`Export::omitted`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub must_be_whole: bool,
}

/// How a save treats files that change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SaveMode {
    /// It accepts them. Control nodes up to 0.9.0 send no mode.
    #[default]
    Live,
    /// It fails unless the tar is of one moment.
    Verify,
    /// Like `Verify`, with the task paused meanwhile.
    Pause,
}

/// Makes the content of a tar an instance's data, and sets its existing data aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoad {
    /// A retry with the same id does not load the tar again.
    pub id: RequestId,
    /// The instance, or `APP/requests`.
    pub instance: String,
    pub app: String,
    /// The worker's short id, which is part of the directory's path.
    pub short_id: ShortId,
    /// The Unix user that the flow runs as, if not the app's own.
    pub user: Option<String>,
    /// Whether the flow is a Compose project, whose files keep their numeric owners.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_owners: bool,
    pub policy: DataPolicy,
    /// The cluster's newest revision. Earlier removals of the app do not apply to the loaded data.
    pub revision: u64,
    /// The size of the tar in bytes.
    pub size: u64,
    /// The size of the files in the tar, or 0 if it is unknown.
    pub unpacked_size: u64,
    /// The tar to download. If `None`, the worker only checks whether it would accept it, and the response is empty.
    pub content: Option<FileContent>,
}

/// One item of the response to a [`DataTransfer`]. Each supersedes the earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferProgress {
    /// The number of bytes that the worker has packed or downloaded so far.
    Bytes(u64),
    Saved(Export),
    Loaded(Loaded),
}

/// A Zstandard-compressed tar of a data directory, which the worker stores until it has been downloaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    pub id: RequestId,
    pub app: String,
    /// Whether the instance had a task on the worker.
    pub in_use: bool,
    pub tar: PackedTar,
    /// What the task writes outside its data directory: a Compose project's mounts, or [`PackedTar::linked_data`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<String>,
}

/// The result of packing a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedTar {
    /// The compressed size in bytes.
    pub size: u64,
    /// SHA-256 of the compressed bytes.
    pub digest: Digest,
    /// The number of files that changed or disappeared while they were read.
    pub changed_files: u64,
    /// The number of symbolic links whose target is absolute, or above the directory.
    pub external_links: u64,
    /// The first few targets of those links that seem to be the app's data, such as a tablespace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub linked_data: Vec<String>,
    /// Whether a second reading of the directory has shown that the tar is of one moment.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_verified: bool,
}

/// The result of a [`DataLoad`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loaded {
    /// The data directory on the worker.
    pub path: String,
    /// The id of the copy that holds the previous data, if there was any.
    pub set_aside: Option<u64>,
}

/// Opens a stream that carries an [`Export`] from `offset` on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportRead {
    pub id: RequestId,
    pub offset: u64,
    /// The rate limit in bytes per second; `None` for no limit.
    pub rate: Option<u64>,
}
