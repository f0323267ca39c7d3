//! Copying an instance's data from or to a worker as a tar.

use crate::files::UploadedFile;
use crate::requests::{FAN_OUT_HEADERS, NodeResult, Timeout};

routes! {
    /// Packs an instance's data on a worker into an export.
    SAVE: POST "/v1/data/save", Admin, ((), Json<SaveData>) -> Lines<TransferLine>, site(), reply_headers(FAN_OUT_HEADERS);
    /// Downloads an export, which is a tar compressed with Zstandard.
    READ_EXPORT: GET "/v1/nodes/{node}/exports/{id}", Admin, (ExportQuery, ()) -> Raw, site();
    /// Deletes an export from its worker.
    DELETE_EXPORT: DELETE "/v1/nodes/{node}/exports/{id}", Admin, ((), ()) -> Json<NodeResult>, site();
    /// Makes an uploaded tar an instance's data on a worker, and sets the existing data aside.
    LOAD: POST "/v1/data/load", Admin, ((), Json<LoadData>) -> Lines<TransferLine>, site(), reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// A request to pack a data directory.
    pub struct SaveData {
        /// The name of the instance, or `APP/requests`.
        pub instance: String,
        /// The name, id or short id of the worker.
        pub node: String,
        /// `APP` or `APP/FLOW`. Required only if the instance is not started, and they cannot be inferred.
        pub app: Option<String>,
        /// The id of a set-aside copy to pack instead of the current data.
        pub copy: Option<u64>,
        /// Whether to pause the task while its data is packed.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub pause: bool,
        /// Whether to accept files that change meanwhile. Otherwise the save fails unless the copy is of one moment.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub live: bool,
        /// How long the worker may be disconnected.
        pub timeout: Option<Timeout>,
    }

    /// Selects the part of an export to download.
    pub struct ExportQuery {
        /// The number of bytes to skip, to resume a download.
        pub offset: Option<u64>,
        /// The bandwidth limit in bytes per second.
        pub rate: Option<u64>,
    }

    /// A request to load a tar into a data directory.
    pub struct LoadData {
        /// The name of the instance, or `APP/requests`.
        pub instance: String,
        /// The name, id or short id of the worker.
        pub node: String,
        /// `APP` or `APP/FLOW`. Required only if the instance is not started, and they cannot be inferred.
        pub app: Option<String>,
        /// The response to the tar's upload. If it is absent, the worker only checks that it would accept a tar.
        pub file: Option<UploadedFile>,
        /// The size of the files in the tar, so that a lack of space is detected before the transfer.
        pub unpacked_size: Option<u64>,
        /// A ULID. Until a task has used the data, a request with the same id does not load it again.
        pub id: Option<String>,
        /// The bandwidth limit in bytes per second.
        pub rate: Option<u64>,
        /// How long the worker may be disconnected.
        pub timeout: Option<Timeout>,
    }
}

responses! {
    /// The progress of a save or load, or its result if it has an outcome.
    pub struct TransferLine {
        /// The node and its outcome.
        #[serde(flatten)]
        pub result: NodeResult,
        /// The number of bytes that the worker has packed or downloaded so far.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub bytes: Option<u64>,
        /// The result of a save.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub export: Option<DataExport>,
        /// The result of a load.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub loaded: Option<LoadedData>,
    }

    /// A packed data directory that can be downloaded from its worker.
    pub struct DataExport {
        /// The id for the download.
        pub id: String,
        /// The name of the app that the data belongs to.
        pub app: String,
        /// The size of the download in bytes.
        pub size: u64,
        /// The SHA-256 digest of the download, in hexadecimal.
        pub sha256: String,
        /// Whether the instance had an unfinished task on the worker.
        pub in_use: bool,
        /// Whether the worker has verified that the copy is of one moment. Workers up to 0.9.0 do not.
        #[serde(default)]
        pub verified: bool,
        /// The number of files that changed or disappeared while they were read.
        pub changed_files: u64,
        /// The number of symbolic links whose target is absolute, or above the directory.
        pub external_links: u64,
        /// The volumes and directories that the task writes outside its data directory. They are not included, so
        /// the save needs the consent `force`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub omitted: Vec<String>,
    }

    /// A data directory that was loaded from a tar.
    pub struct LoadedData {
        /// The name of the app that the data belongs to.
        pub app: String,
        /// The directory's path on the worker.
        pub path: String,
        /// The id of the copy that holds the previous data; `null` if there was none.
        pub set_aside: Option<u64>,
        /// Reasons why the instance will not use the data.
        #[serde(default)]
        pub warnings: Vec<String>,
    }
}
