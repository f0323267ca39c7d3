//! Events between a task's worker and its owner: the membership stream, and what tasks add to the history.

use crate::TaskId;
use crate::kv::WriteId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Longest time that the owner waits for a change before it sends an empty [`MembersPage`].
pub const MEMBERS_WAIT: Duration = Duration::from_secs(20);
/// Most bytes of a [`TaskEvent`]'s body.
pub const MAX_TASK_EVENT: usize = 4096;

/// Asks for the next part of the membership stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersRequest {
    /// The id of the last event that the reader has.
    pub after: Option<String>,
    /// Whether this begins a stream, with `snapshot` or `resumed`.
    pub start: bool,
    /// Whether to wait for a change.
    pub follow: bool,
}

/// A part of the membership stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersPage {
    /// Whole server-sent events, as `GET /v1/events` sends them.
    #[serde(with = "serde_bytes")]
    pub events: Vec<u8>,
    /// [`MembersRequest::after`] of the next part; `None` at the end of the stream.
    pub next: Option<String>,
}

/// A task adds an event to the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskEvent {
    /// The sender.
    pub task: TaskId,
    /// Makes retries safe.
    pub write: WriteId,
    /// The JSON body of `POST /v1/events`.
    pub body: String,
}
