//! File distribution: upload a file once, then have the workers download and write it.

use crate::requests::{Batch, FAN_OUT_HEADERS, NodeResult, Timeout};

routes! {
    /// Uploads a file, which the control node stores temporarily.
    UPLOAD: PUT "/v1/files", Admin, ((), Upload) -> Json<UploadedFile>, site();
    /// Writes an uploaded file on workers.
    SEND: POST "/v1/files", Admin, ((), Json<SendFile>) -> Lines<FileLine>, site(), reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// A request to write a file on workers.
    pub struct SendFile {
        /// Selects the workers; empty for all. Mutually exclusive with `nodes`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The names, ids or short ids of the target workers.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// How many workers to process concurrently.
        pub batch: Option<Batch>,
        /// How long a worker may be disconnected, at most 5 minutes.
        #[serde(alias = "timeout_ms")]
        pub timeout: Option<Timeout>,
        /// The destination file or directory. A relative path is resolved against the first directory in
        /// `worker.files`.
        #[serde(default)]
        pub to: String,
        /// The file's name, if `to` is a directory.
        pub name: String,
        /// The file's size in bytes.
        pub size: u64,
        /// The file's Unix permission bits.
        pub mode: u32,
        /// Whether an existing file keeps its permissions instead of getting `mode`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub keep_mode: bool,
        /// The file's Unix owner: `USER`, `USER:GROUP` or `:GROUP`.
        pub owner: Option<String>,
        /// The digest from the upload response. If it is absent, the workers only check that they could write the file.
        pub sha256: Option<String>,
        /// The id of the control node that stores the file, from the upload response; by default the responding node.
        pub holder: Option<String>,
        /// The bandwidth limit for each worker, in bytes per second.
        pub rate: Option<u64>,
        /// The bandwidth limit for all workers together, in bytes per second.
        pub total_rate: Option<u64>,
    }
}

responses! {
    /// An uploaded file that is stored on a control node.
    pub struct UploadedFile {
        /// The file's SHA-256 digest, in hexadecimal.
        pub sha256: String,
        /// The file's size in bytes.
        pub size: u64,
        /// The id of the control node that stores the file.
        pub holder: String,
    }

    /// The progress or result of one worker.
    pub struct FileLine {
        /// The node and its outcome.
        #[serde(flatten)]
        pub result: NodeResult,
        /// The number of bytes received so far.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub received: Option<u64>,
        /// The path at which the file was written.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path: Option<String>,
    }
}
