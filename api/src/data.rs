//! The data directories of apps on workers.

use crate::requests::{Batch, FAN_OUT_HEADERS, NodeResult, Timeout};
use crate::topics::OutboxBacklog;

routes! {
    /// Lists the data directories on workers.
    LIST: GET "/v1/data", Read, (DataQuery, ()) -> Lines<DataLine>, site(), reply_headers(FAN_OUT_HEADERS);
    /// Deletes an instance's data on workers.
    REMOVE: POST "/v1/data/remove", Operate, ((), Json<DataSelection>) -> Lines<DataLine>, site(), reply_headers(FAN_OUT_HEADERS);
    /// Restores data that was set aside.
    RESTORE: POST "/v1/data/restore", Operate, ((), Json<DataSelection>) -> Lines<DataLine>, site(), reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// Selects the workers to query.
    pub struct DataQuery {
        /// Only workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The timeout for each worker, such as `30s`.
        pub timeout: Option<String>,
    }

    /// Selects data to delete or restore.
    pub struct DataSelection {
        /// Selects the workers; empty for all. Mutually exclusive with `nodes`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The names, ids or short ids of the target workers.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// How many workers to process concurrently.
        pub batch: Option<Batch>,
        /// The timeout for each worker.
        pub timeout: Option<Timeout>,
        /// The name of the instance whose data is selected, `APP/requests`, or `APP/outbox[/TOPIC]`.
        pub instance: String,
        /// The app's name. Required if several apps have had an instance with this name.
        pub app: Option<String>,
        /// Only the set-aside copy with this id.
        pub copy: Option<u64>,
    }
}

responses! {
    /// The result from one worker.
    pub struct DataLine {
        /// The node and its outcome.
        #[serde(flatten)]
        pub result: NodeResult,
        /// The directories that were found, deleted or restored.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub data: Option<Vec<DataFolder>>,
        /// Whether the cluster has updated its record of which workers hold the instance's data.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub placement_updated: Option<bool>,
    }

    /// A data directory on a worker.
    pub struct DataFolder {
        /// The name of the app that the data belongs to.
        pub app: String,
        /// The instance's name, or `APP/requests` for the directory that an app's request handlers share.
        pub instance: String,
        /// The retention policy: `keep`, `scratch` or `pinned`.
        pub policy: String,
        /// The size on disk, in bytes.
        pub size: u64,
        /// When the directory was last used, in Unix milliseconds by the worker's clock.
        pub last_used: u64,
        /// Whether a task or request is using the directory.
        pub in_use: bool,
        /// The id of the copy, if the directory is set aside.
        pub copy: Option<u64>,
        /// The directory's path on the worker.
        pub path: String,
        /// When a cluster of 0.9.0 or earlier deletes a set-aside copy, in Unix milliseconds. Otherwise `null`.
        pub expires: Option<u64>,
        /// Set if this is one topic of the app's outbox. `instance` is then `APP/outbox/TOPIC`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outbox: Option<OutboxBacklog>,
    }
}
