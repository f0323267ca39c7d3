//! Jobs: requests from a control node to a worker's handlers, whose responses are pulled in parts.
//!
//! ```text
//! ask ──▶ {more: …} ── more 1 ──▶ {more: …} ── more 2 ──▶ {last: …}
//! ```
//!
//! The caller fetches the next part only when it has capacity, so neither side buffers more than one part. The worker
//! retains a part until the next one is requested, so a reply lost with its session can be fetched again without
//! running the job twice.

use crate::Runtime;
use crate::file::FileContent;
use crate::{Digest, Failure, RequestId, TaskId};
use serde::{Deserialize, Serialize};
use std::num::NonZeroU16;

/// The limit of the body of a request that names its workers. A [map](crate::map) has none.
pub const MAX_BODY_BYTES: usize = 1024 * 1024;

/// The smallest part size that a caller may request. No single item of a handler's output is larger.
pub const MIN_PART_BYTES: usize = 4 * 1024;

/// The names of a worker's request handlers, each documented as request → response.
pub mod handler {
    /// The name of the worker's handler that responds with the request body.
    pub const ECHO: &str = "echo";
    /// Describes the machine: empty → [`NodeInfo`](crate::info::NodeInfo) as JSON.
    pub const NODE: &str = "node";
    /// The result of an earlier request: [`OutcomeQuery`](super::OutcomeQuery) → [`ResponsePart`](super::ResponsePart),
    /// `More` while it runs.
    pub const OUTCOME: &str = "outcome";
    /// Sends a request to an app: [`AppRequest`](super::AppRequest) → the app's response.
    pub const APP: &str = "app";
    /// Runs a command: [`ExecRequest`](super::ExecRequest) → many [`ExecOutput`](super::ExecOutput).
    pub const EXEC: &str = "exec";
    /// [`EXEC`] with standard input. The separate name makes older workers reject it instead of running without the
    /// input.
    pub const EXEC_WITH_INPUT: &str = "exec_with_input";
    /// Writes a file: [`FileWrite`](crate::file::FileWrite) → many [`FileProgress`](crate::file::FileProgress).
    pub const FILE: &str = "file";
    /// [`FILE`] with a file owner. The separate name makes older workers reject it instead of ignoring the file owner.
    pub const FILE_AS: &str = "file_as";
    /// [`FILE_AS`] that waits between download and rename until the caller requests the next part. From level 9.
    pub const FILE_HELD: &str = "file_held";
    /// Replaces the worker's binary: [`UpgradeStep`](crate::upgrade::UpgradeStep) → many
    /// [`UpgradeState`](crate::upgrade::UpgradeState).
    pub const UPGRADE: &str = "upgrade";
    /// Manages apps' data directories: [`DataRequest`](crate::data::DataRequest) → `Vec` of
    /// [`DataCopy`](crate::data::DataCopy).
    pub const DATA: &str = "data";
    /// Saves or loads a data directory: [`DataTransfer`](crate::data_transfer::DataTransfer) → many
    /// [`TransferProgress`](crate::data_transfer::TransferProgress).
    pub const DATA_TRANSFER: &str = "data_transfer";
}

/// Starts a job on a worker. The request id in the message head becomes the job's id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRequest {
    /// The caller's request id, under which the worker stores the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<RequestId>,
    /// The name of the handler; see [`handler`].
    pub service: String,
    /// The request body, which only the handler interprets.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
    /// The caller's identity, for the worker's log.
    pub caller: String,
    /// The job is cancelled after this many milliseconds.
    pub timeout_ms: u64,
    /// How long the job continues while the worker is disconnected and not polled, in milliseconds; at least 15 s.
    #[serde(rename = "away_ms")]
    pub disconnect_grace_ms: u64,
    /// Maximum size of a response part; at least [`MIN_PART_BYTES`].
    #[serde(rename = "part")]
    pub max_part_bytes: u32,
}

/// Fetches a part of a job's response: the next one, or the last one again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartRequest {
    /// The id of the job whose response is fetched.
    pub job: RequestId,
    /// The 0-based index of the part.
    pub number: u32,
    /// Maximum size of the part.
    #[serde(rename = "part")]
    pub max_part_bytes: u32,
    /// The boot id of the worker process that the job was sent to. Only that process can confirm that the job never
    /// arrived.
    pub boot: Option<RequestId>,
}

/// Queries the result of an earlier request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutcomeQuery {
    /// The [`JobRequest::id`] of the earlier request.
    pub id: RequestId,
    /// The boot id of the worker process that the request was sent to; see [`PartRequest::boot`].
    pub boot: Option<RequestId>,
}

/// One part of a job's response, or the reason why there is none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResponsePart {
    /// More parts follow.
    More(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The final part.
    Last(#[serde(with = "serde_bytes")] Vec<u8>),
    Failed(Failure),
    /// The worker never received the request, and will reject it if it arrives later.
    #[serde(rename = "never_asked")]
    NeverReceived,
    /// The outcome is unknown: the worker has restarted, or has evicted the job.
    Forgotten,
}

/// A request to an app on a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRequest {
    pub app: String,
    /// The app's version.
    pub version: u32,
    /// SHA-256 of the app's archive.
    pub digest: Digest,
    /// Size of the archive in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The app's runtime, such as `exec`.
    pub runtime: Runtime,
    /// The name of the request.
    pub name: String,
    /// The command line that handles the request, relative to the unpacked archive; empty if a running task handles it.
    pub entry: Vec<String>,
    /// Whether the manifest declares this request. If so, the worker also waits for a task that has never polled for
    /// requests.
    #[serde(default)]
    pub declared: bool,
    /// The revision at which an app of this name was last removed, or 0. Older app data is not reused.
    #[serde(default, skip_serializing_if = "crate::data::is_default")]
    pub app_removed: u64,
    /// See [`RequestEntry::slots`](crate::app::RequestEntry::slots).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<NonZeroU16>,
    /// Only a task of this flow gets the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<String>,
    /// The task that must handle the request; `None` for any task of the app.
    pub task: Option<TaskId>,
    /// Only a task that holds this partition gets the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
    /// The request body, which is passed to the app unchanged.
    #[serde(with = "serde_bytes")]
    pub body: Vec<u8>,
}

/// Runs a command on a worker, as the worker's user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The executable and its arguments.
    pub command: Vec<String>,
    /// The command's standard input; only with [`handler::EXEC_WITH_INPUT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<ExecInput>,
    /// Whether the caller needs only the end of the output, so that the command never waits for it. Workers before
    /// 0.6.0 ignore this.
    #[serde(default, skip_serializing_if = "crate::data::is_default")]
    pub tail_only: bool,
}

/// The standard input of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecInput {
    /// The input is embedded in the request.
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A file that the worker downloads first.
    File {
        content: FileContent,
        /// Size in bytes.
        size: u64,
    },
}

/// An output event of a command. An event never exceeds [`MIN_PART_BYTES`], and is never split across parts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecOutput {
    /// Standard output, in whole lines unless a line is very long.
    Stdout(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Standard error.
    Stderr(#[serde(with = "serde_bytes")] Vec<u8>),
    /// The exit code: 0 to 255, or 128 + the signal number.
    Exit(i32),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{decode, decode_all, encode};

    #[test]
    fn parts_are_encoded_as_binary() {
        assert_eq!(encode(&ResponsePart::More(vec![7])), b"\x81\xa4more\xc4\x01\x07");
        assert_eq!(encode(&ResponsePart::NeverReceived), b"\xabnever_asked");
        let request = JobRequest {
            id: None,
            service: "exec".into(),
            body: vec![0, 255],
            caller: "me".into(),
            timeout_ms: 1,
            disconnect_grace_ms: 0,
            max_part_bytes: 4096,
        };
        assert_eq!(decode::<JobRequest>(&encode(&request)).unwrap(), request);
    }

    #[test]
    fn one_part_decodes_to_multiple_outputs() {
        let outputs = [ExecOutput::Stdout(b"a\n".to_vec()), ExecOutput::Stderr(vec![0xff]), ExecOutput::Exit(3)];
        let part: Vec<u8> = outputs.iter().flat_map(encode).collect();
        assert_eq!(decode_all::<ExecOutput>(&part).unwrap(), outputs);
        assert!(decode_all::<ExecOutput>(&part[..part.len() - 1]).is_err());
    }
}
