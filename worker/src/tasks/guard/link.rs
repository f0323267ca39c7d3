//! The worker's side of a guard: starts it, tells it each wish, and finds out how the run has ended.
//!
//! The worker makes the guard's socket and hands it over. So there is a guard exactly while the socket takes connections, at
//! whatever moment a worker was killed. A guard of an earlier worker is followed like a new one.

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

/// A guard that is still there so long after it had to kill its task is halted or stuck, and is killed. In milliseconds.
const OVERDUE: u64 = 3000;
/// A guard that has not answered a new connection within this time is halted. Less for a running task with a short lease.
const GREETING: Duration = Duration::from_secs(8);
/// Pause before what has failed is tried again.
const RETRY: Duration = Duration::from_millis(200);

/// Where a task's guard is found.
#[derive(Debug, Clone)]
pub(crate) struct GuardLink {
    /// The task's directory.
    pub(crate) folder: PathBuf,
    pub(crate) socket: PathBuf,
}

impl GuardLink {
    /// Removes what the last guard has said. Returns the number of the next run. Blocks.
    pub(crate) fn prepare(&self) -> io::Result<u32> {
        match crate::reserve::remove(&self.folder.join(STATUS)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(read::<Plan>(&self.folder.join(PLAN)).map_or(1, |last| last.run.saturating_add(1))),
        }
    }

    /// What the last guard was told to run. Blocks.
    pub(in crate::tasks) fn plan(&self) -> Option<Plan> {
        read(&self.folder.join(PLAN)).ok()
    }

    /// Starts a guard. Blocks.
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

    /// Whether there may be a guard.
    pub(crate) async fn exists(&self) -> bool {
        !UnixStream::connect(&self.socket).await.is_err_and(|error| is_absent(&error))
    }

    /// Resolves when no process of the run is left. `told` is called whenever the guard reports.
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
                    tracing::warn!(folder = %self.folder.display(), "a guard does not answer; killing it and its task");
                    read::<Status>(&self.folder.join(STATUS)).iter().for_each(|status| status.guard.kill());
                }
                Ok(stream) => talk(stream, &mut wishes, &mut heard, &told).await,
                Err(error) if is_absent(&error) => break,
                Err(_) => sleep(RETRY).await,
            }
        }
        let mut end = None;
        if let Some(status) = heard {
            if status.end.is_none() {
                // Its socket may have been removed.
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
                    tracing::warn!(folder = %self.folder.display(), %error, "cannot remove the fingerprint of a run");
                }
                return end;
            }
            let link = self.clone();
            match blocking(move || link.recover()).await {
                Ok(found) => end = Some(found),
                Err(error) => {
                    tracing::warn!(folder = %self.folder.display(), %error, "cannot clean up after a task; trying again");
                    sleep(RETRY * 10).await;
                }
            }
        }
    }

    /// A guess at a secret could be tested against it, so it does not outlive the run. Blocks.
    fn forget_fingerprint(&self) -> io::Result<()> {
        let Some(plan) = self.plan().filter(|plan| plan.rendered.is_some()) else { return Ok(()) };
        replace(&self.folder.join(PLAN), &serde_json::to_vec(&Plan { rendered: None, ..plan })?)
    }

    /// How a run has ended whose guard is gone. If that was killed, its cleaner may have been too: so this cleans again. Blocks.
    fn recover(&self) -> io::Result<End> {
        let status = match read::<Status>(&self.folder.join(STATUS)) {
            Ok(Status { end: Some(end), .. }) => return Ok(end),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Ok(End::NotStarted { why: "its guard has ended before the start".into(), permanent: false });
            }
            status => status.ok(),
        };
        status.iter().for_each(|status| status.guard.kill());
        let how = "ended because its guard was killed or the machine has restarted".to_owned();
        if let Ok(plan) = read::<Plan>(&self.folder.join(PLAN)) {
            // The number of a process that has ended may be another program's by now.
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

/// When the worker ends the task in place of its guard. Under a lease, at most half way from SIGKILL to the start elsewhere.
fn overdue_at(wish: Wish) -> Option<u64> {
    let by_lease = wish.granted().map(|lease| lease.asked + lease.length.kill_ms().midpoint(lease.length.wait_ms()));
    wish.deadlines().map(|deadlines| deadlines.kill + OVERDUE).into_iter().chain(by_lease).min()
}

/// Until the connection ends.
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
        let left = overdue.map(|at| at.saturating_sub(boot_ms()));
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
                    tracing::warn!(pid = guard.pid(), "a guard has not ended its task in time; killing both");
                    guard.kill();
                }
            }
        }
    }
}
