//! Event messages between a worker and its owner: the membership stream, and events that tasks add to the history.

use crate::TaskId;
use crate::kv::WriteId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long the owner waits for a change before it sends an empty [`MembersPage`].
pub const MEMBERS_POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a [`TaskEvent`]'s body.
pub const MAX_TASK_EVENT_BYTES: usize = 4096;

/// Requests the next page of the membership stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersRequest {
    /// The id of the last event that the reader received.
    pub after: Option<String>,
    /// Whether this request opens a stream, whose first event is `snapshot` or `resumed`.
    pub start: bool,
    /// Whether to wait for a change.
    pub follow: bool,
}

/// One page of the membership stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersPage {
    /// Whole server-sent events, as `GET /v1/events` sends them.
    #[serde(with = "serde_bytes")]
    pub events: Vec<u8>,
    /// The [`MembersRequest::after`] for the next page; `None` at the end of the stream.
    pub next: Option<String>,
}

/// An event that a task adds to the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskEvent {
    /// The task that emitted the event.
    pub task: TaskId,
    /// The idempotency key, which makes retries safe.
    pub write: WriteId,
    /// The JSON body of `POST /v1/events`.
    pub body: String,
}
