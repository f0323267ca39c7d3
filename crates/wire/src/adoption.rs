//! How far a task has come with its `adopt`, and what that would find on a worker.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A reply names at most this many projects, because a control node holds thousands of replies at once.
pub const MAX_PROJECTS: usize = 32;
pub const MAX_PROJECT_NAME_BYTES: usize = 128;

/// A refusal lists everything at once, so it may be longer than other messages.
pub const MAX_REFUSAL_BYTES: usize = 2048;
/// The entry that stands for `adopt_accept = true`.
pub const ACCEPT_ALL: &str = "*";

/// An adoption is a switch from the specification "hand-run".
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdoptionStage {
    /// The hand-run project serves. The task's own specification is staged, or has been rolled back.
    HandRun,
    /// The hand-run project has been stopped, and may still return.
    OnTrial,
    Adopted,
    /// Someone has started the adopted project again, on its outdated data.
    Duplicated,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectsRequest {
    pub app: String,
    pub instance: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectsReply {
    /// The Compose projects on the machine that Longshore has not started.
    pub projects: BTreeSet<String>,
    /// Whether the instance has data on the worker, so that it adopts nothing.
    pub has_data: bool,
}

/// Checks a name by Compose's rule.
///
/// # Errors
/// Returns a message for users.
pub fn check_project_name(name: &str) -> Result<(), String> {
    let is_alphanumeric = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_valid = name.starts_with(is_alphanumeric) && name.chars().all(|it| is_alphanumeric(it) || "-_".contains(it));
    if is_valid && name.len() <= MAX_PROJECT_NAME_BYTES {
        return Ok(());
    }
    Err(format!("'{name:.80}' is not the name of a Compose project; see `docker compose ls --all` on the machine"))
}
