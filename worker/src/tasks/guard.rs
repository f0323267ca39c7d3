//! The guard: the parent of one run of a task, in a process of its own (docs/decisions/0013-guards.md).
//!
//! ```text
//! worker ── run.json (Plan), socket (Wish) ──▶ guard ─┬─▶ launcher, becomes the task ── output ─▶ guard ─▶ log/
//!        ◀─ guard.json, socket (Status) ─────         └─▶ cleaner: kills what is left when the guard is gone
//! ```
//!
//! This file has what worker and guard say to each other. After an upgrade they are of different releases: add fields with
//! defaults, and change none. `link` runs in the worker; `process` is the guard itself.

mod cgroup;
pub(super) mod check;
mod cleaner;
mod exec;
mod launch;
pub(super) mod link;
mod output;
mod process;
mod renderer;
mod systemd;

pub(super) use cgroup::Cgroup;
pub(crate) use exec::{ExecGuard, ExecPlan};
pub(super) use launch::{Launch, Variables};
pub(super) use renderer::RenderJob;
pub(crate) use systemd::TasksUnit;

use super::docker::{Container, remove_container};
use super::process::Process;
use longshore_wire::Digest;
use longshore_wire::data::is_default;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{Limits, StopSignal};
use rustix::net::SendFlags;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

/// The hidden subcommands.
const GUARD: &str = "guard";
const CHECK: &str = "guard-check";
const EXEC: &str = "guard-exec";
const LAUNCH: &str = "guard-launch";
const RENDER: &str = "guard-render";
pub(super) const REMOVE_CONTAINER: &str = "guard-remove-container";
/// Files in the task's directory.
const PLAN: &str = "run.json";
const STATUS: &str = "guard.json";
/// The variable that marks all processes of one run with [`Plan::id`].
pub(super) const MARK: &str = "LONGSHORE_RUN_ID";

/// What a guard runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Plan {
    /// Names this run among all on the machine.
    pub(super) id: String,
    /// Number of the run in the task's log, from 1.
    pub(super) run: u32,
    /// What runs, for the log.
    pub(super) title: String,
    pub(super) launch: Launch,
    /// What the launcher runs in place of a program.
    pub(super) container: Option<Container>,
    pub(super) limits: Limits,
    /// The soft limit of open files from before the worker raised its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) soft_open_files: Option<u64>,
    pub(super) cgroup: Cgroup,
    pub(super) pause: Pause,
    /// For a container: the four words of the command that removes it. It may run more than once.
    pub(super) cleanup: Vec<OsString>,
    /// Sent in place of SIGTERM. It belongs to the run, so a guard of an earlier release never needs to know it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) stop_signal: StopSignal,
    /// The fingerprint of what its templates gave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rendered: Option<Digest>,
    /// The first wish, so that the lease holds even if the worker never says another word.
    pub(super) wish: Wish,
}

/// How a task is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Pause {
    /// SIGSTOP and SIGCONT to all its processes.
    Stop,
    /// SIGUSR1 and SIGUSR2 to its program, once that is ready.
    Signals,
}

/// All that the worker wants of a guard. Each wish replaces the one before. Times are those of [`super::clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Wish {
    /// When the worker has asked for the last lease that it got. A guard keeps the latest one that it has heard of.
    pub(super) lease: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) lease_length: LeaseLength,
    pub(super) stop: Option<Deadlines>,
    pub(super) paused: bool,
    pub(super) ready: bool,
}

/// A lease that the owner has granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lease {
    /// When the worker has asked for it.
    pub(super) asked: u64,
    pub(super) length: LeaseLength,
}

impl Lease {
    pub(super) const fn deadlines(self) -> Deadlines {
        Deadlines { term: self.asked + self.length.term_ms(), kill: self.asked + self.length.kill_ms() }
    }
}

/// When a task gets SIGTERM and SIGKILL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deadlines {
    pub(super) term: u64,
    pub(super) kill: u64,
}

impl Deadlines {
    /// The earlier of each.
    pub(super) fn or_earlier(self, other: Option<Self>) -> Self {
        other.map_or(self, |other| Self { term: self.term.min(other.term), kill: self.kill.min(other.kill) })
    }
}

impl Wish {
    fn granted(&self) -> Option<Lease> {
        self.lease.map(|asked| Lease { asked, length: self.lease_length })
    }

    /// With this lease, unless its own was asked for later.
    pub(super) fn renewed(self, lease: Option<Lease>) -> Self {
        match lease {
            Some(Lease { asked, length }) if self.lease < Some(asked) => {
                Self { lease: Some(asked), lease_length: length, ..self }
            }
            _ => self,
        }
    }

    /// By the lease and by an order to stop, whichever is earlier: no stop timeout outlasts the lease.
    pub(super) fn deadlines(&self) -> Option<Deadlines> {
        self.granted().map(|lease| lease.deadlines().or_earlier(self.stop)).or(self.stop)
    }
}

/// What a guard knows. It is on disk before the task's program begins, and again after its end.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Status {
    guard: Process,
    task: Option<Process>,
    /// The program does not run, so the task must not become ready: it has not started yet, or it has already ended.
    is_preparing: bool,
    lease: Option<u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    lease_length: LeaseLength,
    /// Why the guard ends the task by itself.
    cause: Option<Cause>,
    end: Option<End>,
}

impl Status {
    fn granted(&self) -> Option<Lease> {
        self.lease.map(|asked| Lease { asked, length: self.lease_length })
    }
}

/// What a guard says while its run lasts.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct News {
    pub(super) is_running: bool,
    pub(super) cause: Option<Cause>,
}

/// Why a guard ends its task without an order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cause {
    /// Its lease has run out.
    Lease,
    /// The guard got SIGTERM, as when the machine shuts down.
    Shutdown,
}

/// How a run has ended. None of its processes is left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum End {
    /// The program has not begun. `permanent`: another attempt would fail in the same way.
    NotStarted { why: String, permanent: bool },
    /// The program has run. Without its guard the exit code is unknown.
    Ran { code: Option<i32>, cause: Option<Cause>, how: String },
}

impl End {
    fn text(&self) -> &str {
        let (Self::NotStarted { why: text, .. } | Self::Ran { how: text, .. }) = self;
        text
    }
}

/// Runs a guard, if the program's arguments ask for one. A program with a worker calls this first, before it has any threads.
pub fn run_guard(mut arguments: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let (part, path) = (arguments.next()?, arguments.next()?);
    let result = match part.to_str()? {
        GUARD => process::run(path.as_ref()),
        CHECK => check::serve(),
        EXEC => exec::process::run(),
        RENDER => renderer::serve(),
        LAUNCH => launch::run(path.as_ref()),
        REMOVE_CONTAINER => remove_container(path.to_str()?, arguments.next()?.to_str()?),
        _ => return None,
    };
    Some(result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// This very program, also when its file was replaced or removed meanwhile.
fn own_program(part: &str, folder: &Path) -> Command {
    let mut command = Command::new("/proc/self/exe");
    if cfg!(test) {
        command.args(["--quiet", "--test-threads=1", "--exact", "testing::the_tests_can_be_a_guard"]);
    }
    command.arg0("longshore").arg(part).arg(folder).current_dir("/").env_clear();
    command
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

/// Sends a line without waiting: a halted peer must not hold up the sender. The end of a connection is noticed by reading.
fn send(socket: impl AsFd, message: &impl Serialize) {
    let line = serde_json::to_string(message).expect("it has only texts and numbers") + "\n";
    let _ = rustix::net::send(socket, line.as_bytes(), SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
}
