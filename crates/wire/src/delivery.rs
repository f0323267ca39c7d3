//! How well a task delivers its events: whether it is blocked, its backlog, and its losses.

use crate::StatusMessage;
use crate::data::is_default;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The part of a task's status that the task itself reports on its app socket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryStatus {
    /// Set while the current process makes no progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<Blockage>,
    /// The approximate backlog of the current process.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backlog: Backlog,
    /// The losses of all runs and revisions since the worker received the task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub losses: EventLosses,
    /// Why the task last dropped an event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drop_cause: Option<StatusMessage>,
}

/// Why a task has events to deliver or to read, and makes no progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blockage {
    /// The connector that is blocked, and its last error.
    pub cause: StatusMessage,
    /// When the task last made progress, in Unix milliseconds by the worker's clock.
    pub since_ms: u64,
    /// Set if the task keeps getting blocked. It may be making progress at this moment.
    #[serde(default, skip_serializing_if = "is_default")]
    pub intermittent: bool,
}

/// The work that a task has yet to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backlog {
    /// The size of the undelivered events that the task stores on its worker.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bytes: u64,
    /// The number of records that the task has yet to process from topics and streams.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lag: u64,
}

/// Counts of events that a task has lost. Workers also store this type in `task.json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLosses {
    /// Events that were not delivered.
    pub dropped: u64,
    /// Events that could not be decoded or processed.
    pub invalid: u64,
}

impl EventLosses {
    #[must_use]
    pub const fn saturating_add(self, other: Self) -> Self {
        Self {
            dropped: self.dropped.saturating_add(other.dropped),
            invalid: self.invalid.saturating_add(other.invalid),
        }
    }
}

impl fmt::Display for Blockage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let adverb = if self.intermittent { " intermittently" } else { "" };
        write!(f, "blocked{adverb}: {}", self.cause)
    }
}
