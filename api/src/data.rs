//! The data directories of apps on workers.

use crate::requests::{Batch, FAN_OUT_HEADERS, NodeResult, Timeout};

routes! {
    /// Lists the data directories on workers.
    LIST: GET "/v1/data", Read, (DataQuery, ()) -> Lines<DataLine>, site(), reply_headers(FAN_OUT_HEADERS);
    /// Deletes an instance's data on workers.
    REMOVE: POST "/v1/data/remove", Operate, ((), Json<DataSelection>) -> Lines<DataLine>, site(), reply_headers(FAN_OUT_HEADERS);
    /// Restores data that was set aside.
    RESTORE: POST "/v1/data/restore", Operate, ((), Json<DataSelection>) -> Lines<DataLine>, site(), reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// Selects the workers to ask.
    pub struct DataQuery {
        /// A selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// How long each worker may take, such as `30s`.
        pub timeout: Option<String>,
    }

    /// Selects data to delete or restore.
    pub struct DataSelection {
        /// A selector; empty for all workers. Excludes `nodes`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Names, ids or short ids of workers.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// How many workers at a time.
        pub batch: Option<Batch>,
        /// How long each worker may take.
        pub timeout: Option<Timeout>,
        /// The instance, or `APP/requests`.
        pub instance: String,
        /// Required if several apps have had an instance of this name.
        pub app: Option<String>,
        /// Only the set-aside copy with this id.
        pub copy: Option<u64>,
    }
}

responses! {
    /// The result of one worker.
    pub struct DataLine {
        /// The node and its outcome.
        #[serde(flatten)]
        pub result: NodeResult,
        /// What was found, deleted or restored.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub data: Option<Vec<DataFolder>>,
        /// Whether the cluster has changed its record of where the instance has data.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub placement_updated: Option<bool>,
    }

    /// A data directory on a worker.
    pub struct DataFolder {
        /// The app.
        pub app: String,
        /// The instance, or `APP/requests` for the directory that an app's requests share.
        pub instance: String,
        /// `keep`, `scratch` or `pinned`.
        pub policy: String,
        /// Bytes on disk.
        pub size: u64,
        /// Unix milliseconds, by the worker's clock.
        pub last_used: u64,
        /// Whether a task or request uses it.
        pub in_use: bool,
        /// Its id, if it is set aside.
        pub copy: Option<u64>,
        /// Its path on the worker.
        pub path: String,
        /// When a set-aside copy will be deleted, in Unix milliseconds; null if only a command deletes it.
        pub expires: Option<u64>,
    }
}
