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

pub(super) mod check;
mod cleaner;
mod exec;
pub(super) mod handle;
pub(super) mod hangup;
mod launch;
mod output;
mod process;
mod renderer;
mod request_launcher;
pub(super) mod shell;
mod tar_job;

pub(super) use cleaner::is_cleaner;
pub(crate) use exec::{ExecGuard, ExecPlan};
pub(super) use renderer::RenderJob;
pub(crate) use request_launcher::{Pipes, RequestLauncher};
pub(super) use tar_job::TarJob;

use crate::tasks::process::Process;
use crate::tasks::process::lifecycle::{DesiredState, Lease, RunOutcome, StopCause};
use crate::tasks::runtimes::compose::{ProjectReport, take_down_project};
use crate::tasks::runtimes::engine::{remove_container, remove_project};
use crate::tasks::runtimes::plan::REMOVE_CONTAINER_SUBCOMMAND;
use longshore_wire::data::is_default;
use longshore_wire::lease::LeaseLength;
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
/// The hidden subcommand that starts request processes.
const REQUEST_SUBCOMMAND: &str = "guard-request";
/// The hidden subcommand that packs or unpacks a data directory.
const TAR_SUBCOMMAND: &str = "guard-tar";
/// The hidden subcommand that the cleaner of a project of release 0.6.0 runs.
const REMOVE_PROJECT_SUBCOMMAND: &str = "guard-remove-project";
/// The hidden subcommand that takes down the project of the task in a directory.
const TAKE_DOWN_SUBCOMMAND: &str = "guard-take-down";
/// The file in the task's directory that holds the [`RunPlan`] of the latest run.
const PLAN_FILE: &str = "run.json";
/// The file in the task's directory that holds the [`GuardStatus`] of the latest run.
const STATUS_FILE: &str = "guard.json";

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
        REQUEST_SUBCOMMAND => request_launcher::serve(),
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
