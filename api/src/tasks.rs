//! Tasks: the copies of an instance on workers.

use crate::nodes::NodeState;
use crate::{Consistency, ReadQuery, Summary};
use serde::{Deserialize, Serialize};

routes! {
    /// Lists tasks, by instance and worker.
    LIST: GET "/v1/tasks", Read, (TaskQuery, ()) -> Json<Vec<Task>>, site(), paged();
    /// Counts tasks by state, instance, worker or version.
    SUMMARY: GET "/v1/summary/tasks", Read, (TaskSummaryQuery, ()) -> Json<Summary>, site();
    /// Shows a task.
    SHOW: GET "/v1/tasks/{task}", Read, (ReadQuery, ()) -> Json<Task>, site();
    /// Restarts a task.
    RESTART: POST "/v1/tasks/{task}/restart", Operate, ((), ()) -> Json<TaskChanged>, site();
    /// Stops a task until it is restarted.
    STOP: POST "/v1/tasks/{task}/stop", Operate, ((), ()) -> Json<TaskChanged>, site();
}

requests! {
    /// Which tasks to list.
    pub struct TaskQuery {
        /// Only those of this instance.
        pub instance: Option<String>,
        /// Only those on this worker, by name or id.
        pub node: Option<String>,
        /// Only those on workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Only those in one of these states, separated by commas.
        pub state: Option<String>,
        /// Only those whose health check fails.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub unhealthy: bool,
        /// The most items in the response; by default all.
        pub limit: Option<u32>,
        /// The header `X-Longshore-Next` of the previous page.
        pub after: Option<String>,
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Which tasks to count.
    pub struct TaskSummaryQuery {
        /// Only those of this instance.
        pub instance: Option<String>,
        /// Only those on this worker, by name or id.
        pub node: Option<String>,
        /// Only those on workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Only those in one of these states, separated by commas.
        pub state: Option<String>,
        /// Only those whose health check fails.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub unhealthy: bool,
        /// `state` (the default), `instance`, `node` or `version`.
        pub by: Option<String>,
        /// Whether to count the states within each value.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub states: bool,
        /// The most values: those with the most failed or unreachable items, then the largest.
        pub limit: Option<u32>,
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// A task that was removed before the response was made.
    pub struct TaskGone {
        /// Its id.
        pub task: String,
    }
}

responses! {
    /// A task.
    pub struct Task {
        /// Its id.
        pub task: String,
        /// Its instance.
        pub instance: String,
        /// Its worker's id.
        pub node: String,
        /// Its worker's name.
        pub node_name: Option<String>,
        /// Its worker's state, if that is known.
        pub node_state: Option<NodeState>,
        /// Its state.
        pub state: TaskState,
        /// When it got this state, in Unix milliseconds.
        pub since: Option<u64>,
        /// Why it is not in the wanted state.
        pub reason: Option<String>,
        /// Set if it started without its earlier data.
        pub data_note: Option<String>,
        /// How often its worker has restarted it.
        pub restarts: u32,
        /// The exit code of its last run.
        pub exit_code: Option<i32>,
        /// What its worker reports.
        pub message: Option<String>,
        /// Set if it has a health check.
        pub health: Option<TaskHealth>,
        /// Why it is unhealthy.
        pub health_reason: Option<String>,
        /// Set if it has a schedule.
        pub schedule: Option<TaskSchedule>,
        /// The app's version.
        pub version: u32,
        /// The number of its instance's specification that it runs.
        pub specification: Option<u32>,
        /// The partitions that it holds.
        pub partitions: Vec<u32>,
        /// The fencing number of an exclusive task.
        pub lease: Option<u64>,
        /// False while it is being removed.
        pub assigned: bool,
    }

    /// The schedule of a task, and what it has done on its worker.
    pub struct TaskSchedule {
        /// The cron expression.
        pub cron: String,
        /// Its time zone.
        pub time_zone: String,
        /// The next run in Unix milliseconds, as last reported. Unset while a run is due or the task is paused.
        pub next_run: Option<u64>,
        /// Whether a run that an operator asked for has not ended yet.
        pub requested: bool,
        /// Runs that have ended.
        pub runs: u64,
        /// Those of them that have failed.
        pub failures: u64,
        /// The last ten of them, oldest first.
        pub last_runs: Vec<TaskRun>,
    }

    /// A run of a scheduled task that has ended.
    pub struct TaskRun {
        /// The time that it was scheduled for, in Unix milliseconds.
        pub tick: Option<u64>,
        /// Whether an operator asked for it.
        pub requested: bool,
        /// When it began, in Unix milliseconds.
        pub started: u64,
        /// How long it took; 0 if that is unknown.
        pub duration_ms: u64,
        /// Its exit code.
        pub exit_code: Option<i32>,
        /// Why it has failed, if it has.
        pub failure: Option<String>,
        /// Ticks that were skipped because it still ran.
        pub skipped: u32,
    }
}

/// A task after a change.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum TaskChanged {
    /// It exists.
    Task(Box<Task>),
    /// It no longer exists.
    Gone(TaskGone),
}

enums! {
    /// The state of a task.
    pub enum TaskState {
        /// Waits for its start or a restart.
        Pending,
        /// Its worker downloads the archive.
        Fetching,
        /// Started, but not ready.
        Starting,
        /// Runs and is ready.
        Running,
        /// Suspended.
        Paused,
        /// Was told to end.
        Stopping,
        /// Ended with exit code 0, and is not restarted.
        Complete,
        /// Was stopped.
        Stopped,
        /// Cannot start, or failed and is not restarted. A scheduled task runs again at its next tick.
        Failed,
        /// Its worker is not connected.
        Unknown,
        /// Its worker has been away for over a minute.
        Lost,
        /// Waits for the next tick of its schedule.
        Scheduled,
    }

    /// What a task's health check has found.
    pub enum TaskHealth {
        /// Its run has not passed a check yet, or is not ready.
        Starting,
        /// It passes.
        Healthy,
        /// It has failed, and no later run has passed yet.
        Unhealthy,
        /// It is not checked now, or its worker is not connected.
        Unknown,
    }
}

impl TaskState {
    /// Whether only a command or a schedule changes this state.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Stopped | Self::Failed)
    }
}
