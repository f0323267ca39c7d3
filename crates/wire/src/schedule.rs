//! Cron schedules: the configuration that a flow declares, the results that a worker reports, and tick claims.
//!
//! A tick is a time that the cron expression matches. All times are Unix milliseconds of the worker's clock.

use crate::data::is_default;
use crate::{StatusMessage, TaskId};
use serde::{Deserialize, Deserializer, Serialize};

/// The number of run results that a task retains and reports.
pub const MAX_RUN_HISTORY: usize = 10;

/// The cron schedule of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Schedule {
    /// The cron expression: five fields, or six with seconds first.
    pub cron: String,
    /// An IANA time zone name, or `local` for the worker's own.
    pub time_zone: String,
    /// Milliseconds after which a run is stopped and counts as failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// Milliseconds without a successful run after which the cluster reports a problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overdue_ms: Option<u64>,
}

/// The run history of a scheduled task on its worker, across all revisions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleStatus {
    /// The next scheduled run time in Unix milliseconds; `None` unless the task is waiting for it.
    pub next_ms: Option<u64>,
    /// The number of finished runs.
    pub runs: u64,
    /// The number of failed runs.
    pub failures: u64,
    /// The number of failed runs that ended with their machine, their worker or their lease.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_runs: u64,
    /// The results of the last [`MAX_RUN_HISTORY`] runs, oldest first.
    #[serde(deserialize_with = "deserialize_recent_results")]
    pub results: Vec<RunResult>,
    /// The last [`TaskSpec::run_request`](crate::task::TaskSpec::run_request) whose run has finished.
    pub run_request: u64,
}

/// The result of a finished run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunResult {
    /// The revision that ran.
    pub revision: u64,
    /// The scheduled time that triggered the run, in Unix milliseconds, if any.
    pub tick_ms: Option<u64>,
    /// Whether an operator requested the run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub requested: bool,
    /// The start time, in Unix milliseconds.
    pub started_ms: u64,
    pub duration_ms: u64,
    /// See [`TaskStatus::exit_code`](crate::task::TaskStatus::exit_code).
    pub exit_code: Option<i32>,
    /// The reason, if the run failed.
    pub failure: Option<StatusMessage>,
    /// The number of ticks that were skipped while this run was in progress.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skipped: u32,
}

/// An exclusive task's request for permission to execute one scheduled run (a cron tick).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TickClaim {
    pub task: TaskId,
    /// The revision of the task's assignment. The claim is rejected if that assignment is no longer current.
    pub revision: u64,
    /// The scheduled time of the run, in Unix milliseconds.
    pub tick_ms: u64,
    /// An idempotency token: the same in every retry of this claim, and different in the worker's later claims.
    pub token: u64,
}

/// Retains only the newest results, because control nodes store a report for every task.
fn deserialize_recent_results<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<RunResult>, D::Error> {
    let mut results = Vec::<RunResult>::deserialize(deserializer)?;
    Ok(results.split_off(results.len().saturating_sub(MAX_RUN_HISTORY)).into_boxed_slice().into_vec())
}
