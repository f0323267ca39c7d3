//! The launcher: a child of the guard that takes the task's cgroup, mounts, limits and user, and then becomes the task's program.
//!
//! Its input is a socket to the guard. It waits there until the guard is able to end it, and says there why it has failed.
//! For a container it stays, and says there too when the container has started.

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

/// A program of an app, and how it is started.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Launch {
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<String>,
    /// Its environment, but for `variables`.
    pub(crate) env: Vec<(String, OsString)>,
    /// Its working directory.
    pub(crate) folder: PathBuf,
    /// None for the worker's own.
    pub(crate) user: Option<Identity>,
    pub(crate) passage: Option<Passage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) account: Option<Account>,
    /// The program is one of the machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_installed: bool,
    #[serde(skip)]
    pub(crate) variables: Variables,
}

/// Rendered variables. They may hold secrets, so they are in no file: guard and launcher get them in their environment.
#[derive(Clone, Default)]
pub(crate) struct Variables(pub(crate) BTreeMap<String, String>);

impl Variables {
    /// Guard and launcher may be root, so a name such as `LD_PRELOAD` must mean nothing to them.
    const PREFIX: &str = "LONGSHORE_ENV_";

    /// For the environment of a guard or launcher.
    pub(super) fn wrapped(&self) -> impl Iterator<Item = (String, &String)> {
        self.0.iter().map(|(name, value)| (format!("{}{name}", Self::PREFIX), value))
    }

    /// Those that this process was given.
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
    /// Gives the calling thread the task's mounts. Processes that it starts inherit them.
    pub(crate) fn mount(&self) -> io::Result<()> {
        if let Some(account) = &self.account {
            // A worker in a container may not mount. Most programs run without a name.
            let _ = account.mount(&self.folder);
        }
        self.passage.as_ref().map_or(Ok(()), Passage::open)
    }

    /// Gives a command the arguments, the directory and the environment.
    pub(crate) fn prepare(&self, command: &mut Command) {
        command.args(&self.args).current_dir(&self.folder).env_clear().envs(self.env.iter().cloned());
        command.envs(&self.variables.0);
    }

    /// Becomes its user. The calling process must have one thread.
    pub(super) fn take_user(&self) -> io::Result<()> {
        let Some(Identity { uid, gid, groups }) = &self.user else { return Ok(()) };
        set_thread_groups(&groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        set_thread_gid(Gid::from_raw(*gid))?;
        Ok(set_thread_uid(Uid::from_raw(*uid))?)
    }

    /// Why the system has refused the program, for people.
    pub(crate) fn explain(&self, error: &io::Error) -> String {
        let why = match error.kind() {
            ErrorKind::NotFound if self.is_installed => "; install it on this machine",
            ErrorKind::PermissionDenied if self.is_installed => "; it must be executable for all users",
            ErrorKind::NotFound => {
                "; its interpreter (the `#!` line) or loader is not on this machine, or the file has Windows line ends"
            }
            ErrorKind::PermissionDenied if self.user.is_some() => {
                "; its interpreter (the `#!` line) is not for all users"
            }
            _ => "",
        };
        let program = self.program.strip_prefix(&self.folder).unwrap_or(&self.program);
        format!("'{}' cannot be run: {error}{why}", program.display())
    }
}

/// Returns only when the program cannot be started, or a container's end needs more words than its exit code.
pub(super) fn run(folder: &Path) -> io::Result<()> {
    // This copy is closed when the program begins, which tells the guard.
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
    // An archive never changes, but a program can be installed later.
    let permanent = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidInput);
    Err(End::NotStarted { why: plan.launch.explain(&error), permanent: permanent && !plan.launch.is_installed })
}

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
        // Fails only if the hard limit was lowered below it since.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: *soft_open_files, ..getrlimit(Resource::Nofile) });
    }
    limit(Resource::Nofile, limits.open_files)?;
    // Not the address space: Go and Java reserve far more of it than they use.
    limit(Resource::Data, limits.memory.filter(|_| !enforced.memory))?;
    launch.take_user()?;
    // After the change of the user, which would undo it.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    match getppid() {
        Some(parent) if parent.as_raw_pid() == guard => Ok(()),
        _ => Err(io::Error::other("its guard has ended")),
    }
}

/// Sets a limit; where this process may not raise it so far, the highest one that it may have.
fn limit(resource: Resource, most: Option<u64>) -> io::Result<()> {
    let Some(most) = most else { return Ok(()) };
    let set = |most| setrlimit(resource, Rlimit { current: Some(most), maximum: Some(most) });
    Ok(set(most).or_else(|_| set(getrlimit(resource).maximum.unwrap_or(most).min(most)))?)
}
