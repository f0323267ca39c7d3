//! The launcher: a child of the guard that applies the task's cgroup, mounts, limits and user, and then execs the task.
//!
//! Its stdin is a socket to the guard. The launcher waits on it until the guard is able to kill the task, and reports
//! failures through it. For a container the launcher keeps running, and also reports when the container has started.

use super::cgroup::Enforced;
use super::{End, MARK, PLAN, Plan, read, send};
use crate::tasks::account::Account;
use crate::tasks::passage::Passage;
use crate::users::Identity;
use rustix::process::{
    Gid, Resource, Rlimit, Signal, Uid, getppid, getrlimit, set_parent_process_death_signal, setrlimit,
};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsString;
use std::fmt;
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// An app's executable, and the environment in which it is started.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<String>,
    /// The environment, except for the rendered `variables`.
    pub(crate) env: Vec<(String, OsString)>,
    /// The working directory, which is the unpacked archive.
    #[serde(rename = "folder")]
    pub(crate) folder: PathBuf,
    /// The Unix identity to run as, or `None` for the worker's.
    pub(crate) user: Option<Identity>,
    #[serde(rename = "passage")]
    pub(crate) passage: Option<Passage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) account: Option<Account>,
    /// Whether the executable is installed on the machine, rather than part of the archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_installed: bool,
    #[serde(skip)]
    pub(crate) variables: Variables,
}

/// Rendered environment variables. They may contain secrets, so they are never written to a file: the guard and the
/// launcher receive them in their environment.
#[derive(Clone, Default)]
pub(crate) struct Variables(pub(crate) BTreeMap<String, String>);

impl Variables {
    /// The guard and the launcher may run as root, so a name such as `LD_PRELOAD` must have no effect on them.
    const PREFIX: &str = "LONGSHORE_ENV_";

    /// Returns the variables with prefixed names, for the environment of a guard or launcher.
    pub(super) fn wrapped(&self) -> impl Iterator<Item = (String, &String)> {
        self.0.iter().map(|(name, value)| (format!("{}{name}", Self::PREFIX), value))
    }

    /// Reads the prefixed variables from this process's environment.
    pub(super) fn received() -> Self {
        let unwrap = |(name, value): (OsString, OsString)| {
            Some((name.to_str()?.strip_prefix(Self::PREFIX)?.to_owned(), value.into_string().ok()?))
        };
        Self(std::env::vars_os().filter_map(unwrap).collect())
    }
}

impl fmt::Debug for Variables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Launch {
    /// Sets up the task's mounts for the calling thread. Processes that the thread starts inherit them.
    pub(crate) fn mount(&self) -> io::Result<()> {
        if let Some(account) = &self.account {
            // Errors are ignored: a worker in a container may be unable to mount, and most programs need no user name.
            let _ = account.mount(&self.folder);
        }
        self.passage.as_ref().map_or(Ok(()), Passage::open)
    }

    /// Sets the arguments, the working directory and the environment of a command.
    pub(crate) fn prepare(&self, command: &mut Command) {
        command.args(&self.args).current_dir(&self.folder).env_clear().envs(self.env.iter().cloned());
        command.envs(&self.variables.0);
    }

    /// Switches to the task's user and groups. The calling process must be single-threaded.
    pub(super) fn take_user(&self) -> io::Result<()> {
        let Some(Identity { uid, gid, groups }) = &self.user else { return Ok(()) };
        set_thread_groups(&groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        set_thread_gid(Gid::from_raw(*gid))?;
        Ok(set_thread_uid(Uid::from_raw(*uid))?)
    }

    /// Formats an exec error for users, with a hint at its likely cause.
    pub(crate) fn explain(&self, error: &io::Error) -> String {
        let why = match error.kind() {
            ErrorKind::NotFound if self.is_installed => "; install it on this machine",
            ErrorKind::PermissionDenied if self.is_installed => "; it must be executable for all users",
            ErrorKind::NotFound => {
                "; its interpreter (the `#!` line) or loader is not on this machine, or the file has Windows line endings"
            }
            ErrorKind::PermissionDenied if self.user.is_some() => {
                "; its interpreter (the `#!` line) is not executable by all users"
            }
            _ => "",
        };
        let program = self.program.strip_prefix(&self.folder).unwrap_or(&self.program);
        format!("cannot run '{}': {error}{why}", program.display())
    }
}

/// The entry point of the launcher process. Returns only if the task cannot be started, or if a container's exit code
/// alone does not describe its outcome.
pub(super) fn run(folder: &Path) -> io::Result<()> {
    // This descriptor is close-on-exec, so the guard sees EOF when the exec succeeds.
    let guard = io::stdin().as_fd().try_clone_to_owned()?;
    let Err(end) = become_task(folder);
    send(guard, &end);
    Err(io::Error::other(end.text()))
}

fn become_task(folder: &Path) -> Result<Infallible, End> {
    let failed = |error: io::Error| End::NotStarted { why: error.to_string(), permanent: false };
    let mut plan: Plan = read(&folder.join(PLAN)).map_err(failed)?;
    plan.launch.variables = Variables::received();
    let mut command = Command::new(&plan.launch.program);
    plan.launch.prepare(&mut command);
    command.env(MARK, &plan.id).stdin(Stdio::null());
    confine(&plan).map_err(failed)?;
    if let Some(container) = &plan.container {
        std::process::exit(container.run(&plan, || send(io::stdin(), &"started"))?);
    }
    let error = command.exec();
    // An archive never changes, but a missing executable of the machine can be installed later.
    let permanent = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidInput);
    Err(End::NotStarted { why: plan.launch.explain(&error), permanent: permanent && !plan.launch.is_installed })
}

/// Waits for the guard's go-ahead, and then applies the cgroup, mounts, resource limits and user to this process.
fn confine(Plan { launch, limits, cgroup, soft_open_files, .. }: &Plan) -> io::Result<()> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let (guard, made): (i32, Enforced) = serde_json::from_str(&line)?;
    let enforced = cgroup.join(made);
    if made.cpu && !enforced.cpu {
        let _ = writeln!(io::stderr(), "limits.cpu has no effect here: the task cannot join its cgroup");
    }
    launch.mount()?;
    if soft_open_files.is_some() {
        // This fails only if the hard limit has since been lowered below that value.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: *soft_open_files, ..getrlimit(Resource::Nofile) });
    }
    limit(Resource::Nofile, limits.open_files)?;
    if !enforced.memory {
        // RLIMIT_AS would not work: Go and Java reserve far more address space than they use.
        limit(Resource::Data, limits.memory)?;
    }
    launch.take_user()?;
    // This must come after the user switch, which clears the setting.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    match getppid() {
        Some(parent) if parent.as_raw_pid() == guard => Ok(()),
        _ => Err(io::Error::other("the task's guard has exited")),
    }
}

/// Sets a soft and hard resource limit. If this process may not raise it that far, uses the current hard limit.
fn limit(resource: Resource, most: Option<u64>) -> io::Result<()> {
    let Some(most) = most else { return Ok(()) };
    let set = |most| setrlimit(resource, Rlimit { current: Some(most), maximum: Some(most) });
    Ok(set(most).or_else(|_| set(getrlimit(resource).maximum.unwrap_or(most).min(most)))?)
}
