//! The launcher: a child of the guard that applies the task's cgroup, mounts, limits and user, and then execs the task.
//!
//! Its stdin is a socket to the guard. The launcher waits on it until the guard is able to kill the task, and reports
//! failures through it. For a container the launcher keeps running, and also reports when the container has started.
//! For a project it reads orders there, and writes reports.

use super::{PLAN_FILE, read_json, send_json};
use crate::tasks::process::cgroup::EnforcedLimits;
use crate::tasks::process::foreign_binary;
use crate::tasks::process::launch_spec::RenderedEnv;
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::ProjectReport;
use crate::tasks::runtimes::plan::{RUN_ID_VAR, RunPlan};
use rustix::process::{Resource, Rlimit, Signal, getppid, getrlimit, set_parent_process_death_signal, setrlimit};
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// The entry point of the launcher process. Returns only if the task cannot be started, or if an exit code alone does
/// not describe its outcome.
pub(super) fn run(dir: &Path) -> io::Result<()> {
    // This descriptor is close-on-exec, so the guard sees EOF when the exec succeeds.
    let guard = io::stdin().as_fd().try_clone_to_owned()?;
    let Err(outcome) = exec_task(dir);
    send_json(guard, &outcome);
    Err(io::Error::other(outcome.message()))
}

fn exec_task(dir: &Path) -> Result<!, RunOutcome> {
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
