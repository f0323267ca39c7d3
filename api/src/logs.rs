//! Task logs. Reading them requires no quorum.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

/// The header with the length of the longest worker name, so that a client can align its columns from the first line.
pub const NAME_WIDTH: &str = "x-longshore-name-width";

routes! {
    /// Streams the output of a task, even if it has exited.
    ///
    /// The default format is `text`.
    TASK: GET "/v1/tasks/{task}/logs", Read, (LogQuery, ()) -> Lines<LogEntry>, site(), media("application/octet-stream");
    /// Streams the merged output of an instance's tasks.
    ///
    /// The default format is `json`.
    INSTANCE: GET "/v1/instances/{instance}/logs", Read, (LogQuery, ()) -> Lines<LogEntry>, site(),
        media("application/octet-stream"), reply_headers(&[(NAME_WIDTH, "The length of the longest worker name.")]);
}

requests! {
    /// Selects the output to read.
    pub struct LogQuery {
        /// Whether to wait for new output.
        pub follow: Option<LogFollow>,
        /// Start this many lines before the end, counting only selected lines.
        pub tail: Option<u64>,
        /// Only the output of this run, starting at 1.
        pub run: Option<u32>,
        /// Only lines from this time on, by the worker's clock: an age such as `10m`, a date, or a timestamp, which is
        /// UTC unless it has an offset.
        pub since: Option<String>,
        /// Only lines up to this time, in the format of `since`. A followed stream ends then.
        pub until: Option<String>,
        /// Only lines that contain this text, of at most 1,024 bytes. It is not a pattern.
        pub grep: Option<String>,
        /// Whether `grep` ignores case.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub ignore_case: bool,
        /// Only the lines of this service of a Compose project.
        pub service: Option<String>,
        /// Only workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The format of the response.
        pub format: Option<LogFormat>,
    }
}

/// When a log stream ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum LogFollow {
    /// The stream ends after the existing output.
    #[serde(rename = "false", alias = "0")]
    No,
    /// The stream ends when the tasks have exited.
    #[serde(rename = "true", alias = "1", alias = "")]
    ToEnd,
    /// The stream stays open until the client closes it.
    #[serde(rename = "forever")]
    Forever,
}

/// The format of a log stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum LogFormat {
    /// Only the bytes that the tasks wrote.
    Text,
    /// A line of JSON for each entry.
    Json,
}

responses! {
    /// A line of output, or a notice that output is missing.
    pub struct LogEntry {
        /// When the line was written, as an RFC 3339 timestamp by the worker's clock.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub time: Option<String>,
        /// The number of the task's run, starting at 1.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub run: Option<u32>,
        /// The source of the line: `stdout`, `stderr`, or `event` for the start or end of a run.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stream: Option<String>,
        /// The line, with invalid UTF-8 replaced.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub text: Option<String>,
        /// The exact bytes in base64, if they are not valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub text_base64: Option<String>,
        /// Whether the line is incomplete: no newline has been written yet.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub partial: bool,
        /// The kind of notice: `unreachable`, `reachable`, `missed`, `unsupported` if the worker must be upgraded
        /// first, or `closed` if the token may no longer read the log. A notice has none of the fields of a line.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub notice: Option<String>,
        /// Why the worker is unreachable or omitted, or the stream is closed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub detail: Option<String>,
        /// The number of bytes lost to log rotation before they were read.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub bytes: Option<u64>,
        /// The task's id.
        pub task: String,
        /// The worker's node id.
        pub node: String,
        /// The worker's name.
        pub node_name: String,
    }
}

impl LogEntry {
    /// Returns the exact bytes that the task wrote.
    pub fn content(&self) -> Vec<u8> {
        let exact = self.text_base64.as_ref().and_then(|text| BASE64_STANDARD.decode(text).ok());
        exact.unwrap_or_else(|| self.text.clone().unwrap_or_default().into_bytes())
    }

    /// Sets `text`, and also `text_base64` if the bytes are not valid UTF-8.
    pub fn with_content(self, bytes: &[u8]) -> Self {
        let text_base64 = str::from_utf8(bytes).is_err().then(|| BASE64_STANDARD.encode(bytes));
        Self { text: Some(String::from_utf8_lossy(bytes).into_owned()), text_base64, ..self }
    }

    /// Whether the entry marks the start or end of a run.
    pub fn is_event(&self) -> bool {
        self.stream.as_deref() == Some("event")
    }
}
