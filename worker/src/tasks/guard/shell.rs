//! The launcher of interactive commands. It starts a session, takes on a task's environment if there is one, and then
//! execs the command. As a shell does, it reports a failure on stderr and exits with 126 or 127.

use super::handle::LiveRun;
use super::launch::{apply_limits, restore_open_files};
use super::{NODE_SHELL_SUBCOMMAND, TASK_SHELL_SUBCOMMAND, self_command};
use crate::descriptors::ORIGINAL_SOFT_LIMIT;
use crate::tasks::process::launch_spec::RenderedEnv;
use crate::tasks::runtimes::plan::{RUN_ID_VAR, RunPlan};
use rustix::process::{Signal, ioctl_tiocsctty, setsid};
use rustix::stdio::{stderr, stdin, stdout};
use std::env;
use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use tokio::signal::unix::{SignalKind, signal};

const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// Builds the launcher for a command on the machine. The caller appends that command, and sets the environment.
pub(crate) fn node_command() -> Command {
    let soft_open_files = ORIGINAL_SOFT_LIMIT.map(|limit| limit.to_string()).unwrap_or_default();
    self_command(NODE_SHELL_SUBCOMMAND, soft_open_files)
}

/// Builds the launcher for a command in a task's run.
pub(crate) fn task_command(task_dir: &Path, plan: &RunPlan, argv: &[String]) -> Command {
    let mut command = self_command(TASK_SHELL_SUBCOMMAND, task_dir);
    command.args(argv).env(RUN_ID_VAR, &plan.id);
    command
}

/// The entry point of [`node_command`].
pub(super) fn run_on_node(soft_open_files: &OsStr, argv: impl Iterator<Item = OsString>) -> ExitCode {
    launch(argv, |_| {
        restore_open_files(soft_open_files.to_str().and_then(|limit| limit.parse().ok()));
        // A system account may have no home directory, and then stays in `/`.
        let _ = env::set_current_dir(env::var_os("HOME").unwrap_or_default());
        Ok(())
    })
}

/// The entry point of [`task_command`].
pub(super) fn run_in_task(task_dir: &Path, argv: impl Iterator<Item = OsString>) -> ExitCode {
    launch(argv, |command| enter_run(task_dir, command))
}

fn launch(mut argv: impl Iterator<Item = OsString>, prepare: impl FnOnce(&mut Command) -> io::Result<()>) -> ExitCode {
    let program = argv.next().unwrap_or_default();
    let Err(error) = exec(Command::new(&program).args(argv), prepare);
    let _ = writeln!(io::stderr(), "longshore: cannot run '{}': {error}", program.display());
    ExitCode::from(if error.kind() == ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE })
}

fn exec(command: &mut Command, prepare: impl FnOnce(&mut Command) -> io::Result<()>) -> io::Result<!> {
    setsid()?;
    if io::stdin().is_terminal() {
        ioctl_tiocsctty(stdin())?;
    }
    reset_job_control_signals()?;
    prepare(command)?;
    Err(command.exec())
}

/// A worker that a script has started in the background ignores these signals. The command would inherit that, but
/// exec resets a handled signal to its default.
fn reset_job_control_signals() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _context = runtime.enter();
    for ignored in [Signal::QUIT, Signal::TSTP, Signal::TTIN, Signal::TTOU] {
        drop(signal(SignalKind::from_raw(ignored.as_raw()))?);
    }
    Ok(())
}

/// Gives this process the cgroup, mounts, limits and user of a run, and the command its directory and variables.
fn enter_run(task_dir: &Path, command: &mut Command) -> io::Result<()> {
    let exited = || io::Error::other("the task has exited");
    let LiveRun { mut plan, guard, task } = LiveRun::read(task_dir)?.ok_or_else(exited)?;
    // Rendering the templates again could give other values than the task has, for example during a secret's rollout.
    plan.launch.variables = RenderedEnv::from_process(&guard)?;
    let enforced = plan.cgroup.join_running()?;
    // From here on the run's cleaner finds this process, so it cannot outlive the run.
    if !task.is_alive() || env::var(RUN_ID_VAR).as_ref() != Ok(&plan.id) {
        return Err(exited());
    }
    plan.launch.args.clear();
    plan.launch.apply_to(command);
    command.env(RUN_ID_VAR, &plan.id);
    if let Some(term) = env::var_os("TERM") {
        command.env("TERM", term);
    }
    if let Some(user) = &plan.launch.user {
        // The user must own these to be able to open `/dev/stdout` and the like.
        for descriptor in [stdin(), stdout(), stderr()] {
            std::os::unix::fs::fchown(descriptor, Some(user.uid), None)?;
        }
    }
    plan.launch.mount()?;
    apply_limits(&plan, enforced)?;
    plan.launch.switch_user()
}
