//! Tasks. A task is one copy of an instance on one worker.

mod differences;

pub use differences::{ComposeEdit, Differences, MountedFile, SiteVariable};

use crate::apps::VersionSource;
use crate::nodes::NodeState;
use crate::topics::OutboxBacklog;
use crate::{Consistency, ReadQuery, Summary};
use serde::{Deserialize, Serialize};

routes! {
    /// Lists tasks, sorted by instance and worker.
    LIST: GET "/v1/tasks", Read, (TaskQuery, ()) -> Json<Vec<Task>>, site(), paged();
    /// Counts tasks by state, instance, worker or version.
    SUMMARY: GET "/v1/summary/tasks", Read, (TaskSummaryQuery, ()) -> Json<Summary>, site();
    /// Shows a task.
    SHOW: GET "/v1/tasks/{task}", Read, (ReadQuery, ()) -> Json<Task>, site();
    /// Upgrades the connection to a session for one command in the environment of a running task.
    EXEC: POST "/v1/tasks/{task}/exec", Admin, ((), ()) -> Raw, site(), status(101),
        headers(&[("Upgrade", "`longshore/1`, with `Connection: upgrade`")]);
    /// Restarts a task.
    RESTART: POST "/v1/tasks/{task}/restart", Operate, ((), ()) -> Json<TaskChanged>, site();
    /// Restarts a task with the consent `force`.
    FORCE_RESTART: POST "/v1/tasks/{task}/restart/force", Operate, ((), ()) -> Json<TaskChanged>, site();
    /// Restarts one service of a task's Compose project. The task's worker must be connected.
    RESTART_SERVICE: POST "/v1/tasks/{task}/services/{service}/restart", Operate, ((), ()) -> Json<ServiceRestart>, site();
    /// Asks a task's worker how the project that it would adopt differs from the app. The response may hold passwords.
    DIFFERENCES: GET "/v1/tasks/{task}/differences", Operate, ((), ()) -> Json<Differences>;
    /// Stops a task until it is restarted.
    STOP: POST "/v1/tasks/{task}/stop", Operate, ((), ()) -> Json<TaskChanged>, site();
}

requests! {
    /// Selects the tasks to list.
    pub struct TaskQuery {
        /// Only the tasks of this instance.
        pub instance: Option<String>,
        /// Only tasks on this worker, by name or id.
        pub node: Option<String>,
        /// Only tasks on workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Only tasks in one of these comma-separated states.
        pub state: Option<String>,
        /// Only tasks that are down, unhealthy or blocked, on which the latest change failed, or that keep an
        /// old secret value although no rollout of secrets is running.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub unhealthy: bool,
        /// Only tasks that do not run their wanted specification, or lack the newest value of a secret.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub outdated: bool,
        /// Only tasks that are blocked.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub blocked: bool,
        /// Only tasks whose health check has this result.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub health: Option<TaskHealth>,
        /// Only tasks that run this app version.
        pub version: Option<u32>,
        /// Only the canaries of a rollout that has not been promoted.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub canary: bool,
        /// Whether to include each task's worst problem.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub problems: bool,
        /// The maximum number of items in the response; unlimited by default.
        pub limit: Option<u32>,
        /// The pagination cursor: the `X-Longshore-Next` header of the previous page.
        pub after: Option<String>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Selects the tasks to count.
    pub struct TaskSummaryQuery {
        /// Only the tasks of this instance.
        pub instance: Option<String>,
        /// Only tasks on this worker, by name or id.
        pub node: Option<String>,
        /// Only tasks on workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Only tasks in one of these comma-separated states.
        pub state: Option<String>,
        /// Only tasks that are down, unhealthy or blocked, on which the latest change failed, or that keep an
        /// old secret value although no rollout of secrets is running.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub unhealthy: bool,
        /// Only tasks that do not run their wanted specification, or lack the newest value of a secret.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub outdated: bool,
        /// Only tasks that are blocked.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub blocked: bool,
        /// Only tasks whose health check has this result.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub health: Option<TaskHealth>,
        /// The field to group by: `state` (the default), `instance`, `node` or `version`.
        pub by: Option<String>,
        /// Whether to also count the tasks in each state within each group.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub states: bool,
        /// Whether to also count those that have a problem.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub problems: bool,
        /// The maximum number of groups. Those with the most failed or unreachable items are kept first, then the
        /// largest.
        pub limit: Option<u32>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// A task that was removed before the response was built.
    pub struct TaskGone {
        /// The task's id.
        pub task: String,
    }
}

responses! {
    /// One copy of an instance on one worker.
    pub struct Task {
        /// The task's id.
        pub task: String,
        /// The name of the task's instance.
        pub instance: String,
        /// The worker's node id.
        pub node: String,
        /// The worker's name.
        pub node_name: Option<String>,
        /// The worker's state, if known.
        pub node_state: Option<NodeState>,
        /// The task's current state.
        pub state: TaskState,
        /// When the task entered this state, in Unix milliseconds.
        pub since: Option<u64>,
        /// Why the task is not in its desired state.
        pub reason: Option<String>,
        /// The task's worst problem, or a critical one of its machine. Present only in lists with `problems=true`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub problem: Option<crate::status::WorstProblem>,
        /// What a restart or a stop interrupts. Present only when one task is shown, and in the response to that request.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub interruptions: Vec<String>,
        /// Why the task's worker does not start it. Releases before 0.7 omit this.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub waiting: Option<WaitReason>,
        /// Whether the instance's `freeze` matches the task's worker.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub frozen: bool,
        /// Whether the task is a canary of a rollout that has not been promoted.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub canary: bool,
        /// Set if the task started without its previous data, or with that of an adopted project.
        pub data_note: Option<String>,
        /// Whether the project that the task is to adopt still runs in its place.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub hand_run: bool,
        /// The number of times that the worker has restarted the task.
        pub restarts: u32,
        /// The id of the task's main process on the worker's machine. Only the route that shows one task has it, and
        /// only if the worker responds within two seconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub pid: Option<u32>,
        /// The containers of a Compose project. They are present under the same conditions as `pid`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub containers: Vec<Container>,
        /// The exit code of the last run.
        pub exit_code: Option<i32>,
        /// The status message that the worker reported for the task.
        pub message: Option<String>,
        /// The health status, if the task has a health check, or a service that is unhealthy or keeps crashing.
        pub health: Option<TaskHealth>,
        /// Why the task is unhealthy.
        pub health_reason: Option<String>,
        /// Set while the task is running but makes no progress with its events.
        pub blocked: Option<Blockage>,
        /// The approximate size of the undelivered events that the task stores on its worker, in bytes. Unset if it
        /// is small or unknown.
        pub backlog_bytes: Option<u64>,
        /// The approximate number of records that the task has yet to process from topics and streams. Unset if it is
        /// small or unknown.
        pub lag: Option<u64>,
        /// The undelivered records in the outbox of the task's app, by topic, as its worker last reported them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub outbox: Vec<OutboxBacklog>,
        /// The number of events that the task has dropped, over all its restarts.
        #[serde(default)]
        pub dropped: u64,
        /// The number of events that the task could not decode or process, over all its restarts.
        #[serde(default)]
        pub invalid: u64,
        /// When the cluster last learned of a dropped event, in Unix milliseconds.
        pub last_dropped: Option<u64>,
        /// Why the task last dropped an event.
        pub drop_cause: Option<String>,
        /// The schedule and recent runs, if the task is scheduled.
        pub schedule: Option<TaskSchedule>,
        /// The app version that the task runs.
        pub version: u32,
        /// The commit and the note of that version, if it has either.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub source: Option<VersionSource>,
        /// The number of the instance's specification that is assigned to the task.
        pub specification: Option<u32>,
        /// The app version that the task should run. Releases before 0.5 omit this.
        pub wanted_version: Option<u32>,
        /// The progress of a change that has not taken effect on the worker.
        pub change: Option<TaskChange>,
        /// The bytes that have crossed the worker's line for the archive of `wanted_version`, if it has downloaded that
        /// since it last started.
        pub downloaded_bytes: Option<u64>,
        /// Why the latest change failed on this task: it could not be prepared, was rolled back, or does not work.
        pub change_failure: Option<String>,
        /// Whether the task has worked since it was last started anew. Releases before 0.6 omit this.
        pub verdict: Option<Verdict>,
        /// The task's stage in its instance's unfinished or failed rollout of a specification.
        pub rollout_stage: Option<RolloutStage>,
        /// A version that was withdrawn after the task's worker had staged it and disconnected. The worker still switches
        /// to it in the window, unless it reconnects first.
        pub withdrawn_version: Option<u32>,
        /// The secrets whose newest value the task lacks, as `APP/NAME`.
        #[serde(default)]
        pub outdated_secrets: Vec<String>,
        /// The partitions that the task holds.
        pub partitions: Vec<u32>,
        /// The fencing number of an exclusive task.
        pub lease: Option<u64>,
        /// False while the task is being removed.
        pub assigned: bool,
    }

    /// One container of a Compose project, or a service that has none.
    pub struct Container {
        /// The name of the service. Its replicas share it.
        pub name: String,
        /// The container's state.
        pub state: ContainerState,
        /// Set while a container with a health check runs.
        pub health: Option<TaskHealth>,
        /// The image's name in the Compose file.
        pub image: String,
        /// How often the container has been restarted.
        pub restarts: u32,
        /// Set while the container does not run, if it has run.
        pub exit_code: Option<i32>,
    }

    /// The result of restarting one service of a Compose project.
    pub struct ServiceRestart {
        /// The task's id.
        pub task: String,
        /// The name of the service.
        pub service: String,
        /// False if the service was still stopping after 15 s. The restart then continues.
        pub finished: bool,
    }

    /// Why a running task makes no progress.
    pub struct Blockage {
        /// The connector that is blocked, and its last error.
        pub cause: String,
        /// When the task last made progress, in Unix milliseconds by the worker's clock.
        pub since: u64,
        /// Whether the task keeps getting blocked. It may be making progress at this moment.
        pub intermittent: bool,
        /// What the operator can do, for display.
        pub advice: String,
    }

    /// The progress of a change on a worker. The task's state describes the process from before the change.
    pub struct TaskChange {
        /// The step that the change has reached.
        pub phase: ChangePhase,
        /// The cause of a failure, or the current step of the preparation.
        pub reason: Option<String>,
        /// The bytes of the archive that the worker has so far. It may have rebuilt them from a far smaller download.
        pub bytes: Option<u64>,
        /// The size of the archive in bytes.
        pub size: Option<u64>,
        /// The recent download rate.
        pub bytes_per_second: Option<u64>,
        /// When the maintenance window next opens, in Unix milliseconds.
        pub opens: Option<u64>,
    }

    /// The schedule of a task and the history of its runs on its worker.
    pub struct TaskSchedule {
        /// The cron expression.
        pub cron: String,
        /// The time zone in which the expression is evaluated.
        pub time_zone: String,
        /// The last reported time of the next run, in Unix milliseconds. Unset while a run is due or the task is
        /// paused.
        pub next_run: Option<u64>,
        /// Whether a manually triggered run has not finished yet.
        pub requested: bool,
        /// The number of finished runs.
        pub runs: u64,
        /// The number of failed runs.
        pub failures: u64,
        /// The last ten finished runs, oldest first.
        pub last_runs: Vec<TaskRun>,
    }

    /// A finished run of a scheduled task.
    pub struct TaskRun {
        /// The time that the run was scheduled for, in Unix milliseconds.
        pub tick: Option<u64>,
        /// Whether an operator triggered the run.
        pub requested: bool,
        /// When the run started, in Unix milliseconds.
        pub started: u64,
        /// The duration of the run in milliseconds; 0 if unknown.
        pub duration_ms: u64,
        /// The exit code of the run.
        pub exit_code: Option<i32>,
        /// The reason, if the run failed.
        pub failure: Option<String>,
        /// The number of scheduled runs that were skipped because this one was still running.
        pub skipped: u32,
    }
}

/// The result of restarting or stopping a task.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum TaskChanged {
    /// The task after the change.
    Task(Box<Task>),
    /// The task no longer exists.
    Gone(TaskGone),
}

enums! {
    /// The state of a task.
    pub enum TaskState {
        /// The task is waiting to be started or restarted.
        Pending,
        /// The worker is downloading the app's archive.
        Fetching,
        /// The task has started but is not ready yet.
        Starting,
        /// The task is running and ready.
        Running,
        /// The task is suspended.
        Paused,
        /// The task is being stopped.
        Stopping,
        /// The task exited with code 0 and will not be restarted.
        Complete,
        /// The task was stopped.
        Stopped,
        /// The task cannot start, or it failed and will not be restarted. A scheduled task runs again at its next
        /// scheduled time.
        Failed,
        /// The task's worker is not connected.
        Unknown,
        /// The task's worker has been disconnected for over a minute.
        Lost,
        /// The task is waiting for its next scheduled run.
        Scheduled,
    }

    /// The state of a container of a Compose project.
    pub enum ContainerState {
        /// It has not started yet.
        Created,
        /// It is running.
        Running,
        /// It is suspended.
        Paused,
        /// It has exited, and Docker will start it again.
        Restarting,
        /// It has exited.
        Exited,
        /// Someone has stopped it through Docker.
        Stopped,
        /// The service has no container.
        Missing,
    }

    /// Why a task that has not ended has no process.
    pub enum WaitReason {
        /// A newer version has run on its data.
        NewerData,
        /// A secret has no value for its worker.
        Secret,
        /// Its archive is being downloaded.
        Archive,
        /// Its worker is checking that a new scheduled task can run.
        Preparation,
        /// One of its files is corrupt, and is being sent again.
        Resend,
        /// Its instance is paused.
        Paused,
        /// No run of its schedule is due.
        Schedule,
        /// It has no recent lease.
        Lease,
        /// The delay before a restart has not passed.
        Backoff,
        /// Its worker is being drained, or is shutting down.
        WorkerStopping,
        /// Its worker has just started, and its container engine or another runtime has not.
        Runtime,
        /// Its worker cannot provide the addresses of the services that it uses.
        Services,
        /// Another task still uses its data directory.
        DataInUse,
        /// The cluster has yet to confirm that no other worker has had the due run.
        Claim,
    }

    /// Whether a task works.
    pub enum Verdict {
        /// Nothing has failed, but the task is not ready, or has not been ready for `min_ready` (by default 10 s) yet.
        Pending,
        /// The task is ready, and has been for `min_ready`.
        Healthy,
        /// The task is a job, and has exited with code 0.
        Completed,
        /// The task has failed, and works again.
        Recovered,
        /// The task has failed, and its worker is trying again.
        Retrying,
        /// The task does not start again, or has failed three times in a row.
        Failed,
        /// The task's worker is out of contact.
        Lost,
    }

    /// A task's stage in a rollout.
    pub enum RolloutStage {
        /// The change has not been sent to the worker.
        Waiting,
        /// The worker is downloading the change, and checks that it can start.
        Preparing,
        /// The change waits for the window or for its wave.
        Staged,
        /// The old process is stopping.
        Switching,
        /// The new process has no verdict yet.
        Verifying,
        /// The change works.
        Passed,
        /// The change has failed.
        Failed,
        /// The worker is disconnected, the task was failing before, or the change does not concern it.
        Skipped,
    }

    /// A step between the request for a change and a process that runs it.
    pub enum ChangePhase {
        /// The worker is downloading the app's archive.
        Downloading,
        /// The worker is verifying the archive, pulling the image or rendering the templates.
        Preparing,
        /// The change cannot start on this worker, which keeps the old version and retries.
        PrepareFailed,
        /// The change is prepared, and the maintenance window is closed.
        Staged,
        /// The change is prepared, and waits for its rollout wave.
        Due,
        /// The change takes effect when the job's current run has finished.
        AfterRun,
        /// The previous process is stopping.
        Switching,
        /// The new version failed, and the worker returned to the last one that worked.
        RolledBack,
    }

    /// The result of a task's health check.
    pub enum TaskHealth {
        /// The current run has not passed a check yet, or is not ready.
        Starting,
        /// The task passes its health check.
        Healthy,
        /// The task failed its health check, and no later run has passed yet.
        Unhealthy,
        /// The task is not being checked, or its worker is not connected.
        Unknown,
    }
}

impl TaskState {
    /// Whether the task stays in this state until an operator or a schedule changes it.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Stopped | Self::Failed)
    }
}
