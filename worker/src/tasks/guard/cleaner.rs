//! The cleaner: a shell that waits for the end of its input, kills all that is left of a run, and removes its cgroup.
//!
//! It is not this program and has a process group of its own, so `pkill -9 longshore` leaves it to do its work. Without a cgroup
//! it finds the processes by their group and by a mark in their environment.

use super::{MARK, Plan};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

/// The cleaner of a run with this process group. The caller sets its input.
pub(super) fn command(plan: &Plan, group: Option<i32>) -> Command {
    let mut command = Command::new("/bin/sh");
    // In a variable, so that lists of processes stay readable.
    command.args(["-c", r#"eval "$CLEAN""#, "task-cleaner"]);
    // Not as arguments, which `pkill -f longshore` would find.
    command.env_clear().envs(["PROGRAM", "REMOVE", "ENGINE", "CONTAINER"].into_iter().zip(&plan.cleanup));
    command.envs(crate::tasks::inherited()).env("CLEAN", include_str!("cleaner.sh"));
    command.env("GROUP", group.map(|group| group.to_string()).unwrap_or_default());
    command.env("MARK", MARK).env("ID", &plan.id);
    command.envs(["ALL", "MEMORY", "CPU"].into_iter().zip(plan.cgroup.folders()));
    command.current_dir("/").process_group(0).stdout(Stdio::null()).stderr(Stdio::null());
    command
}
