//! The worker's side of a guard: starts it, sends it the desired state, and determines the outcome of the run.
//!
//! The worker creates the guard's socket and passes it on. A guard therefore exists exactly while the socket accepts
//! connections, no matter when a worker was killed. A guard of a previous worker process is handled like a new one.

use super::{
    GUARD_SUBCOMMAND, GuardStatus, GuardUpdate, PLAN_FILE, STATUS_FILE, WorkerMessage, cleaner, read_json,
    self_command, send_json,
};
use crate::clock::boot_ms;
use crate::hot_file;
use crate::tasks::logs::LogWriter;
use crate::tasks::process::lifecycle::{DesiredState, RunOutcome};
use crate::tasks::process::systemd::TasksUnit;
use crate::tasks::process::{Process, blocking};
use crate::tasks::runtimes::plan::RunPlan;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

/// A guard that is still alive this long after its SIGKILL deadline is stopped or stuck, and the worker kills it.
const KILL_MARGIN_MS: u64 = 3000;
/// A guard that sends no status on a new connection within this time is considered stopped. The timeout is scaled down
/// for an adopted task with a short lease.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_secs(8);
/// Delay before a failed connect or kill is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The paths through which the worker reaches a task's guard.
#[derive(Debug, Clone)]
pub(crate) struct GuardHandle {
    /// The task's directory.
    pub(crate) dir: PathBuf,
    pub(crate) socket: PathBuf,
}

/// A run whose guard is alive.
pub(crate) struct LiveRun {
    pub(crate) plan: RunPlan,
    pub(crate) guard: Process,
    /// The task's main process, or the launcher of its container. It may have exited.
    pub(crate) task: Process,
}

impl LiveRun {
    /// Returns a task's current run, if it has spawned its process. Blocks.
    pub(crate) fn read(task_dir: &Path) -> io::Result<Option<Self>> {
        match read_json(&task_dir.join(STATUS_FILE)) {
            Ok(GuardStatus { guard, task: Some(task), end: None, .. }) if guard.is_alive() => {
                Ok(Some(Self { plan: read_json(&task_dir.join(PLAN_FILE))?, guard, task }))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(None),
        }
    }

    /// Whether the run with this id is known to have ended. Its guard has stored its status before it creates anything.
    pub(crate) fn is_over(tasks_dir: &Path, run: &str) -> bool {
        let live = run.rsplit_once('-').map(|(task, _)| Self::read(&tasks_dir.join(task)));
        matches!(live, Some(Ok(live)) if live.as_ref().is_none_or(|live| live.plan.id != run))
    }
}

impl GuardHandle {
    /// Removes the previous guard's status file, and returns the number of the next run. Blocks.
    pub(crate) fn prepare_next_run(&self) -> io::Result<u32> {
        match hot_file::remove(&self.dir.join(STATUS_FILE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(read_json::<RunPlan>(&self.dir.join(PLAN_FILE)).map_or(1, |last| last.run.saturating_add(1))),
        }
    }

    /// Reads the plan of the latest run. Blocks.
    pub(crate) fn read_plan(&self) -> Option<RunPlan> {
        read_plan(&self.dir)
    }

    /// Writes the plan and spawns a guard for it. Blocks.
    pub(crate) fn start(&self, plan: &RunPlan) -> io::Result<Child> {
        if let Some(unit) = TasksUnit::get() {
            unit.ensure_running();
        }
        // In this order, the file system commits this socket together with the app's.
        let listener = OwnedFd::from(crate::socket::bind(&self.socket, None)?.into_std()?);
        hot_file::write(&self.dir.join(PLAN_FILE), &serde_json::to_vec(plan)?)?;
        let mut command = Command::from(self_command(GUARD_SUBCOMMAND, &self.dir));
        command.envs(plan.launch.variables.prefixed());
        command
            .envs(crate::tasks::process::inherited_env())
            .stdin(listener)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
    }

    /// Whether a guard may be running. An inconclusive connection error counts as yes.
    pub(crate) async fn exists(&self) -> bool {
        !UnixStream::connect(&self.socket).await.is_err_and(|error| is_absent(&error))
    }

    /// Supervises the guard until no process of the run is left, and returns the outcome. Calls the callback for each
    /// status that the guard sends.
    pub(crate) async fn supervise(
        self,
        child: Option<Child>,
        mut desired_states: watch::Receiver<DesiredState>,
        mut log_lines: mpsc::Receiver<String>,
        on_update: impl Fn(GuardUpdate),
    ) -> RunOutcome {
        let mut last_status: Option<GuardStatus> = None;
        let adopted_plan = if child.is_none() { self.read_plan() } else { None };
        let first_status_timeout =
            adopted_plan.map_or(FIRST_STATUS_TIMEOUT, |plan| plan.desired.lease_length.scale(FIRST_STATUS_TIMEOUT));
        while last_status.as_ref().is_none_or(|status| status.end.is_none()) {
            match UnixStream::connect(&self.socket).await {
                Ok(stream) if timeout(first_status_timeout, stream.readable()).await.is_err() => {
                    tracing::warn!(dir = %self.dir.display(), "the task's guard process is not responding; killing it and the task");
                    if let Ok(status) = read_json::<GuardStatus>(&self.dir.join(STATUS_FILE)) {
                        status.guard.kill();
                    }
                }
                Ok(stream) => {
                    exchange_messages(stream, &mut desired_states, &mut log_lines, &mut last_status, &on_update).await
                }
                Err(error) if is_absent(&error) => break,
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
        let mut outcome = None;
        if let Some(status) = last_status {
            if status.end.is_none() {
                // The guard may still be alive if only its socket was removed.
                status.guard.kill();
            }
            status.guard.wait_and_kill_group(child).await;
            outcome = status.end;
        }
        let _ = std::fs::remove_file(&self.socket);
        loop {
            if let Some(outcome) = outcome {
                let handle = self.clone();
                if let Err(error) = blocking(move || handle.erase_fingerprint()).await {
                    tracing::warn!(dir = %self.dir.display(), %error, "cannot remove the template fingerprint from the plan of a finished run");
                }
                return outcome;
            }
            let handle = self.clone();
            match blocking(move || handle.recover_outcome()).await {
                Ok(recovered) => outcome = Some(recovered),
                Err(error) => {
                    tracing::warn!(dir = %self.dir.display(), %error, "cannot clean up after a task; retrying");
                    sleep(RETRY_DELAY * 10).await;
                }
            }
        }
    }

    /// Removes the fingerprint from the plan on disk after the run, since it could be used to test guesses of a secret.
    /// Blocks.
    fn erase_fingerprint(&self) -> io::Result<()> {
        let Some(plan) = self.read_plan().filter(|plan| plan.rendered.is_some()) else { return Ok(()) };
        let (path, content) = (self.dir.join(PLAN_FILE), serde_json::to_vec(&RunPlan { rendered: None, ..plan })?);
        // The second write overwrites the previous content.
        hot_file::write(&path, &content).and_then(|()| hot_file::write(&path, &content))
    }

    /// Determines the outcome of a run whose guard is gone. If the guard was killed, its cleaner may have been killed
    /// too, so this runs the cleaner again. Blocks.
    fn recover_outcome(&self) -> io::Result<RunOutcome> {
        let status = match read_json::<GuardStatus>(&self.dir.join(STATUS_FILE)) {
            Ok(GuardStatus { end: Some(outcome), .. }) => return Ok(outcome),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(RunOutcome::NotStarted {
                    reason: "the guard exited before starting the task".into(),
                    permanent: false,
                });
            }
            status => status.ok(),
        };
        if let Some(status) = &status {
            status.guard.kill();
        }
        let description = "terminated because its guard was killed or the machine rebooted".to_owned();
        if let Ok(plan) = read_json::<RunPlan>(&self.dir.join(PLAN_FILE)) {
            // If the task's process has exited, its pid may have been reused.
            let group = status.and_then(|status| status.task).filter(Process::is_alive).map(|task| task.pid());
            if !cleaner::command(&plan, group).stdin(Stdio::null()).status()?.success() {
                return Err(io::Error::other("the task's cleanup process was killed"));
            }
            let mut log = LogWriter::new(&self.dir, plan.run).with_journal(plan.journal.as_ref())?;
            log.event(&description);
            log.finish();
        }
        Ok(RunOutcome::Exited { code: None, cause: None, description })
    }
}

/// Reads the plan of a task's latest run. Blocks.
pub(crate) fn read_plan(task_dir: &Path) -> Option<RunPlan> {
    read_json(&task_dir.join(PLAN_FILE)).ok()
}

/// Whether a connection error proves that no guard is listening on the socket.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
}

/// Returns when the worker kills the task itself because the guard has failed to. With a lease, that is at most halfway
/// between the SIGKILL deadline and the earliest start on another worker.
fn force_kill_deadline(desired: DesiredState) -> Option<u64> {
    let lease_deadline = desired
        .granted_lease()
        .map(|lease| lease.requested_at + lease.length.kill_ms().midpoint(lease.length.wait_ms()));
    desired.deadlines().map(|deadlines| deadlines.kill + KILL_MARGIN_MS).into_iter().chain(lease_deadline).min()
}

/// Sends desired states and log lines, and receives statuses, until the connection closes. Kills the guard if it misses
/// a deadline.
async fn exchange_messages(
    mut stream: UnixStream,
    desired_states: &mut watch::Receiver<DesiredState>,
    log_lines: &mut mpsc::Receiver<String>,
    last_status: &mut Option<GuardStatus>,
    on_update: &impl Fn(GuardUpdate),
) {
    let (reader, writer) = stream.split();
    let mut lines = BufReader::new(reader).lines();
    desired_states.mark_changed();
    loop {
        let desired = *desired_states.borrow();
        let kill_at =
            last_status.as_ref().and_then(|status| force_kill_deadline(desired.with_lease(status.granted_lease())));
        let time_left = kill_at.map(|deadline| deadline.saturating_sub(boot_ms()));
        tokio::select! {
            biased;
            line = lines.next_line() => {
                let Ok(Some(line)) = line else { return };
                if let Ok(status) = serde_json::from_str::<GuardStatus>(&line) {
                    on_update(GuardUpdate {
                        is_running: !status.is_preparing && status.end.is_none(),
                        cause: status.cause,
                        limits_warning: status.limits_warning.clone(),
                        condition: status.condition.clone(),
                        project: status.project.clone(),
                    });
                    *last_status = Some(status);
                }
            }
            Ok(()) = desired_states.changed() => send_json(writer.as_ref(), &*desired_states.borrow_and_update()),
            Some(log) = log_lines.recv() => send_json(writer.as_ref(), &WorkerMessage::Log { log }),
            () = sleep(Duration::from_millis(time_left.unwrap_or(0)).max(RETRY_DELAY)), if time_left.is_some() => {
                if let Some(guard) = last_status.as_ref().map(|status| &status.guard).filter(|guard| guard.is_alive()) {
                    tracing::warn!(pid = guard.pid(), "the guard process did not stop its task in time; killing the guard and the task");
                    guard.kill();
                }
            }
        }
    }
}
