//! Nodes' states, tasks' specifications and tasks' states.

use crate::app::{is_installed, is_template};
use crate::codec::if_known;
use crate::data::{DataSpec, is_default};
use crate::health::HealthStatus;
use crate::schedule::ScheduleStatus;
use crate::settings::TaskSettings;
use crate::{Digest, Note, TaskId, level};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// State of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Known, never seen.
    Launching,
    /// A session is being set up.
    Connecting,
    /// Takes tasks.
    Ready,
    /// Keeps its tasks, takes no new ones.
    Standby,
    /// Takes no new tasks, and ends those that run.
    Stopping,
    /// Takes no new tasks, and has none.
    Stopped,
    /// Has no live session.
    NotConnected,
}

impl NodeState {
    /// All states.
    pub const ALL: [Self; 7] = [
        Self::Launching,
        Self::Connecting,
        Self::Ready,
        Self::Standby,
        Self::Stopping,
        Self::Stopped,
        Self::NotConnected,
    ];

    /// A worker in a state of a later release keeps its tasks and gets no new ones.
    pub(crate) fn or_standby<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(if_known(deserializer)?.unwrap_or(Self::Standby))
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

/// What an operator wants a worker to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WantedState {
    /// Take tasks.
    #[default]
    Ready,
    /// Keep its tasks, take no new ones.
    Standby,
    /// End its tasks, take no new ones.
    Drained,
}

impl WantedState {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Ready, Self::Standby, Self::Drained];

    /// The name that scripts see.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Standby => "standby",
            Self::Drained => "drained",
        }
    }
}

impl fmt::Display for WantedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// State of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// Assigned; the worker has not heard of it, or waits before a restart.
    Pending,
    /// The worker is getting the archive.
    Fetching,
    /// The process is being started, or is not ready yet.
    Starting,
    /// The process runs and is ready.
    Running,
    /// The process is held.
    Paused,
    /// The process has been asked to end.
    Stopping,
    /// The program has done its work: it ended with code 0, and its restart policy does not start it again.
    Complete,
    /// The process was stopped and shall not run again.
    Stopped,
    /// The process cannot be run, or ended badly and shall not run again.
    Failed,
    /// The worker is not connected, or reports a state of a later release.
    Unknown,
    /// The worker has not been connected for long. Never reported.
    Lost,
    /// It has a schedule, and no run is due.
    Scheduled,
}

impl TaskState {
    /// Whether nothing more will happen to the task by itself.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Complete | Self::Stopped | Self::Failed)
    }

    /// A task in a state of a later release stays in the report: leaving it out would say that it has ended.
    fn or_unknown<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(if_known(deserializer)?.unwrap_or(Self::Unknown))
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

/// When an ended task is started again, with growing pauses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// However it ended.
    Always,
    /// When it ended with a code other than 0 or by a signal.
    #[default]
    OnFailure,
    /// Never.
    Never,
}

/// The signal that asks a task to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[expect(missing_docs, reason = "see signal(7)")]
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
    /// All of them.
    pub const ALL: [Self; 7] = [Self::Term, Self::Int, Self::Quit, Self::Hup, Self::Usr1, Self::Usr2, Self::Winch];

    /// Its name without `SIG`.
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

/// What one task may use. `None` = no limit.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Memory in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// Time on processors, in thousandths of one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<u32>,
    /// Open files of one process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_files: Option<u64>,
}

/// When a started task is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ready {
    /// When it has run for this long, in milliseconds.
    After(u64),
    /// When it says so over its app socket.
    Socket,
}

impl Default for Ready {
    /// Long enough to notice a program that ends at once.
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
    /// Increases when `paused` or `partitions` change within one revision. The worker ignores a start command with a
    /// lower `(revision, update)`.
    pub update: u64,
    /// The instance that the task belongs to.
    pub instance: String,
    pub app: String,
    /// The app's version.
    pub version: u32,
    /// The SHA-256 of the archive.
    pub digest: Digest,
    pub flow: String,
    pub runtime: String,
    /// The settings inherited from the flow.
    pub settings: TaskSettings,
    /// All arguments, with the defaults filled in.
    pub args: BTreeMap<String, Value>,
    /// Increases, with `update`, when an operator requests a run outside the schedule; 0 while no request is pending.
    pub run_request: u64,
    /// The version of each secret that the task receives. Only the start command carries the values.
    pub secrets: BTreeMap<String, u64>,
    pub data: DataSpec,
    /// Whether the task is paused. A paused task that has not started yet does not start.
    pub paused: bool,
    /// Whether the task must not run on two workers at once. An exclusive task runs only while it has a lease.
    pub exclusive: bool,
    /// The partitions that the task holds, each with the log index at which it was assigned.
    pub partitions: BTreeMap<u32, u64>,
    /// The topic that the partitions belong to.
    pub topic: Option<String>,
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
            runtime: String::new(),
            settings: TaskSettings::default(),
            args: BTreeMap::new(),
            run_request: 0,
            secrets: BTreeMap::new(),
            data: DataSpec::default(),
            paused: false,
            exclusive: false,
            partitions: BTreeMap::new(),
            topic: None,
        }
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
            data,
            paused: _,
            exclusive: _,
            partitions: _,
            topic,
        } = self;
        let is_outside_archive = |command: &String| is_installed(command) || is_template(command);
        settings.level().max(level::required([
            (!is_default(data), level::DURABLE_WORKERS),
            (topic.is_some(), level::TOPICS),
            (!secrets.is_empty(), level::SERVICES),
            (runtime == "exec" && settings.entry.first().is_some_and(is_outside_archive), level::SERVICES),
        ]))
    }
}

/// What a worker says of one task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    /// The task.
    pub task: TaskId,
    /// Revision of the specification that it runs.
    pub revision: u64,
    /// The [`TaskSpec::update`] that the worker has taken.
    #[serde(default)]
    pub update: u64,
    /// Where it is.
    #[serde(deserialize_with = "TaskState::or_unknown")]
    pub state: TaskState,
    /// Starts after the first one.
    pub restarts: u32,
    /// How the last run ended: 0 to 255, or 128 + the signal's number. `None` while the first run lasts, or unknown.
    pub exit_code: Option<i32>,
    /// Unix milliseconds of the last change of state, by the worker's clock.
    pub since_ms: u64,
    /// Why, where a state needs a reason.
    pub message: Option<Note>,
    /// Set if it has a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthStatus>,
    /// Set if it has a schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<ScheduleStatus>,
    /// The partitions that it holds or may still hold, also in a process that is being replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub partitions: Vec<u32>,
}
