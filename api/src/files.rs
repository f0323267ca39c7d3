//! Sending files to workers: upload once, then have the workers download and write the file.

use crate::requests::{Batch, FAN_OUT_HEADERS, NodeResult, Timeout};

routes! {
    /// Uploads a file, which the control node keeps for a while.
    UPLOAD: PUT "/v1/files", Admin, ((), Upload) -> Json<UploadedFile>, site();
    /// Writes an uploaded file on workers.
    SEND: POST "/v1/files", Admin, ((), Json<SendFile>) -> Lines<FileLine>, site(), reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// A file to write on workers.
    pub struct SendFile {
        /// A selector; empty for all workers. Excludes `nodes`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Names, ids or short ids of workers.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// How many workers at a time.
        pub batch: Option<Batch>,
        /// How long a worker may be disconnected or make no progress.
        #[serde(alias = "timeout_ms")]
        pub timeout: Option<Timeout>,
        /// The destination, a file or a directory. A relative path starts in the first directory of `worker.files`.
        #[serde(default)]
        pub to: String,
        /// The file's name, if `to` is a directory.
        pub name: String,
        /// Its length in bytes.
        pub size: u64,
        /// Its permission bits.
        pub mode: u32,
        /// Whether a replaced file keeps its permissions instead.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub keep_mode: bool,
        /// `USER`, `USER:GROUP` or `:GROUP`.
        pub owner: Option<String>,
        /// From the upload. Without it, the workers only check that they could write the file.
        pub sha256: Option<String>,
        /// From the upload; the answering control node by default.
        pub holder: Option<String>,
        /// A limit for each worker, in bytes per second.
        pub rate: Option<u64>,
        /// A limit for all workers together, in bytes per second.
        pub total_rate: Option<u64>,
    }
}

responses! {
    /// A file that a control node holds.
    pub struct UploadedFile {
        /// Its SHA-256, in hexadecimal.
        pub sha256: String,
        /// Its length in bytes.
        pub size: u64,
        /// The control node's id.
        pub holder: String,
    }

    /// The progress or result of one worker.
    pub struct FileLine {
        /// The node and its outcome.
        #[serde(flatten)]
        pub result: NodeResult,
        /// Bytes received so far.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub received: Option<u64>,
        /// Where the file was written.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path: Option<String>,
        /// What an old worker could not do.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub warning: Option<String>,
    }
}
