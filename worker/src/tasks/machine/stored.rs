//! The content of `task.json`. The previous release reads it after a failed upgrade, so no serialized name may change,
//! and a new field needs a default. The fields are documented on [`TaskMachine`], [`RunHistory`] and [`Run`].

use super::calendar::Calendar;
use super::delivery::{Damper, Throughput};
use super::deployment::DeploymentState;
use super::run::{PendingStop, StopReason};
use super::{EventLosses, Evidence, Run, RunHistory, TaskMachine, TotalLosses};
use crate::tasks::process::lifecycle::{Deadlines, StopCause};
use longshore_wire::StatusMessage;
use longshore_wire::data::is_default;
use longshore_wire::health::HealthStatus;
use longshore_wire::task::{TaskSpec, TaskState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The stored form of a task. It omits the lease and the backoff: a restarted worker requests a new lease, and retries
/// immediately.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredTask {
    spec: TaskSpec,
    #[serde(rename = "leaves")]
    stop_requested: bool,
    run: Option<StoredRun>,
    history: StoredHistory,
    #[serde(default, skip_serializing_if = "is_default")]
    total_losses: TotalLosses,
    /// The last reported state, and when the task entered it, in Unix milliseconds.
    since: Option<(TaskState, u64)>,
    /// The state of the task's schedule, if it has had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    calendar: Option<Calendar>,
    /// Set if the latest command was a deployment. Earlier releases ignore this field, so the others describe the task
    /// as those releases must see it: see [`TaskMachine::take_deployment`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deployment: Option<StoredDeployment>,
    #[serde(default, skip_serializing_if = "is_default")]
    must_replace_containers: bool,
}

/// The form of `DeploymentState` in `task.json`, with the revisions that earlier releases must not see.
#[derive(Serialize, Deserialize)]
struct StoredDeployment {
    /// The revision of the latest deployment.
    revision: u64,
    /// The revision under which the current run was started.
    run_revision: Option<u64>,
    state: Box<DeploymentState>,
}

/// The form of `RunHistory` in `task.json`.
#[derive(Serialize, Deserialize)]
struct StoredHistory {
    /// The task's final state. Once it is set, the task does not start again.
    result: Option<TaskState>,
    /// For a completed task: the number of the specification update that assigned its newest partition.
    last_update: Option<u64>,
    restarts: u32,
    /// Whether the next start counts as a restart.
    is_restart: bool,
    /// The number of consecutive failed runs.
    failures: u32,
    exit_code: Option<i32>,
    message: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    health: HealthStatus,
    /// The total numbers of dropped and invalid events in the finished runs.
    #[serde(default, skip_serializing_if = "is_default")]
    losses: EventLosses,
    #[serde(default, skip_serializing_if = "is_default")]
    evidence: Evidence,
}

/// The form of `Run` in `task.json`.
#[derive(Serialize, Deserialize)]
struct StoredRun {
    spec: TaskSpec,
    /// When the worker launched the run's guard process, in boot-clock milliseconds.
    #[serde(rename = "begun")]
    launched_at: u64,
    /// When the task's process was reported as running, in boot-clock milliseconds.
    started: Option<u64>,
    ready: bool,
    /// Whether the run has passed a health check.
    #[serde(default, skip_serializing_if = "is_default")]
    passed: bool,
    /// Why the worker is stopping the run as failed, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    failure: Option<String>,
    /// Maps each partition that the task was given and has not released to its fencing number.
    held: BTreeMap<u32, u64>,
    /// Maps each partition whose assignment the task has not applied yet to the boot-clock time of the change, in
    /// milliseconds.
    changing: BTreeMap<u32, u64>,
    /// Whether the task has ever watched its partitions.
    #[serde(rename = "has_followed")]
    has_watched: bool,
    #[serde(rename = "ending")]
    pending_stop: Option<StoredPendingStop>,
    /// Why the guard is stopping the run, if it does so without a command from the worker.
    cause: Option<StopCause>,
    /// The numbers of dropped and invalid events that this run has reported.
    #[serde(default, skip_serializing_if = "is_default")]
    losses: EventLosses,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    drop_cause: Option<StatusMessage>,
    /// What the status last showed. Without it, a restart of the worker would look like the end of a blockage.
    #[serde(default, skip_serializing_if = "is_default")]
    throughput: Throughput,
}

/// The form of `PendingStop` in `task.json`.
#[derive(Serialize, Deserialize)]
struct StoredPendingStop {
    #[serde(with = "StoredReason")]
    reason: StopReason,
    /// The latest times at which the task gets SIGTERM and SIGKILL.
    deadlines: Deadlines,
    /// The milliseconds between SIGTERM and SIGKILL.
    grace: u64,
}

/// The form of `StopReason` in `task.json`.
#[derive(Serialize, Deserialize)]
#[serde(remote = "StopReason", rename_all = "snake_case")]
enum StoredReason {
    /// The owner sent a stop command, or the worker is shutting down.
    Stop,
    /// A higher revision replaces the run.
    Revision,
    /// The task has not applied a change of its partitions in time.
    Partitions,
    /// The templates render differently after a label change.
    Labels,
    /// The run is unhealthy or has timed out.
    Failure,
}

impl From<TaskMachine> for StoredTask {
    fn from(mut machine: TaskMachine) -> Self {
        let revision = machine.spec.revision;
        let run_revision = machine.run.as_ref().map(|run| run.spec.revision);
        let deployment = machine.take_deployment().map(|state| StoredDeployment { revision, run_revision, state });
        let TaskMachine {
            spec,
            stop_requested,
            run,
            history,
            total_losses,
            since,
            calendar,
            lease: _,
            adoptable_revision: _,
            deployment: _,
            must_replace_containers,
            remains: _,
        } = machine;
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
            evidence,
            backoff_ms: _,
            next_start: _,
            awaits_resend: _,
            data_conflict: _,
        } = history;
        let history = StoredHistory {
            result,
            last_update,
            restarts,
            is_restart,
            failures,
            exit_code,
            message,
            health,
            losses,
            evidence,
        };
        Self {
            spec,
            stop_requested,
            run: run.map(Into::into),
            history,
            total_losses,
            since,
            calendar,
            deployment,
            must_replace_containers,
        }
    }
}

impl From<StoredTask> for TaskMachine {
    fn from(stored: StoredTask) -> Self {
        let StoredTask {
            spec,
            stop_requested,
            run,
            history,
            total_losses,
            since,
            calendar,
            deployment,
            must_replace_containers,
        } = stored;
        let StoredHistory {
            result,
            last_update,
            restarts,
            is_restart,
            failures,
            exit_code,
            message,
            health,
            losses,
            evidence,
        } = history;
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
            evidence,
            ..RunHistory::default()
        };
        let mut machine = Self {
            stop_requested,
            run: run.map(Into::into),
            history,
            total_losses,
            since,
            calendar,
            must_replace_containers,
            ..Self::new(spec)
        };
        if let Some(StoredDeployment { revision, run_revision, state }) = deployment {
            machine.spec.revision = revision;
            machine.deployment = Some(state);
            if let Some((run, revision)) = machine.run.as_mut().zip(run_revision) {
                run.spec.revision = revision;
            }
        }
        machine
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
            drop_cause,
            throughput,
            lease: _,
            render_error: _,
            limits_warning: _,
            is_confirmed: _,
            is_check_failing: _,
            health_wait_reason: _,
            health_check_error: _,
            project: _,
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
            drop_cause,
            throughput: throughput.published,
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
            drop_cause,
            throughput,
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
            drop_cause,
            throughput: Damper::resume(throughput),
            lease: None,
            render_error: None,
            limits_warning: None,
            is_confirmed: false,
            is_check_failing: false,
            health_wait_reason: None,
            health_check_error: None,
            project: None,
        }
    }
}
