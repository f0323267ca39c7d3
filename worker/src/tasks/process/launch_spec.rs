//! The executable, environment, user and mounts with which a process of an app starts.

use super::Process;
use super::account::Account;
use super::bind_mounts::{BindMounts, mount_read_only};
use crate::users::UnixIdentity;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The variable with the data directory of the flow's `data_from`.
pub(crate) const DATA_FROM_VAR: &str = "LONGSHORE_DATA_FROM";
/// The variables that a task inherits from the worker's environment.
const INHERITED_VARS: [&str; 5] = ["PATH", "LANG", "LC_ALL", "LC_CTYPE", "TZ"];
/// The `PATH` for tasks if the worker itself has none.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// An app's executable, and the environment in which it is started.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct LaunchSpec {
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<String>,
    /// The environment, except for the rendered `variables`.
    pub(crate) env: Vec<(String, OsString)>,
    /// The working directory, which is the unpacked archive, or a site's view of it.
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
    pub(crate) fn prefixed(&self) -> impl Iterator<Item = (String, &String)> {
        self.0.iter().map(|(name, value)| (format!("{}{name}", Self::NAME_PREFIX), value))
    }

    /// Reads the prefixed variables from this process's environment.
    pub(crate) fn from_env() -> Self {
        let strip_prefix = |(name, value): (OsString, OsString)| {
            Some((name.to_str()?.strip_prefix(Self::NAME_PREFIX)?.to_owned(), value.into_string().ok()?))
        };
        Self(std::env::vars_os().filter_map(strip_prefix).collect())
    }

    /// Reads the prefixed variables from the environment of a running guard.
    pub(crate) fn from_process(guard: &Process) -> io::Result<Self> {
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
    pub(crate) fn protect_source(&self) -> io::Result<()> {
        let Some(dir) = self.path_in(DATA_FROM_VAR) else { return Ok(()) };
        if !dir.is_dir() {
            return Err(io::Error::other("the instance of `data_from` has no data on this worker yet"));
        }
        if let Err(error) = mount_read_only(dir) {
            let _ = writeln!(io::stderr(), "data_from is not read-only on this worker, which cannot mount it: {error}");
        }
        Ok(())
    }

    /// Returns the unpacked archive, which is named after its digest.
    pub(crate) fn archive_dir(&self) -> PathBuf {
        self.dir.with_extension("")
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
    pub(crate) fn switch_user(&self) -> io::Result<()> {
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

/// Returns the variables that child processes inherit from the worker. They always include `PATH`.
pub(crate) fn inherited_env() -> Vec<(String, OsString)> {
    let mut variables = vec![("PATH".to_owned(), DEFAULT_PATH.into())];
    variables.extend(
        INHERITED_VARS.into_iter().filter_map(|name| std::env::var_os(name).map(|value| (name.to_owned(), value))),
    );
    variables
}
