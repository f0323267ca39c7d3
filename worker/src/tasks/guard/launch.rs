//! The launcher: a child of the guard that applies the task's cgroup, mounts, limits and user, and then execs the task.
//!
//! Its stdin is a socket to the guard. The launcher waits on it until the guard is able to kill the task, and reports
//! failures through it. For a container the launcher keeps running, and also reports when the container has started.
//! For a project it reads orders there, and writes reports.

use super::cgroup::EnforcedLimits;
use super::{PLAN_FILE, RUN_ID_VAR, RunOutcome, RunPlan, read_json, send_json};
use crate::tasks::account::Account;
use crate::tasks::bind_mounts::{BindMounts, mount_read_only};
use crate::tasks::compose::ProjectReport;
use crate::tasks::foreign_binary;
use crate::tasks::process::Process;
use crate::users::UnixIdentity;
use rustix::process::{Resource, Rlimit, Signal, getppid, getrlimit, set_parent_process_death_signal, setrlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The variable with the data directory of the flow's `data_from`.
pub(crate) const DATA_FROM_VAR: &str = "LONGSHORE_DATA_FROM";

/// An app's executable, and the environment in which it is started.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct LaunchSpec {
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<String>,
    /// The environment, except for the rendered `variables`.
    pub(crate) env: Vec<(String, OsString)>,
    /// The working directory, which is the unpacked archive.
    #[serde(rename = "folder")]
    pub(crate) dir: PathBuf,
    /// The Unix identity to run as, or `None` for the worker's.
    pub(crate) user: Option<UnixIdentity>,
    /// The bind mounts needed to reach the task's files through directories that only root may enter.
    #[serde(rename = "passage")]
    pub(crate) bind_mounts: Option<BindMounts>,
    /// The passwd and group entry to add for the app's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) account: Option<Account>,
    /// Whether the executable is installed on the machine, rather than part of the archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_installed: bool,
    /// The environment variables rendered from templates, which may contain secrets.
    #[serde(skip)]
    pub(crate) variables: RenderedEnv,
}

/// Rendered environment variables. They may contain secrets, so they are never written to a file: the guard and the
/// launcher receive them in their environment.
#[derive(Clone, Default)]
pub(crate) struct RenderedEnv(pub(crate) BTreeMap<String, String>);

impl RenderedEnv {
    /// The prefix for variable names in the environment of the guard and the launcher. Both may run as root, so a
    /// name such as `LD_PRELOAD` must have no effect on them.
    const NAME_PREFIX: &str = "LONGSHORE_ENV_";

    /// Returns the variables with prefixed names, for the environment of a guard or launcher.
    pub(super) fn prefixed(&self) -> impl Iterator<Item = (String, &String)> {
        self.0.iter().map(|(name, value)| (format!("{}{name}", Self::NAME_PREFIX), value))
    }

    /// Reads the prefixed variables from this process's environment.
    pub(super) fn from_env() -> Self {
        let strip_prefix = |(name, value): (OsString, OsString)| {
            Some((name.to_str()?.strip_prefix(Self::NAME_PREFIX)?.to_owned(), value.into_string().ok()?))
        };
        Self(std::env::vars_os().filter_map(strip_prefix).collect())
    }

    /// Reads the prefixed variables from the environment of a running guard.
    pub(super) fn from_process(guard: &Process) -> io::Result<Self> {
        let environ = std::fs::read(format!("/proc/{}/environ", guard.pid()))
            .map_err(|error| io::Error::other(format!("cannot read the task's variables: {error}")))?;
        let strip_prefix = |entry: &[u8]| {
            let (name, value) = str::from_utf8(entry).ok()?.strip_prefix(Self::NAME_PREFIX)?.split_once('=')?;
            Some((name.to_owned(), value.to_owned()))
        };
        Ok(Self(environ.split(|byte| *byte == 0).filter_map(strip_prefix).collect()))
    }
}

impl fmt::Debug for RenderedEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl LaunchSpec {
    /// Sets up the task's mounts for the calling thread. Processes that the thread starts inherit them.
    pub(crate) fn mount(&self) -> io::Result<()> {
        if let Some(account) = &self.account {
            // Errors are ignored: a worker in a container may be unable to mount, and most programs need no user name.
            let _ = account.mount(&self.dir);
        }
        self.bind_mounts.as_ref().map_or(Ok(()), BindMounts::apply)
    }

    /// Makes the directory of `data_from` read-only for this process.
    fn protect_source(&self) -> io::Result<()> {
        let Some(dir) = self.path_in(DATA_FROM_VAR) else { return Ok(()) };
        if !dir.is_dir() {
            return Err(io::Error::other("the instance of `data_from` has no data on this worker yet"));
        }
        if let Err(error) = mount_read_only(dir) {
            let _ = writeln!(io::stderr(), "data_from is not read-only on this worker, which cannot mount it: {error}");
        }
        Ok(())
    }

    /// Returns the path in one of the variables that the worker sets, such as `LONGSHORE_DATA`.
    pub(crate) fn path_in(&self, variable: &str) -> Option<&Path> {
        self.env.iter().find(|(name, _)| name == variable).map(|(_, value)| Path::new(value))
    }

    /// Sets the arguments, the working directory and the environment of a command.
    pub(crate) fn apply_to(&self, command: &mut Command) {
        command.args(&self.args).current_dir(&self.dir).env_clear().envs(self.env.iter().cloned());
        command.envs(&self.variables.0);
    }

    /// Switches to the task's user and groups. The calling process must be single-threaded.
    pub(super) fn switch_user(&self) -> io::Result<()> {
        self.user.as_ref().map_or(Ok(()), UnixIdentity::switch_to)
    }

    /// Formats an exec error for users, with a hint at its likely cause.
    pub(crate) fn describe_exec_error(&self, error: &io::Error) -> String {
        let hint = match error.kind() {
            ErrorKind::NotFound if self.is_installed => "; install it on this machine",
            ErrorKind::PermissionDenied if self.is_installed => "; the file must be executable for all users",
            ErrorKind::NotFound => {
                "; its interpreter (the `#!` line) or loader is not on this machine, or the file has Windows line endings"
            }
            ErrorKind::PermissionDenied if self.user.is_some() => {
                "; its interpreter (the `#!` line) is not executable by all users"
            }
            _ => "",
        };
        let program = self.program.strip_prefix(&self.dir).unwrap_or(&self.program);
        format!("cannot run '{}': {error}{hint}", program.display())
    }
}

/// The entry point of the launcher process. Returns only if the task cannot be started, or if an exit code alone does
/// not describe its outcome.
pub(super) fn run(dir: &Path) -> io::Result<()> {
    // This descriptor is close-on-exec, so the guard sees EOF when the exec succeeds.
    let guard = io::stdin().as_fd().try_clone_to_owned()?;
    let Err(outcome) = exec_task(dir);
    send_json(guard, &outcome);
    Err(io::Error::other(outcome.message()))
}

fn exec_task(dir: &Path) -> Result<Infallible, RunOutcome> {
    let not_started = |error: io::Error| RunOutcome::NotStarted { reason: error.to_string(), permanent: false };
    let mut plan: RunPlan = read_json(&dir.join(PLAN_FILE)).map_err(not_started)?;
    plan.launch.variables = RenderedEnv::from_env();
    let mut command = Command::new(&plan.launch.program);
    plan.launch.apply_to(&mut command);
    command.env(RUN_ID_VAR, &plan.id).stdin(Stdio::null());
    confine(&plan).map_err(not_started)?;
    if let Some(container) = &plan.container {
        std::process::exit(container.run(&plan, || send_json(io::stdin(), &"started"))?);
    }
    if let Some(project) = &plan.project {
        // This waits for the guard to read, because no report may be lost.
        let guard = File::from(io::stdin().as_fd().try_clone_to_owned().map_err(not_started)?);
        let send = |report: &ProjectReport| {
            serde_json::to_string(report).map(|line| (&guard).write_all((line + "\n").as_bytes()))
        };
        return Err(project.run(&plan, &|report| drop(send(report))));
    }
    // The worker has checked an executable in the archive, but only the task's user may open an installed one.
    let is_corrupt = plan.launch.is_installed && foreign_binary::is_corrupt(&plan.launch.program);
    let error = if is_corrupt { io::Error::other("the executable is corrupt or truncated") } else { command.exec() };
    // An archive never changes, but a missing executable of the machine can be installed later.
    let permanent = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidInput);
    Err(RunOutcome::NotStarted {
        reason: plan.launch.describe_exec_error(&error),
        permanent: permanent && !plan.launch.is_installed,
    })
}

/// Waits for the guard's go-ahead, and then applies the cgroup, mounts, resource limits and user to this process.
fn confine(plan: &RunPlan) -> io::Result<()> {
    let RunPlan { launch, cgroup, .. } = plan;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let (guard_pid, configured): (i32, EnforcedLimits) = serde_json::from_str(&line)?;
    let enforced = cgroup.join(configured);
    if configured.cpu && !enforced.cpu {
        let _ = writeln!(io::stderr(), "limits.cpu is not enforced on this worker: the task cannot join its cgroup");
    }
    launch.mount()?;
    launch.protect_source()?;
    apply_limits(plan, enforced)?;
    launch.switch_user()?;
    // This must come after the user switch, which clears the setting.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    match getppid() {
        Some(parent) if parent.as_raw_pid() == guard_pid => Ok(()),
        _ => Err(io::Error::other("the task's guard process has exited")),
    }
}

/// Applies the limits of a run that its cgroup does not enforce to this process.
pub(super) fn apply_limits(plan: &RunPlan, enforced: EnforcedLimits) -> io::Result<()> {
    restore_open_files(plan.soft_open_files);
    set_rlimit(Resource::Nofile, plan.limits.open_files)?;
    if !enforced.memory {
        // RLIMIT_AS would not work: Go and Java reserve far more address space than they use.
        set_rlimit(Resource::Data, plan.limits.memory)?;
    }
    Ok(())
}

/// Restores the soft limit on open files from before the worker raised its own.
pub(super) fn restore_open_files(soft_limit: Option<u64>) {
    if soft_limit.is_some() {
        // This fails only if the hard limit has since been lowered below that value.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: soft_limit, ..getrlimit(Resource::Nofile) });
    }
}

/// Sets a soft and hard resource limit. If this process may not raise it that far, uses the current hard limit.
fn set_rlimit(resource: Resource, value: Option<u64>) -> io::Result<()> {
    let Some(value) = value else { return Ok(()) };
    let set = |value| setrlimit(resource, Rlimit { current: Some(value), maximum: Some(value) });
    Ok(set(value).or_else(|_| set(getrlimit(resource).maximum.unwrap_or(value).min(value)))?)
}
