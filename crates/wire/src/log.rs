//! The output of tasks, as workers keep and send it: a line `TIME RUN STREAM F|P TEXT` for each line of a task.

use crate::TaskId;
use serde::{Deserialize, Serialize};

/// Most bytes of a page, but for its last line.
pub const MAX_LOG_PAGE: u32 = 64 * 1024;

/// Asks for a page of a task's output. A position counts all bytes that were ever written to the task's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The task.
    pub task: TaskId,
    /// [`LogPage::next`] of the page before; `None` for the first page.
    pub from: Option<u64>,
    /// The first page starts this many lines before the end; `None` for all that are kept. Events do not count.
    pub tail: Option<u64>,
    /// Only this run of the task, from 1.
    pub run: Option<u32>,
    /// The page ends with the line that reaches this size.
    pub bytes: u32,
}

/// The answer to a [`LogRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPage {
    /// Whole lines; see [`LogLine`].
    #[serde(with = "serde_bytes")]
    pub lines: Vec<u8>,
    /// Where the next page starts.
    pub next: u64,
    /// Where the log ends now.
    pub end: u64,
    /// Bytes after [`LogRequest::from`] that were removed before they were read.
    pub missed: u64,
}

/// One line of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// By the worker's clock, as in RFC 3339 with milliseconds.
    pub time: &'a str,
    /// The run of the task, from 1.
    pub run: u32,
    /// `stdout`, `stderr`, or `event` for a sentence about the run.
    pub stream: &'a str,
    /// `P`: the task has written no end of line after this text.
    pub is_partial: bool,
    /// What the task has written.
    pub text: &'a [u8],
}

impl<'a> LogLine<'a> {
    /// Reads a line with its end. `None` for a damaged one, as a power cut may leave it.
    pub fn parse(line: &'a [u8]) -> Option<Self> {
        let mut fields = line.strip_suffix(b"\n")?.splitn(5, |byte| *byte == b' ');
        let mut word = || str::from_utf8(fields.next()?).ok();
        let (time, run, stream, is_partial) = (word()?, word()?.parse().ok()?, word()?, word()? == "P");
        Some(Self { time, run, stream, is_partial, text: fields.next().unwrap_or_default() })
    }

    /// Whether the worker has written it, and not the task.
    pub fn is_event(&self) -> bool {
        self.stream == "event"
    }
}
