//! The content of `task.json`. The previous release reads it after a failed upgrade, so no serialized name may change,
//! and a new field needs a default. The fields are documented on [`TaskMachine`], [`RunHistory`] and [`Run`].

use super::calendar::Calendar;
use super::run::{PendingStop, StopReason};
use super::{EventLosses, Run, RunHistory, TaskMachine};
use crate::tasks::guard::{Deadlines, StopCause};
use longshore_wire::data::is_default;
use longshore_wire::health::HealthStatus;
use longshore_wire::task::{TaskSpec, TaskState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The stored form of a task. It omits the lease and the backoff: a restarted worker requests a new lease, and retries
/// immediately.
#[derive(Serialize, Deserialize)]
pub(in crate::tasks) struct StoredTask {
    spec: TaskSpec,
    #[serde(rename = "leaves")]
    stop_requested: bool,
    run: Option<StoredRun>,
    history: StoredHistory,
    since: Option<(TaskState, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    calendar: Option<Calendar>,
}

/// The form of `RunHistory` in `task.json`.
#[derive(Serialize, Deserialize)]
struct StoredHistory {
    result: Option<TaskState>,
    last_update: Option<u64>,
    restarts: u32,
    is_restart: bool,
    failures: u32,
    exit_code: Option<i32>,
    message: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    health: HealthStatus,
    #[serde(default, skip_serializing_if = "is_default")]
    losses: EventLosses,
}

/// The form of `Run` in `task.json`.
#[derive(Serialize, Deserialize)]
struct StoredRun {
    spec: TaskSpec,
    #[serde(rename = "begun")]
    launched_at: u64,
    started: Option<u64>,
    ready: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    passed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    held: BTreeMap<u32, u64>,
    changing: BTreeMap<u32, u64>,
    #[serde(rename = "has_followed")]
    has_watched: bool,
    #[serde(rename = "ending")]
    pending_stop: Option<StoredPendingStop>,
    cause: Option<StopCause>,
    #[serde(default, skip_serializing_if = "is_default")]
    losses: EventLosses,
}

/// The form of `PendingStop` in `task.json`.
#[derive(Serialize, Deserialize)]
struct StoredPendingStop {
    #[serde(with = "StoredReason")]
    reason: StopReason,
    deadlines: Deadlines,
    grace: u64,
}

/// The form of `StopReason` in `task.json`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "StopReason", rename_all = "snake_case")]
enum StoredReason {
    Stop,
    Revision,
    Partitions,
    Labels,
    Failure,
}

impl From<TaskMachine> for StoredTask {
    fn from(
        TaskMachine { spec, stop_requested, run, history, since, calendar, lease: _, adoptable_revision: _ }: TaskMachine,
    ) -> Self {
        let RunHistory {
            result,
            last_update,
            restarts,
            is_restart,
            failures,
            exit_code,
            message,
            health,
            losses,
            backoff_ms: _,
            next_start: _,
            awaits_resend: _,
        } = history;
        let history =
            StoredHistory { result, last_update, restarts, is_restart, failures, exit_code, message, health, losses };
        Self { spec, stop_requested, run: run.map(Into::into), history, since, calendar }
    }
}

impl From<StoredTask> for TaskMachine {
    fn from(StoredTask { spec, stop_requested, run, history, since, calendar }: StoredTask) -> Self {
        let StoredHistory { result, last_update, restarts, is_restart, failures, exit_code, message, health, losses } =
            history;
        let history = RunHistory {
            result,
            last_update,
            restarts,
            is_restart,
            failures,
            exit_code,
            message,
            health,
            losses,
            ..RunHistory::default()
        };
        Self { stop_requested, run: run.map(Into::into), history, since, calendar, ..Self::new(spec) }
    }
}

impl From<Run> for StoredRun {
    fn from(
        Run {
            spec,
            launched_at,
            started,
            ready,
            passed,
            failure,
            held,
            changing,
            has_watched,
            pending_stop,
            cause,
            losses,
            lease: _,
            render_error: _,
            is_confirmed: _,
            health_wait_reason: _,
            health_check_error: _,
        }: Run,
    ) -> Self {
        let pending_stop =
            pending_stop.map(|PendingStop { reason, deadlines, grace }| StoredPendingStop { reason, deadlines, grace });
        Self {
            spec,
            launched_at,
            started,
            ready,
            passed,
            failure,
            held,
            changing,
            has_watched,
            pending_stop,
            cause,
            losses,
        }
    }
}

impl From<StoredRun> for Run {
    fn from(
        StoredRun {
            spec,
            launched_at,
            started,
            ready,
            passed,
            failure,
            held,
            changing,
            has_watched,
            pending_stop,
            cause,
            losses,
        }: StoredRun,
    ) -> Self {
        let pending_stop =
            pending_stop.map(|StoredPendingStop { reason, deadlines, grace }| PendingStop { reason, deadlines, grace });
        Self {
            spec,
            launched_at,
            started,
            ready,
            passed,
            failure,
            held,
            changing,
            has_watched,
            pending_stop,
            cause,
            losses,
            lease: None,
            render_error: None,
            is_confirmed: false,
            health_wait_reason: None,
            health_check_error: None,
        }
    }
}
