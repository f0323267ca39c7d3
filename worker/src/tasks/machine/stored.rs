//! The content of `task.json`. The previous release reads it after a failed upgrade, so no serialized name may change,
//! and a new field needs a default. The fields are documented on [`Machine`], [`History`] and [`Run`].

use super::calendar::Calendar;
use super::run::{Ending, StopReason};
use super::{History, Losses, Machine, Run};
use crate::tasks::guard::{Cause, Deadlines};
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
    leaves: bool,
    run: Option<StoredRun>,
    history: StoredHistory,
    since: Option<(TaskState, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    calendar: Option<Calendar>,
}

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
    losses: Losses,
}

#[derive(Serialize, Deserialize)]
struct StoredRun {
    spec: TaskSpec,
    #[serde(rename = "begun")]
    begun: u64,
    started: Option<u64>,
    ready: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    passed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    held: BTreeMap<u32, u64>,
    changing: BTreeMap<u32, u64>,
    #[serde(rename = "has_followed")]
    has_followed: bool,
    #[serde(rename = "ending")]
    ending: Option<StoredEnding>,
    cause: Option<Cause>,
    #[serde(default, skip_serializing_if = "is_default")]
    losses: Losses,
}

#[derive(Serialize, Deserialize)]
struct StoredEnding {
    #[serde(with = "StoredReason")]
    reason: StopReason,
    deadlines: Deadlines,
    grace: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "StopReason", rename_all = "snake_case")]
enum StoredReason {
    Stop,
    Revision,
    Partitions,
    Labels,
    Failure,
}

impl From<Machine> for StoredTask {
    fn from(Machine { spec, leaves, run, history, since, calendar, lease: _, adoptable: _ }: Machine) -> Self {
        let History {
            result,
            last_update,
            restarts,
            is_restart,
            failures,
            exit_code,
            message,
            health,
            losses,
            pause: _,
            next_start: _,
            awaits_resend: _,
        } = history;
        let history =
            StoredHistory { result, last_update, restarts, is_restart, failures, exit_code, message, health, losses };
        Self { spec, leaves, run: run.map(Into::into), history, since, calendar }
    }
}

impl From<StoredTask> for Machine {
    fn from(StoredTask { spec, leaves, run, history, since, calendar }: StoredTask) -> Self {
        let StoredHistory { result, last_update, restarts, is_restart, failures, exit_code, message, health, losses } =
            history;
        let history = History {
            result,
            last_update,
            restarts,
            is_restart,
            failures,
            exit_code,
            message,
            health,
            losses,
            ..History::default()
        };
        Self { leaves, run: run.map(Into::into), history, since, calendar, ..Self::new(spec) }
    }
}

impl From<Run> for StoredRun {
    fn from(
        Run {
            spec,
            begun,
            started,
            ready,
            passed,
            failure,
            held,
            changing,
            has_followed,
            ending,
            cause,
            losses,
            lease: _,
            render_error: _,
            is_confirmed: _,
            not_passed: _,
            unchecked: _,
        }: Run,
    ) -> Self {
        let ending = ending.map(|Ending { reason, deadlines, grace }| StoredEnding { reason, deadlines, grace });
        Self { spec, begun, started, ready, passed, failure, held, changing, has_followed, ending, cause, losses }
    }
}

impl From<StoredRun> for Run {
    fn from(
        StoredRun { spec, begun, started, ready, passed, failure, held, changing, has_followed, ending, cause, losses }: StoredRun,
    ) -> Self {
        let ending = ending.map(|StoredEnding { reason, deadlines, grace }| Ending { reason, deadlines, grace });
        Self {
            spec,
            begun,
            started,
            ready,
            passed,
            failure,
            held,
            changing,
            has_followed,
            ending,
            cause,
            losses,
            lease: None,
            render_error: None,
            is_confirmed: false,
            not_passed: None,
            unchecked: None,
        }
    }
}
