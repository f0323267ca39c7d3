//! Worker states, task specifications and task states.

use crate::Runtime;
use crate::app::{is_installed, is_template};
use crate::codec::deserialize_known_variant;
use crate::data::{DataSpec, is_default};
use crate::delivery::DeliveryStatus;
use crate::deployment::DeploymentStatus;
use crate::health::HealthStatus;
use crate::schedule::ScheduleStatus;
use crate::settings::TaskSettings;
use crate::verdict::Verdict;
use crate::verdict::{Cause, Course, Fault};
use crate::{Digest, StatusMessage, TaskId, level, secret};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// State of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The worker is registered but has never connected.
    Launching,
    /// A session is being established.
    Connecting,
    /// The worker accepts tasks.
    Ready,
    /// The worker continues to run its tasks, but accepts no new ones.
    Standby,
    /// The worker is stopping its tasks, and accepts no new ones.
    Stopping,
    /// The worker has no tasks, and accepts no new ones.
    Stopped,
    /// The worker has no live session.
    NotConnected,
}

impl NodeState {
    pub const ALL: [Self; 7] = [
        Self::Launching,
        Self::Connecting,
        Self::Ready,
        Self::Standby,
        Self::Stopping,
        Self::Stopped,
        Self::NotConnected,
    ];

    pub const fn is_connected(self) -> bool {
        !matches!(self, Self::Launching | Self::Connecting | Self::NotConnected)
    }

    /// Deserializes an unknown state from a later release as `Standby`, so the worker retains its tasks but gets no new
    /// ones.
    pub(crate) fn or_standby<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(deserialize_known_variant(deserializer)?.unwrap_or(Self::Standby))
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Launching => "launching",
            Self::Connecting => "connecting",
            Self::Ready => "ready",
            Self::Standby => "standby",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::NotConnected => "not_connected",
        })
    }
}

/// The state that an operator has requested for a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredNodeState {
    /// Accept tasks.
    #[default]
    Ready,
    /// Continue to run existing tasks, but accept no new ones.
    Standby,
    /// Stop all tasks, and accept no new ones.
    Drained,
}

impl DesiredNodeState {
    pub const ALL: [Self; 3] = [Self::Ready, Self::Standby, Self::Drained];

    /// The stable name that the API and the CLI print.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Standby => "standby",
            Self::Drained => "drained",
        }
    }
}

impl fmt::Display for DesiredNodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// State of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// The task is assigned but the worker has not received it yet, or it is in restart backoff.
    Pending,
    /// The worker is downloading the archive.
    Fetching,
    /// The process is being started, or is not ready yet.
    Starting,
    /// The process is running and ready.
    Running,
    /// The process is suspended.
    Paused,
    /// The process has been signaled to stop.
    Stopping,
    /// The process exited with code 0, and the restart policy does not restart it.
    Complete,
    /// The process was stopped and will not be restarted.
    Stopped,
    /// The process could not be started, or failed and will not be restarted.
    Failed,
    /// The worker is not connected, or reported a state from a later release.
    Unknown,
    /// The worker has been disconnected for a long time. Workers never report this state.
    Lost,
    /// The task has a schedule, and is waiting for its next run.
    Scheduled,
}

impl TaskState {
    /// Whether this is a terminal state, which the task does not leave on its own.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Stopped | Self::Failed)
    }

    /// Deserializes an unknown state from a later release as `Unknown`. Dropping the task from the report would imply
    /// that it has exited.
    fn or_unknown<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(deserialize_known_variant(deserializer)?.unwrap_or(Self::Unknown))
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Pending => "pending",
            Self::Fetching => "fetching",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopping => "stopping",
            Self::Complete => "complete",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
            Self::Lost => "lost",
            Self::Scheduled => "scheduled",
        })
    }
}

/// Whether a task is restarted, with exponential backoff, after it exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// Restart regardless of the exit status.
    Always,
    /// Restart after a non-zero exit code or termination by a signal.
    #[default]
    OnFailure,
    Never,
}

/// The signal that requests a task's graceful shutdown; see signal(7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum StopSignal {
    #[default]
    Term,
    Int,
    Quit,
    Hup,
    Usr1,
    Usr2,
    Winch,
}

impl StopSignal {
    pub const ALL: [Self; 7] = [Self::Term, Self::Int, Self::Quit, Self::Hup, Self::Usr1, Self::Usr2, Self::Winch];

    /// The signal's name without the `SIG` prefix.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Term => "TERM",
            Self::Int => "INT",
            Self::Quit => "QUIT",
            Self::Hup => "HUP",
            Self::Usr1 => "USR1",
            Self::Usr2 => "USR2",
            Self::Winch => "WINCH",
        }
    }
}

/// The resource limits of one task. `None` means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Memory in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// CPU time, in thousandths of a CPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<u32>,
    /// Maximum number of open files per process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_files: Option<u64>,
}

/// The condition under which a started task counts as ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ready {
    /// The task has been running for this many milliseconds.
    After(u64),
    /// The task reports readiness over its app socket.
    Socket,
}

impl Default for Ready {
    /// Ready after one second, which is long enough to detect a process that exits immediately.
    fn default() -> Self {
        Self::After(1000)
    }
}

/// Everything that a worker needs to run one task. Its encoding is declared in [`crate::settings`].
#[derive(Debug, Clone, PartialEq)]
pub struct TaskSpec {
    pub task: TaskId,
    /// The log index of the assignment. A higher revision of the same task replaces the running process.
    pub revision: u64,
    /// Increases when `paused` or `partitions` change within one revision. The worker ignores a deployment with a
    /// lower `(revision, update)`.
    pub update: u64,
    /// The instance that the task belongs to.
    pub instance: String,
    pub app: String,
    /// The app's version.
    pub version: u32,
    /// The SHA-256 of the archive.
    pub digest: Digest,
    /// The name of the app's flow that the task runs.
    pub flow: String,
    /// The runtime that runs the task, such as `exec` or `docker`.
    pub runtime: Runtime,
    /// The settings inherited from the flow.
    pub settings: TaskSettings,
    /// All arguments, with the defaults filled in.
    pub args: BTreeMap<String, Value>,
    /// Increases, with `update`, when an operator requests a run outside the schedule; 0 while no request is pending.
    pub run_request: u64,
    /// The version of each secret that the task receives. Only the deployment carries the values.
    pub secrets: BTreeMap<String, u64>,
    /// The retention policy and other settings of the task's data directory.
    pub data: DataSpec,
    /// Whether the task is paused. A paused task that has not started yet does not start.
    pub paused: bool,
    /// Whether the task must not run on two workers at once. An exclusive task runs only while it has a lease.
    pub exclusive: bool,
    /// The partitions that the task holds, each with the log index at which it was assigned.
    pub partitions: BTreeMap<u32, u64>,
    /// The topic that the partitions belong to.
    pub topic: Option<String>,
    /// Whether the instance's tasks kept running before this specification. See [`crate::verdict::Lifetime`].
    pub long_running: bool,
    /// Whether they did so until one of them has finished, which was a long job, or a server that died.
    pub was_long_running: bool,
    /// Counts the instance's rolling restarts. Another number replaces the process, and the containers of a project.
    pub restarts: u32,
    /// With `site_dir`: identifies this worker's site directory and its files, which the watch digest omits.
    pub site_digest: Option<String>,
    /// The labels that the templates see, if they read any. Without them, the worker uses its own current ones.
    pub labels: Option<crate::Labels>,
}

impl TaskSpec {
    /// A spec with revision 0 and every other field empty or at its default, as a base for struct update syntax.
    pub fn empty(task: TaskId, digest: Digest) -> Self {
        Self {
            task,
            revision: 0,
            update: 0,
            instance: String::new(),
            app: String::new(),
            version: 0,
            digest,
            flow: String::new(),
            runtime: Runtime::from(""),
            settings: TaskSettings::default(),
            args: BTreeMap::new(),
            run_request: 0,
            secrets: BTreeMap::new(),
            data: DataSpec::default(),
            paused: false,
            exclusive: false,
            partitions: BTreeMap::new(),
            topic: None,
            long_running: false,
            was_long_running: false,
            restarts: 0,
            site_digest: None,
            labels: None,
        }
    }

    /// Whether a process that was started for `other` also serves this specification, apart from its secret values
    /// and labels.
    #[deny(unused_variables)]
    pub fn is_same_workload(&self, other: &Self) -> bool {
        let Self {
            task: _,
            revision: _,
            update: _,
            instance,
            app,
            version,
            digest,
            flow,
            runtime,
            settings,
            args,
            run_request: _,
            secrets,
            data: _,
            paused: _,
            exclusive,
            partitions: _,
            topic,
            long_running: _,
            was_long_running: _,
            restarts,
            site_digest,
            labels: _,
        } = self;
        // The settings include the digest of the watched files, which is then compared instead of the archive.
        let has_same_files = (settings.watch_digest.is_some() && *site_digest == other.site_digest)
            || (*version, *digest) == (other.version, other.digest);
        has_same_files
            && (instance, app, flow, runtime) == (&other.instance, &other.app, &other.flow, &other.runtime)
            && (settings, args, exclusive, topic) == (&other.settings, &other.args, &other.exclusive, &other.topic)
            && *restarts == other.restarts
            && secrets.keys().eq(other.secrets.keys())
    }

    /// The lowest feature level that supports every field of this spec.
    #[deny(unused_variables)]
    pub fn level(&self) -> u32 {
        let Self {
            task: _,
            revision: _,
            update: _,
            instance: _,
            app: _,
            version: _,
            digest: _,
            flow: _,
            runtime,
            settings,
            args: _,
            // A run request has no effect without a schedule, which has its own level.
            run_request: _,
            secrets,
            // Older workers ignore the group, which the task's data note then says.
            data: DataSpec { policy, app_removed, group: _, previous_group: _, chosen_revision: _ },
            paused: _,
            exclusive: _,
            partitions: _,
            topic,
            long_running: _,
            was_long_running: _,
            // A restart is refused while an older worker has a task, and a new task needs none.
            restarts: _,
            // It comes only with `site_dir`.
            site_digest: _,
            // Older workers are sent none.
            labels: _,
        } = self;
        let is_outside_archive = |command: &String| is_installed(command) || is_template(command);
        settings.level().max(level::required([
            (!is_default(policy) || *app_removed > 0, level::DURABLE_WORKERS),
            (topic.is_some(), level::TOPICS),
            (!secrets.is_empty(), level::TASK_CONFIG),
            (secrets.keys().any(|name| secret::is_of_other_app(name)), level::SAFE_CHANGES),
            (*runtime == Runtime::Exec && settings.entry.first().is_some_and(is_outside_archive), level::TASK_CONFIG),
        ]))
    }
}

/// Asks a worker to restart one service of a task's Compose project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartService {
    pub task: TaskId,
    pub service: String,
}

/// The status of one task, as reported by its worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub task: TaskId,
    /// The revision of the spec that the task is running.
    pub revision: u64,
    /// The latest [`TaskSpec::update`] that the worker has applied.
    #[serde(default)]
    pub update: u64,
    #[serde(deserialize_with = "TaskState::or_unknown")]
    pub state: TaskState,
    /// The number of starts after the first.
    pub restarts: u32,
    /// The exit code of the last run: 0 to 255, or 128 + the signal number. `None` during the first run, or if unknown.
    pub exit_code: Option<i32>,
    /// The time of the last state change, in Unix milliseconds by the worker's clock.
    pub since_ms: u64,
    /// The reason for the state, if it needs one.
    pub message: Option<StatusMessage>,
    /// Set if the task has a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthStatus>,
    /// Set if the task has a schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ScheduleStatus>,
    /// The partitions that the task holds or may still hold, including in a process that is being replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitions: Vec<u32>,
    /// Set if the task's latest command was a [`Deployment`](crate::deployment::Deployment).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployment: Option<Box<DeploymentStatus>>,
    /// Set if the task is blocked, has a backlog, or has lost events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delivery: Option<Box<DeliveryStatus>>,
}

impl TaskStatus {
    /// Whether the worker stores secrets for the task that its latest deployment has omitted.
    pub fn has_unlisted_secrets(&self) -> bool {
        self.deployment.as_ref().is_some_and(|reported| !reported.unlisted_secrets.is_empty())
    }

    /// Why the task is unhealthy: it fails its health check, or has an [unhealthy service](Self::unhealthy_service).
    pub fn health_reason(&self) -> Option<&StatusMessage> {
        self.health.as_ref().and_then(|health| health.reason.as_ref()).or_else(|| self.unhealthy_service())
    }

    /// Describes a service of a Compose project that fails its own health check, or keeps crashing.
    pub fn unhealthy_service(&self) -> Option<&StatusMessage> {
        let fault = self.service_fault()?;
        if fault.cause == Cause::Unhealthy || fault.course == Course::Persistent {
            fault.message.as_ref()
        } else {
            None
        }
    }

    /// The fault of a Compose project whose service has failed, and has not recovered.
    pub fn service_fault(&self) -> Option<&Fault> {
        let reported = self.deployment.as_ref().filter(|reported| !reported.down_services.is_empty())?;
        reported.verdict.as_ref()?.fault().filter(|fault| fault.course != Course::Recovered)
    }

    /// The revision at which the restart count begins. A deployment that restarts nothing leaves it unchanged.
    pub fn started_revision(&self) -> u64 {
        self.deployment.as_ref().map_or(self.revision, |reported| reported.started_revision)
    }

    /// Whether the task has finished its work. One that has exited with code 0 but must keep running has not.
    pub fn has_completed(&self) -> bool {
        self.state == TaskState::Complete && !self.has_failing_verdict()
    }

    pub fn has_failing_verdict(&self) -> bool {
        self.deployment.as_ref().and_then(|reported| reported.verdict.as_ref()).is_some_and(Verdict::is_failing)
    }
}
