//! The types of a map: many requests to an app, each for any worker with a free slot.

use crate::{Code, Outcome};

requests! {
    /// The request that each job of a map makes, and the workers that may take it.
    pub struct MapQuery {
        /// `APP` or `APP/NAME`.
        pub request: String,
        /// Only the workers that match this selector.
        #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
        pub selector: Option<String>,
        /// Only this worker, by name or id.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub node: Option<String>,
        /// Only this task.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub task: Option<String>,
        /// Only the task that holds this key's partition.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub key: Option<String>,
        /// How long a job may run, such as `10m`. By default, only the app's own timeout applies.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub timeout: Option<String>,
        /// How long jobs may wait while none of them runs. By default, they wait as long as a worker is available.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub wait: Option<String>,
    }
}

responses! {
    /// Why a job of a map has failed, or why the map has ended.
    pub struct JobError {
        /// The HTTP status that belongs to the code.
        pub status: u16,
        /// The machine-readable error code.
        pub code: Code,
        /// A description. For a request process, it has the end of its standard error.
        pub detail: String,
        /// Whether the job has run.
        pub outcome: Outcome,
        /// The exit code of the request process, or 128 plus the number of the signal that ended it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub exit_code: Option<i32>,
        /// The name of the job's worker.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub node_name: Option<String>,
    }
}
