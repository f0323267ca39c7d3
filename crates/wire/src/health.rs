//! Health checks: what a flow declares, and what a worker reports of them.

use crate::Note;
use serde::{Deserialize, Serialize};

/// How a worker finds out whether a task works.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// What is tried.
    pub probe: Probe,
    /// Milliseconds from the end of one check to the next.
    pub interval_ms: u64,
    /// Milliseconds for one check.
    pub timeout_ms: u64,
    /// Consecutive failures that make a task unhealthy.
    pub failures: u32,
    /// Milliseconds for a run to pass its first check; `None` for the worker's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_timeout_ms: Option<u64>,
}

/// One attempt of a check. A text with `{{` is a template.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// A `GET` of this URL has a status from 200 to 399.
    Http(String),
    /// This `HOST:PORT` accepts a connection.
    Tcp(String),
    /// This command line exits with code 0.
    Command(Vec<String>),
}

impl Probe {
    /// Its address, or the words of its command.
    pub fn texts(&self) -> &[String] {
        match self {
            Self::Http(text) | Self::Tcp(text) => std::slice::from_ref(text),
            Self::Command(words) => words,
        }
    }
}

/// The health of a task under one revision. It changes only at transitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthStatus {
    /// Why it is unhealthy. It stays until a later run passes a check.
    pub reason: Option<Note>,
    /// How often it has become unhealthy.
    pub failures: u32,
}
