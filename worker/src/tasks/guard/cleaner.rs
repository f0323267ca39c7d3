//! The cleaner: a shell that waits for EOF on stdin, kills all remaining processes of a run, and removes its cgroup.
//!
//! It is not the Longshore binary and has its own process group, so it survives `pkill -9 longshore`. Without a cgroup
//! it finds the processes by their process group and by the run id in their environment.

use crate::tasks::runtimes::plan::{RUN_ID_VAR, RunPlan};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

/// The cleaner's last argument, which names it in process listings.
const PROCESS_NAME: &str = "task-cleaner";

/// Whether this child of a guard is its cleaner, and so no part of the task.
pub(crate) fn is_cleaner(pid: i32) -> bool {
    let last_argument = format!("\0{PROCESS_NAME}\0");
    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|arguments| arguments.ends_with(last_argument.as_bytes()))
}

/// Builds the command of the cleaner, the process that kills a run's leftover processes when its guard exits. `group`
/// is the run's process group. The caller sets its stdin.
pub(super) fn command(plan: &RunPlan, group: Option<i32>) -> Command {
    let mut command = Command::new("/bin/sh");
    // The script is passed in a variable, so that process listings stay readable.
    command.args(["-c", r#"eval "$CLEAN""#, PROCESS_NAME]);
    // These are variables rather than arguments, which `pkill -f longshore` would match.
    command.env_clear().envs(["PROGRAM", "REMOVE", "ENGINE", "CONTAINER"].into_iter().zip(&plan.cleanup));
    command.envs(crate::tasks::process::inherited_env()).env("CLEAN", include_str!("cleaner.sh"));
    command.env("GROUP", group.map(|group| group.to_string()).unwrap_or_default());
    command.env("MARK", RUN_ID_VAR).env("ID", &plan.id);
    command.envs(["ALL", "MEMORY", "CPU"].into_iter().zip(plan.cgroup.dirs()));
    command.current_dir("/").process_group(0).stdout(Stdio::null()).stderr(Stdio::null());
    command
}
