//! Schedules: what a flow declares, the results that a worker reports, and its claim of a tick.
//!
//! A tick is a time that the cron expression matches. All times are Unix milliseconds of the worker's clock.

use crate::data::is_default;
use crate::{Note, TaskId};
use serde::{Deserialize, Deserializer, Serialize};

/// Results that a task keeps and reports.
pub const KEPT_RUNS: usize = 10;

/// When a flow runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// Five fields, or six with seconds first.
    pub cron: String,
    /// A name of the IANA database.
    pub time_zone: String,
    /// Milliseconds after which a run is stopped and has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// What a scheduled task has done on its worker, under all revisions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStatus {
    /// The next tick, while the task waits for it.
    pub next_ms: Option<u64>,
    /// Runs that have ended.
    pub runs: u64,
    /// Those of them that have failed.
    pub failures: u64,
    /// The last [`KEPT_RUNS`] of them, oldest first.
    #[serde(deserialize_with = "newest")]
    pub results: Vec<RunResult>,
    /// The last [`TaskSpec::run_request`](crate::task::TaskSpec::run_request) whose run has ended.
    pub run_request: u64,
}

/// A run that has ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunResult {
    /// The revision that ran.
    pub revision: u64,
    /// Its tick, if it had one.
    pub tick_ms: Option<u64>,
    /// Whether an operator asked for it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub requested: bool,
    /// When it began.
    pub started_ms: u64,
    /// How long it took.
    pub duration_ms: u64,
    /// As [`TaskStatus::exit_code`](crate::task::TaskStatus::exit_code).
    pub exit_code: Option<i32>,
    /// Why it has failed, if it has.
    pub failure: Option<Note>,
    /// Ticks that were skipped because it still ran.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skipped: u32,
}

/// A leased task asks whether it may run a tick.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickClaim {
    /// The task.
    pub task: TaskId,
    /// Its revision, which fences the claim.
    pub revision: u64,
    /// The tick.
    pub tick_ms: u64,
    /// The same in every retry of this claim, and different in a later claim of the same worker.
    pub token: u64,
}

/// Control nodes keep a report for every task, so a longer list is cut where it arrives.
fn newest<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<RunResult>, D::Error> {
    let mut results = Vec::<RunResult>::deserialize(deserializer)?;
    Ok(results.split_off(results.len().saturating_sub(KEPT_RUNS)).into_boxed_slice().into_vec())
}
