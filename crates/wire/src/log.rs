//! Task logs, as workers store and send them: one `TIME RUN STREAM F|P TEXT` line for each line of output.

use crate::TaskId;
use crate::data::is_default;
use serde::{Deserialize, Serialize};

/// Maximum size of a page, not counting its last line.
pub const MAX_LOG_PAGE_BYTES: u32 = 64 * 1024;

/// Returns the text that precedes each line of a Compose service.
pub fn service_prefix(service: &str) -> String {
    format!("{service} | ")
}

/// Requests a page of a task's log. Positions are byte offsets into everything ever written to the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    pub task: TaskId,
    /// The [`LogPage::next`] of the previous page; `None` for the first page.
    pub from: Option<u64>,
    /// Starts the first page this many lines before the end, not counting event lines; `None` for all retained lines.
    pub tail: Option<u64>,
    /// Returns only this run of the task. Runs are numbered from 1.
    pub run: Option<u32>,
    /// The target page size in bytes. The page ends with the line that reaches it.
    pub bytes: u32,
    /// Applies before `tail`. Workers before 0.5 ignore it; see [`LogPage::filtered`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<LogFilter>,
    /// How long the worker may wait for a line before it replies without one. Workers before 0.6 reply at once.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wait_ms: u64,
}

/// Selects lines by time and content. Times have the format of [`LogLine::time`], which sorts as text.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogFilter {
    /// The earliest time, inclusive.
    pub since: Option<String>,
    /// The latest time, inclusive.
    pub until: Option<String>,
    /// A substring that the line must contain.
    pub text: Option<String>,
    pub ignore_case: bool,
    /// The Compose service that must have written the line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
}

/// The reply to a [`LogRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPage {
    /// Whole lines; see [`LogLine`].
    #[serde(with = "serde_bytes")]
    pub lines: Vec<u8>,
    /// The position of the next page.
    pub next: u64,
    /// The current end position of the log.
    pub end: u64,
    /// Bytes after [`LogRequest::from`] that were removed before they were read.
    pub missed: u64,
    /// Confirms that the worker applied [`LogRequest::filter`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub filtered: bool,
}

/// One line of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// An RFC 3339 timestamp with milliseconds, by the worker's clock.
    pub time: &'a str,
    /// The task's run number, starting at 1.
    pub run: u32,
    /// `stdout`, `stderr`, or `event` for a lifecycle message about the run.
    pub stream: &'a str,
    /// Whether the task wrote no newline after this text (`P` in the log).
    pub is_partial: bool,
    /// The line's content, without the metadata prefix.
    pub text: &'a [u8],
}

impl<'a> LogLine<'a> {
    /// Parses a line including its newline. Returns `None` for a corrupt line, which a power failure may leave behind.
    pub fn parse(line: &'a [u8]) -> Option<Self> {
        let mut fields = line.strip_suffix(b"\n")?.splitn(5, |byte| *byte == b' ');
        let mut next_field = || str::from_utf8(fields.next()?).ok();
        let time = next_field()?;
        let run = next_field()?.parse().ok()?;
        let stream = next_field()?;
        let is_partial = next_field()? == "P";
        Some(Self { time, run, stream, is_partial, text: fields.next().unwrap_or_default() })
    }

    /// Whether the worker wrote this line, as opposed to the task.
    pub fn is_event(&self) -> bool {
        self.stream == "event"
    }
}
