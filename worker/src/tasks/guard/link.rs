//! The worker's side of a guard: starts it, sends it the desired state, and determines the outcome of the run.
//!
//! The worker creates the guard's socket and passes it on. A guard therefore exists exactly while the socket accepts
//! connections, no matter when a worker was killed. A guard of a previous worker process is handled like a new one.

use super::{End, GUARD, News, PLAN, Plan, STATUS, Status, TasksUnit, Wish, cleaner, own_program, read, send};
use crate::data_folder::replace;
use crate::tasks::blocking;
use crate::tasks::clock::boot_ms;
use crate::tasks::log::LogWriter;
use crate::tasks::process::Process;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// A guard that is still alive this long after its SIGKILL deadline is stopped or stuck, and the worker kills it.
const OVERDUE: u64 = 3000;
/// A guard that sends no status on a new connection within this time is considered stopped. The timeout is scaled down
/// for an adopted task with a short lease.
const GREETING: Duration = Duration::from_secs(8);
/// Delay before a failed connect or kill is retried.
const RETRY: Duration = Duration::from_millis(200);

/// The paths through which the worker reaches a task's guard.
#[derive(Debug, Clone)]
pub(crate) struct GuardLink {
    /// The task's directory.
    pub(crate) folder: PathBuf,
    pub(crate) socket: PathBuf,
}

impl GuardLink {
    /// Removes the previous guard's status file, and returns the number of the next run. Blocks.
    pub(crate) fn prepare(&self) -> io::Result<u32> {
        match crate::reserve::remove(&self.folder.join(STATUS)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(read::<Plan>(&self.folder.join(PLAN)).map_or(1, |last| last.run.saturating_add(1))),
        }
    }

    /// Reads the plan of the latest run. Blocks.
    pub(in crate::tasks) fn plan(&self) -> Option<Plan> {
        read(&self.folder.join(PLAN)).ok()
    }

    /// Writes the plan and spawns a guard for it. Blocks.
    pub(in crate::tasks) fn start(&self, plan: &Plan) -> io::Result<Child> {
        if let Some(unit) = TasksUnit::get() {
            unit.ensure_running();
        }
        replace(&self.folder.join(PLAN), &serde_json::to_vec(plan)?)?;
        let listener = OwnedFd::from(crate::socket::bind(&self.socket, None)?.into_std()?);
        let mut command = Command::from(own_program(GUARD, &self.folder));
        command.envs(plan.launch.variables.wrapped());
        command.envs(crate::tasks::inherited()).stdin(listener).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    }

    /// Whether a guard may be running. An inconclusive connection error counts as yes.
    pub(crate) async fn exists(&self) -> bool {
        !UnixStream::connect(&self.socket).await.is_err_and(|error| is_absent(&error))
    }

    /// Supervises the guard until no process of the run is left, and returns the outcome. Calls the callback for each
    /// status that the guard sends.
    pub(in crate::tasks) async fn follow(
        self,
        child: Option<Child>,
        mut wishes: watch::Receiver<Wish>,
        told: impl Fn(News),
    ) -> End {
        let mut heard: Option<Status> = None;
        let adopted = if child.is_none() { self.plan() } else { None };
        let greeting = adopted.map_or(GREETING, |plan| plan.wish.lease_length.scale(GREETING));
        while heard.as_ref().is_none_or(|status| status.end.is_none()) {
            match UnixStream::connect(&self.socket).await {
                Ok(stream) if timeout(greeting, stream.readable()).await.is_err() => {
                    tracing::warn!(dir = %self.folder.display(), "guard is not responding; killing it and its task");
                    if let Ok(status) = read::<Status>(&self.folder.join(STATUS)) {
                        status.guard.kill();
                    }
                }
                Ok(stream) => talk(stream, &mut wishes, &mut heard, &told).await,
                Err(error) if is_absent(&error) => break,
                Err(_) => sleep(RETRY).await,
            }
        }
        let mut end = None;
        if let Some(status) = heard {
            if status.end.is_none() {
                // The guard may still be alive if only its socket was removed.
                status.guard.kill();
            }
            status.guard.ended(child).await;
            end = status.end;
        }
        let _ = std::fs::remove_file(&self.socket);
        loop {
            if let Some(end) = end {
                let link = self.clone();
                if let Err(error) = blocking(move || link.forget_fingerprint()).await {
                    tracing::warn!(dir = %self.folder.display(), %error, "cannot remove the fingerprint of a run");
                }
                return end;
            }
            let link = self.clone();
            match blocking(move || link.recover()).await {
                Ok(found) => end = Some(found),
                Err(error) => {
                    tracing::warn!(dir = %self.folder.display(), %error, "cannot clean up after a task; retrying");
                    sleep(RETRY * 10).await;
                }
            }
        }
    }

    /// Removes the fingerprint from the plan on disk after the run, since it could be used to test guesses of a secret.
    /// Blocks.
    fn forget_fingerprint(&self) -> io::Result<()> {
        let Some(plan) = self.plan().filter(|plan| plan.rendered.is_some()) else { return Ok(()) };
        replace(&self.folder.join(PLAN), &serde_json::to_vec(&Plan { rendered: None, ..plan })?)
    }

    /// Determines the outcome of a run whose guard is gone. If the guard was killed, its cleaner may have been killed
    /// too, so this runs the cleaner again. Blocks.
    fn recover(&self) -> io::Result<End> {
        let status = match read::<Status>(&self.folder.join(STATUS)) {
            Ok(Status { end: Some(end), .. }) => return Ok(end),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(End::NotStarted {
                    why: "the guard exited before starting the task".into(),
                    permanent: false,
                });
            }
            status => status.ok(),
        };
        if let Some(status) = &status {
            status.guard.kill();
        }
        let how = "terminated because its guard was killed or the machine rebooted".to_owned();
        if let Ok(plan) = read::<Plan>(&self.folder.join(PLAN)) {
            // If the task's process has exited, its pid may have been reused.
            let group = status.and_then(|status| status.task).filter(Process::is_alive).map(|task| task.pid());
            if !cleaner::command(&plan, group).stdin(Stdio::null()).status()?.success() {
                return Err(io::Error::other("the cleaner was killed"));
            }
            LogWriter::new(&self.folder, plan.run).event(&how);
        }
        Ok(End::Ran { code: None, cause: None, how })
    }
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
}

/// Returns when the worker kills the task itself because the guard has failed to. With a lease, that is at most halfway
/// between the SIGKILL deadline and the earliest start on another worker.
fn overdue_at(wish: Wish) -> Option<u64> {
    let by_lease = wish.granted().map(|lease| lease.asked + lease.length.kill_ms().midpoint(lease.length.wait_ms()));
    wish.deadlines().map(|deadlines| deadlines.kill + OVERDUE).into_iter().chain(by_lease).min()
}

/// Sends desired states and receives statuses until the connection closes. Kills the guard if it misses a deadline.
async fn talk(
    mut stream: UnixStream,
    wishes: &mut watch::Receiver<Wish>,
    heard: &mut Option<Status>,
    told: &impl Fn(News),
) {
    let (reader, writer) = stream.split();
    let mut lines = BufReader::new(reader).lines();
    wishes.mark_changed();
    loop {
        let wish = *wishes.borrow();
        let overdue = heard.as_ref().and_then(|status| overdue_at(wish.renewed(status.granted())));
        let left = overdue.map(|deadline| deadline.saturating_sub(boot_ms()));
        tokio::select! {
            biased;
            line = lines.next_line() => {
                let Ok(Some(line)) = line else { return };
                if let Ok(status) = serde_json::from_str::<Status>(&line) {
                    told(News { is_running: !status.is_preparing && status.end.is_none(), cause: status.cause });
                    *heard = Some(status);
                }
            }
            Ok(()) = wishes.changed() => send(writer.as_ref(), &*wishes.borrow_and_update()),
            () = sleep(Duration::from_millis(left.unwrap_or(0)).max(RETRY)), if left.is_some() => {
                if let Some(guard) = heard.as_ref().map(|status| &status.guard).filter(|guard| guard.is_alive()) {
                    tracing::warn!(pid = guard.pid(), "guard did not stop its task in time; killing both");
                    guard.kill();
                }
            }
        }
    }
}
