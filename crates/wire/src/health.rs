//! Health checks: the configuration that a flow declares, and the status that a worker reports.

use crate::StatusMessage;
use serde::{Deserialize, Serialize};

/// The health check configuration of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// The test that each check performs: an HTTP request, a TCP connection or a command.
    pub probe: Probe,
    /// Milliseconds from the end of one check to the next.
    pub interval_ms: u64,
    /// The timeout of one check, in milliseconds.
    pub timeout_ms: u64,
    /// Consecutive failures that make a task unhealthy.
    pub failures: u32,
    /// The time within which a run must pass its first check, in milliseconds; `None` for the worker's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_timeout_ms: Option<u64>,
}

/// The test that a health check performs. A string that contains `{{` is a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// Passes if a `GET` of this URL returns a status from 200 to 399.
    Http(String),
    /// Passes if this `HOST:PORT` accepts a connection.
    Tcp(String),
    /// Passes if this command exits with code 0.
    Command(Vec<String>),
}

impl Probe {
    /// Returns the URL or address, or the words of the command.
    pub fn texts(&self) -> &[String] {
        match self {
            Self::Http(text) | Self::Tcp(text) => std::slice::from_ref(text),
            Self::Command(words) => words,
        }
    }
}

/// The health of a task at one revision. It changes only on transitions between healthy and unhealthy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthStatus {
    /// Why the task is unhealthy. The reason is cleared only when a later run passes a check.
    pub reason: Option<StatusMessage>,
    /// The number of times that the task has become unhealthy.
    pub failures: u32,
}
