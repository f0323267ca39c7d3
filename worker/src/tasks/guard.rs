//! The guard: a separate process that is the parent of one run of a task (docs/internals/decisions/0013-guards.md).
//!
//! ```text
//! worker ── run.json, desired state (socket) ──▶ guard ─┬─▶ launcher, execs the task ── output ─▶ guard ─▶ log/
//!        ◀─ guard.json, status (socket) ────────        └─▶ cleaner: kills leftover processes when the guard exits
//! ```
//!
//! This file defines the files and messages that worker and guard exchange. After an upgrade the two run different
//! releases, so a new field needs a default, and no serialized name may change. [`handle`] is the worker's side, and
//! [`process`] is the guard itself.

mod cgroup;
pub(super) mod check;
mod cleaner;
mod exec;
pub(super) mod handle;
pub(super) mod hangup;
mod launch;
mod output;
mod process;
mod renderer;
pub(super) mod shell;
mod systemd;
mod tar_job;

pub(crate) use cgroup::Cgroup;
pub(super) use cleaner::is_cleaner;
pub(crate) use exec::{ExecGuard, ExecPlan};
pub(super) use launch::{DATA_FROM_VAR, LaunchSpec, RenderedEnv};
pub(super) use renderer::RenderJob;
pub(crate) use systemd::TasksUnit;
pub(super) use tar_job::TarJob;

use super::compose::{Project, ProjectReport, take_down_project};
use super::docker::Container;
use super::engine::{remove_container, remove_project};
use super::journal::JournalFields;
use super::process::Process;
use crate::services::RunEndpoints;
use crate::users::UnixIdentity;
use longshore_wire::Digest;
use longshore_wire::data::is_default;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{Limits, StopSignal};
use rustix::net::SendFlags;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

/// The hidden subcommand that runs a guard, the process that supervises one run of a task.
const GUARD_SUBCOMMAND: &str = "guard";
/// The hidden subcommand that runs a health check command.
const CHECK_SUBCOMMAND: &str = "guard-check";
/// The hidden subcommand that supervises a command of `longshore exec`.
const EXEC_SUBCOMMAND: &str = "guard-exec";
/// The hidden subcommand that applies a task's limits and user, and then executes the task.
const LAUNCH_SUBCOMMAND: &str = "guard-launch";
/// The hidden subcommand that launches the shell of `longshore shell`.
const NODE_SHELL_SUBCOMMAND: &str = "guard-shell";
/// The hidden subcommand that launches a command of `longshore task exec`.
const TASK_SHELL_SUBCOMMAND: &str = "guard-task-shell";
/// The hidden subcommand that sends SIGHUP to either when its caller is gone.
const HANGUP_SUBCOMMAND: &str = "guard-hangup";
/// The hidden subcommand that renders a task's templates.
const RENDER_SUBCOMMAND: &str = "guard-render";
/// The hidden subcommand that packs or unpacks a data directory.
const TAR_SUBCOMMAND: &str = "guard-tar";
pub(super) const REMOVE_CONTAINER_SUBCOMMAND: &str = "guard-remove-container";
/// The hidden subcommand that the cleaner of a project of release 0.6.0 runs.
const REMOVE_PROJECT_SUBCOMMAND: &str = "guard-remove-project";
/// The hidden subcommand that takes down the project of the task in a directory.
const TAKE_DOWN_SUBCOMMAND: &str = "guard-take-down";
/// The file in the task's directory that holds the [`RunPlan`] of the latest run.
const PLAN_FILE: &str = "run.json";
/// The file in the task's directory that holds the [`GuardStatus`] of the latest run.
const STATUS_FILE: &str = "guard.json";
/// The environment variable that marks every process of a run with [`RunPlan::id`].
pub(super) const RUN_ID_VAR: &str = "LONGSHORE_RUN_ID";

/// Everything that a guard needs to start and supervise one run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RunPlan {
    /// Identifies the run uniquely on this machine.
    pub(super) id: String,
    /// The number of the run in the task's log, starting at 1.
    pub(super) run: u32,
    /// The app, flow and version, for the first line of the run's log.
    pub(super) title: String,
    /// The executable, arguments, environment and user of the task's process.
    pub(super) launch: LaunchSpec,
    /// If set, the launcher runs this container instead of an executable.
    pub(super) container: Option<Container>,
    /// If set, the launcher runs this Compose project instead of an executable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) project: Option<Project>,
    /// The task's resource limits, such as memory and CPU.
    pub(super) limits: Limits,
    /// The soft limit on open files from before the worker raised its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) soft_open_files: Option<u64>,
    pub(super) cgroup: Cgroup,
    /// Which signals pause and resume the task.
    pub(super) pause: PauseMode,
    /// For a container: the idempotent command that removes it, as binary, subcommand, engine socket and name.
    pub(super) cleanup: Vec<OsString>,
    /// Sent instead of SIGTERM. It is fixed for the run, so a guard of an earlier release never has to understand it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) stop_signal: StopSignal,
    /// The fingerprint of the rendered templates. `None` if the task has none, or once the run has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rendered: Option<Digest>,
    /// The ports of the services that the run serves and uses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) endpoints: RunEndpoints,
    /// If set, the task's output is copied to the journal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) journal: Option<JournalFields>,
    /// The initial desired state. It lets the guard enforce the lease even if the worker never sends an update.
    #[serde(rename = "wish")]
    pub(super) desired: DesiredState,
}

impl RunPlan {
    /// Whether the launcher keeps running, and has a container engine run the task.
    pub(super) const fn uses_engine(&self) -> bool {
        self.container.is_some() || self.project.is_some()
    }

    /// Returns the Unix user of the task's processes, unless that is the worker's.
    pub(super) fn user(&self) -> Option<&UnixIdentity> {
        self.container.as_ref().map(Container::user).or(self.launch.user.as_ref())
    }

    /// Returns the uid of the task's processes.
    pub(super) fn uid(&self) -> u32 {
        self.user().map_or_else(|| rustix::process::geteuid().as_raw(), |user| user.uid)
    }
}

/// A message from the worker to a guard.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum WorkerMessage {
    /// A line for the task's log. It is sent only for tasks that use services, whose guards are new enough for it.
    Log {
        log: String,
    },
    Desired(DesiredState),
}

/// How a task is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum PauseMode {
    /// Send SIGSTOP and SIGCONT to all processes of the task.
    Stop,
    /// Send SIGUSR1 and SIGUSR2 to the main process, once it is ready.
    Signals,
}

/// The complete state that the worker requests of a guard. Each message replaces the previous one. Times are
/// milliseconds of [`super::clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct DesiredState {
    /// When the worker requested the latest lease that it was granted. A guard retains the latest value it has seen.
    pub(super) lease: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) lease_length: LeaseLength,
    /// The deadlines of a stop command, if the task must stop.
    pub(super) stop: Option<Deadlines>,
    pub(super) paused: bool,
    /// Whether the task has become ready, after which it can handle pause signals.
    pub(super) ready: bool,
    /// Whether the stop ends only the run of a project, and not its containers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) keeps_containers: bool,
    /// While a project adopts another: whether the task is healthy, once that is known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_healthy: Option<bool>,
}

/// A lease that permits an exclusive task to run, granted by the control node that owns this worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lease {
    /// When the worker requested the lease, in boot-clock milliseconds. The lease counts from this time.
    pub(super) requested_at: u64,
    pub(super) length: LeaseLength,
}

impl Lease {
    /// Returns when the task gets SIGTERM and SIGKILL unless the lease is renewed.
    pub(super) const fn deadlines(self) -> Deadlines {
        Deadlines { term: self.requested_at + self.length.term_ms(), kill: self.requested_at + self.length.kill_ms() }
    }
}

/// The boot-clock times, in milliseconds, at which a task gets SIGTERM and SIGKILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deadlines {
    /// When the task gets SIGTERM, in boot-clock milliseconds.
    pub(super) term: u64,
    /// When the task gets SIGKILL, in boot-clock milliseconds.
    pub(super) kill: u64,
}

impl Deadlines {
    /// Returns the earlier SIGTERM time and the earlier SIGKILL time of the two.
    pub(super) fn earliest(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self { term: self.term.min(other.term), kill: self.kill.min(other.kill) })
    }
}

impl DesiredState {
    fn granted_lease(&self) -> Option<Lease> {
        self.lease.map(|requested_at| Lease { requested_at, length: self.lease_length })
    }

    /// Returns the state with the given lease, unless the current lease was requested later.
    pub(super) fn with_lease(self, lease: Option<Lease>) -> Self {
        match lease {
            Some(Lease { requested_at, length }) if self.lease < Some(requested_at) => {
                Self { lease: Some(requested_at), lease_length: length, ..self }
            }
            _ => self,
        }
    }

    /// Returns the earlier of the lease's deadlines and those of a stop command, so no stop timeout outlasts the lease.
    pub(super) fn deadlines(&self) -> Option<Deadlines> {
        self.granted_lease().map(|lease| lease.deadlines().earliest(self.stop)).or(self.stop)
    }
}

/// The guard's status, which it sends to the worker. It is written to disk before the task's process starts, and again
/// after the process has exited.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct GuardStatus {
    /// The guard's own process.
    guard: Process,
    /// The task's main process, once it has been spawned.
    task: Option<Process>,
    /// The task's process has not started yet or has already exited, so the task must not become ready.
    is_preparing: bool,
    /// When the worker requested the latest lease that the guard knows of, in boot-clock milliseconds.
    lease: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    lease_length: LeaseLength,
    /// Set if the guard is stopping the task on its own initiative.
    cause: Option<StopCause>,
    /// Names the limits that are not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    limits_warning: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    condition: Condition,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    project: Option<ProjectReport>,
    /// The outcome of the run, once it has finished.
    end: Option<RunOutcome>,
}

impl GuardStatus {
    fn granted_lease(&self) -> Option<Lease> {
        self.lease.map(|requested_at| Lease { requested_at, length: self.lease_length })
    }
}

/// The part of a guard's status that the supervisor needs while the run is active.
#[derive(Debug, Clone, Default)]
pub(super) struct GuardUpdate {
    /// Whether the task's process has started and has not exited.
    pub(super) is_running: bool,
    /// Why the guard is stopping the task, if it does so without a command from the worker.
    pub(super) cause: Option<StopCause>,
    pub(super) limits_warning: Option<String>,
    pub(super) condition: Condition,
    pub(super) project: Option<ProjectReport>,
}

/// What release 0.6.0 knows about a project, in place of a [`ProjectReport`]. The texts name a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Condition {
    #[default]
    Normal,
    /// Services have crashed since the project became ready, and the launcher has restarted them.
    Restarted(ServiceCrashes),
    /// The run has failed, and the guard is stopping the other services.
    Failed(String),
}

impl Condition {
    /// Sums up a report for a worker that has been downgraded.
    fn of(report: &ProjectReport) -> Self {
        let standings = || report.services.values().chain([&report.up]);
        let worst = standings().filter_map(|it| Some((it.state, &it.fault.as_ref()?.1))).max();
        let count = standings().map(|standing| standing.failures).sum();
        worst.map_or(Self::Normal, |(_, message)| Self::Restarted(ServiceCrashes { count, message: message.clone() }))
    }
}

/// The crashes of a project's services in one run. It is cumulative, because the worker may miss a report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceCrashes {
    pub(super) count: u32,
    /// Describes the latest one.
    pub(super) message: String,
}

/// Why a guard stops its task without a command from the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StopCause {
    /// The task's lease has expired.
    Lease,
    /// The guard received SIGTERM, for example because the machine is shutting down.
    Shutdown,
}

/// The outcome of a run, known once none of its processes is left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RunOutcome {
    /// The task's process never started.
    NotStarted {
        #[serde(rename = "why")]
        reason: String,
        /// Whether another attempt would fail in the same way.
        permanent: bool,
    },
    /// The task's process ran and has exited.
    #[serde(rename = "ran")]
    Exited {
        /// The exit code, which is unknown if the guard did not survive the process.
        code: Option<i32>,
        /// Why the guard stopped the task, if it did so without a command from the worker.
        cause: Option<StopCause>,
        /// Describes the exit for the task's log and status.
        #[serde(rename = "how")]
        description: String,
    },
}

impl RunOutcome {
    fn message(&self) -> &str {
        match self {
            Self::NotStarted { reason, .. } => reason,
            Self::Exited { description, .. } => description,
        }
    }
}

/// Runs a guard or one of its helpers if the arguments name a hidden subcommand, and otherwise returns `None`. A binary
/// that contains a worker must call this first, before it starts any thread.
pub fn run_guard(mut arguments: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let subcommand = arguments.next()?;
    let path = arguments.next()?;
    let result = match subcommand.to_str()? {
        GUARD_SUBCOMMAND => process::run(path.as_ref()),
        CHECK_SUBCOMMAND => check::serve(),
        EXEC_SUBCOMMAND => exec::process::run(),
        NODE_SHELL_SUBCOMMAND => return Some(shell::run_on_node(&path, arguments)),
        TASK_SHELL_SUBCOMMAND => return Some(shell::run_in_task(path.as_ref(), arguments)),
        HANGUP_SUBCOMMAND => hangup::run(path.to_str()?),
        RENDER_SUBCOMMAND => renderer::serve(),
        TAR_SUBCOMMAND => tar_job::serve(),
        LAUNCH_SUBCOMMAND => launch::run(path.as_ref()),
        REMOVE_CONTAINER_SUBCOMMAND => remove_container(path.to_str()?, arguments.next()?.to_str()?),
        REMOVE_PROJECT_SUBCOMMAND => remove_project(path.to_str()?, arguments.next()?.to_str()?),
        TAKE_DOWN_SUBCOMMAND => take_down_project(path.as_ref()),
        _ => return None,
    };
    Some(result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// Builds a command that runs the current binary, even if its file has since been replaced or removed.
fn self_command(subcommand: &str, argument: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("/proc/self/exe");
    if cfg!(test) {
        command.args(["--quiet", "--test-threads=1", "--exact", "testing::the_tests_can_be_a_guard"]);
    }
    command.arg0("longshore").arg(subcommand).arg(argument).current_dir("/").env_clear();
    command
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

/// Sends a line of JSON without blocking, so that a stopped peer cannot stall the sender. Errors are ignored, because
/// the reading side detects a closed connection.
fn send_json(socket: impl AsFd, message: &impl Serialize) {
    try_send_json(socket, message);
}

/// Like [`send_json`], but returns whether the whole line was sent.
fn try_send_json(socket: impl AsFd, message: &impl Serialize) -> bool {
    let line = serde_json::to_string(message).expect("guard messages always serialize to JSON") + "\n";
    rustix::net::send(socket, line.as_bytes(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL) == Ok(line.len())
}
