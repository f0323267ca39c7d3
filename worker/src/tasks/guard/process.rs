//! The guard process: starts the task, enforces its deadlines, and leaves none of its processes behind.
//!
//! While the task runs, the main thread never blocks on the disk or on the worker.

mod project;

use super::{
    Condition, GuardStatus, LAUNCH_SUBCOMMAND, PLAN_FILE, STATUS_FILE, WorkerMessage, cleaner, output, read_json,
    self_command, send_json, try_send_json,
};
use crate::clock::{BootTimer, boot_ms, millis};
use crate::hot_file;
use crate::services::reserve_port;
use crate::tasks::logs::LogWriter;
use crate::tasks::process::cgroup::EnforcedLimits;
use crate::tasks::process::launch_spec::RenderedEnv;
use crate::tasks::process::lifecycle::{
    Deadlines, DesiredState, MAX_SHUTDOWN_GRACE, RunOutcome, STOP_GRACE_PERIOD, StopCause,
};
use crate::tasks::process::{Process, descendants, exit_code, signal_group, signal_process};
use crate::tasks::runtimes::compose::DesiredProject;
use crate::tasks::runtimes::plan::{PauseMode, RunPlan};
use longshore_spawn::JoinSet;
use longshore_wire::task::StopSignal;
use rustix::process::{Signal, WaitOptions, getpid, set_child_subreaper, setsid, wait};
use std::collections::BTreeSet;
use std::io::{self, BufRead as _, PipeWriter};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::{TcpSocket, UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{interval, sleep, timeout};

/// How often the guard checks whether all processes have exited during cleanup.
const REAP_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often the guard checks the cgroup for OOM kills.
const OOM_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the guard checks for lines that the journal lacks, so that a task that has fallen silent reports them too.
const JOURNAL_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for the remaining output. The pipes close immediately, unless the task has passed one to an
/// unrelated process.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How many times a pause repeats SIGSTOP to catch processes that were forked in the meantime.
const MAX_PAUSE_ROUNDS: usize = 10;

/// The entry point of the guard process, for the plan in a task's directory. Its stdin is the socket on which it
/// listens for the worker.
pub(super) fn run(dir: &Path) -> io::Result<()> {
    // Detach from the worker's terminal: Ctrl-C there must not reach tasks, and an app must not inject input there.
    setsid()?;
    // Orphaned processes of the task are reparented to the guard.
    set_child_subreaper(Some(getpid()))?;
    rustix::thread::set_name(c"longshore-guard")?;
    let plan: RunPlan = read_json(&dir.join(PLAN_FILE))?;
    let guard = Process::find(getpid().as_raw_pid())?;
    let DesiredState { lease, lease_length, .. } = plan.desired;
    let log = LogWriter::new(dir, plan.run).with_journal(plan.journal.as_ref())?;
    let guard = Guard {
        dir,
        status: GuardStatus {
            guard,
            task: None,
            is_preparing: true,
            lease,
            lease_length,
            cause: None,
            limits_warning: None,
            condition: Condition::Normal,
            project: None,
            end: None,
        },
        desired: plan.desired,
        log: Arc::new(Mutex::new(log)),
        plan,
        outputs: JoinSet::new(),
        worker: None,
        cleaner: None,
        enforced: EnforcedLimits::default(),
        paused: false,
        sent_signal: None,
        reported: None,
        order: None,
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(guard.run());
    runtime.shutdown_background();
    result
}

/// The state of the guard process that supervises one run of a task.
struct Guard<'a> {
    dir: &'a Path,
    plan: RunPlan,
    status: GuardStatus,
    desired: DesiredState,
    log: Arc<Mutex<LogWriter>>,
    /// The threads that copy the task's stdout and stderr, and lines from the worker, to its log.
    outputs: JoinSet<()>,
    /// The connection from the worker, if one is connected.
    worker: Option<Lines<BufReader<UnixStream>>>,
    /// The shell process that kills the task's leftover processes when the guard exits.
    cleaner: Option<Child>,
    /// Which of the task's resource limits its cgroup enforces.
    enforced: EnforcedLimits,
    /// Whether the guard has currently paused the task.
    paused: bool,
    /// The last signal sent to stop the task: SIGTERM, which stands for the configured stop signal, or SIGKILL.
    sent_signal: Option<Signal>,
    /// The outcome that a project's launcher has sent, if it was read along with its reports.
    reported: Option<RunOutcome>,
    /// The last order sent to a project's launcher.
    order: Option<DesiredProject>,
}

impl Guard<'_> {
    /// Starts and supervises the task, cleans up after it, and saves the outcome of the run.
    async fn run(mut self) -> io::Result<()> {
        let _reserved_ports = self.reserve_ports();
        let outcome = match self.start() {
            Ok((task, launcher)) => {
                // On an error the guard exits, and the cleaner then kills the task.
                let code = self.supervise(task, &launcher).await?;
                // Cleanup may outlast the task's readiness delay, and the task must not be reported as ready.
                self.status.is_preparing = true;
                self.send_status();
                signal_group(task, Signal::KILL);
                let mut lines = io::BufReader::new(launcher).lines().map_while(Result::ok);
                let unread = lines.find_map(|line| serde_json::from_str(&line).ok());
                match self.reported.take().or(unread) {
                    Some(RunOutcome::Exited { code, description, .. }) => {
                        RunOutcome::Exited { code, cause: self.status.cause, description }
                    }
                    // The exit code is that of the launcher, and says nothing about the project.
                    None if self.plan.project.is_some() => {
                        let description = format!("its launcher has ended with code {code}");
                        RunOutcome::Exited { code: None, cause: self.status.cause, description }
                    }
                    reported => reported.unwrap_or_else(|| self.describe_exit(code)),
                }
            }
            Err(error) => {
                RunOutcome::NotStarted { reason: format!("cannot start the task: {error}"), permanent: false }
            }
        };
        self.clean_up().await;
        // The worker may have just explained the failed connection that made the task exit.
        while let Ok(message) = timeout(Duration::ZERO, recv_message(&mut self.worker)).await {
            self.handle_message(message);
        }
        let _ = timeout(OUTPUT_DRAIN_TIMEOUT, async { while self.outputs.join_next().await.is_some() {} }).await;
        self.log_event(outcome.message());
        self.log.lock().unwrap_or_else(PoisonError::into_inner).finish();
        self.status.end = Some(outcome);
        self.send_status();
        // A full disk has no space for a temporary file, so fall back to overwriting in place.
        self.save_status().or_else(|_| std::fs::write(self.dir.join(STATUS_FILE), serde_json::to_vec(&self.status)?))
    }

    /// Reserves the loopback ports at which the task reaches services, because the task may outlive the worker.
    fn reserve_ports(&self) -> Vec<TcpSocket> {
        let mut reserved = Vec::new();
        for (name, port) in &self.plan.endpoints.uses {
            match reserve_port(*port) {
                Ok(socket) => reserved.push(socket),
                Err(error) => self.log_event(&format!(
                    "uses.{name}: cannot reserve port {port}, so another user could take it while the worker is down: {error}"
                )),
            }
        }
        reserved
    }

    /// Spawns the launcher and the cleaner. Returns the task's pid, and the socket on which the launcher reports
    /// errors.
    fn start(&mut self) -> io::Result<(i32, net::UnixStream)> {
        self.log_event(&format!("started: {}", self.plan.title));
        let (launcher, input) = net::UnixStream::pair()?;
        if self.stop_signal() != Signal::TERM {
            // Install a handler: the task would inherit an ignored signal, as under `nohup`, but not a handled one.
            drop(signal(SignalKind::from_raw(self.stop_signal().as_raw()))?);
        }
        let mut command = self_command(LAUNCH_SUBCOMMAND, self.dir);
        command.envs(RenderedEnv::from_env().prefixed());
        command.stdin(OwnedFd::from(input)).stdout(self.log_pipe("stdout")?).stderr(self.log_pipe("stderr")?);
        let pid = command.process_group(0).spawn()?.id();
        let task = pid.cast_signed();
        self.start_cleaner(task)?;
        self.enforced = self.plan.cgroup.create(pid, &self.plan.limits);
        self.status.limits_warning = self.enforced.warning(&self.plan.limits);
        if let Some(warning) = &self.status.limits_warning {
            self.log_event(warning);
        }
        self.status.task = Some(Process::find(task)?);
        self.save_status()?;
        if self.is_lease_expired(boot_ms()) {
            return Err(io::Error::other("the task's lease has expired"));
        }
        send_json(&launcher, &(getpid().as_raw_pid(), self.enforced));
        Ok((task, launcher))
    }

    /// Creates a pipe whose content is copied to the log as the given stream.
    fn log_pipe(&mut self, stream: &'static str) -> io::Result<PipeWriter> {
        let (reader, writer) = io::pipe()?;
        if let Some(user) = &self.plan.launch.user {
            // The app must own the pipe to be able to open `/dev/stderr`.
            std::os::unix::fs::fchown(&writer, Some(user.uid), Some(user.gid))?;
        }
        let log = Arc::clone(&self.log);
        self.outputs.spawn_blocking(move || output::copy(reader, stream, &log));
        Ok(writer)
    }

    /// Spawns the process that kills the task's leftover processes when the guard exits. `task` is the task's pid.
    fn start_cleaner(&mut self, task: i32) -> io::Result<()> {
        let cleaner = cleaner::command(&self.plan, Some(task)).stdin(Stdio::piped()).spawn()?;
        self.plan.cgroup.move_cleaner(cleaner.id());
        self.cleaner = Some(cleaner);
        Ok(())
    }

    /// Supervises the task until its main process has exited, and returns the exit code.
    async fn supervise(&mut self, task: i32, launcher: &net::UnixStream) -> io::Result<i32> {
        let listener = net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
        listener.set_nonblocking(true)?;
        let listener = UnixListener::from_std(listener)?;
        let timer = BootTimer::new()?;
        launcher.set_nonblocking(true)?;
        let mut reports = BufReader::new(UnixStream::from_std(launcher.try_clone()?)?).lines();
        let launcher = UnixStream::from_std(launcher.try_clone()?)?;
        let mut sigchld = signal(SignalKind::child())?;
        let mut shutdown = signal(SignalKind::terminate())?;
        let mut code = None;
        let mut oom_poll = interval(OOM_POLL_INTERVAL);
        let mut journal_poll = interval(JOURNAL_POLL_INTERVAL);
        let mut is_launching = self.plan.project.is_none();
        loop {
            while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
                if pid.as_raw_pid() == task {
                    code = Some(exit_code(ExitStatus::from_raw(status.as_raw())));
                } else if Some(pid.as_raw_pid()) == self.cleaner_pid() {
                    self.start_cleaner(task)?;
                }
            }
            if let Some(code) = code {
                // A shell exits immediately on SIGTERM, but its children still get the full grace period.
                let has_stopping_children =
                    self.sent_signal == Some(Signal::TERM) && !descendants(self.cleaner_pid()).is_empty();
                if !has_stopping_children {
                    // The reader may have buffered the outcome together with an earlier line.
                    let buffered = String::from_utf8_lossy(reports.get_ref().buffer());
                    buffered.lines().for_each(|line| self.handle_report(line));
                    return Ok(code);
                }
            }
            let resume_at = self.desired.expire_pause(boot_ms());
            let next_deadline = if self.plan.project.is_some() {
                self.send_order(task, &launcher)
            } else {
                self.send_due_signals(task)
            };
            tokio::select! {
                // At system shutdown the task gets SIGTERM too, and its exit code 0 must not count as completion.
                biased;
                _ = shutdown.recv() => {
                    self.stop_for_shutdown();
                    self.status.cause.get_or_insert(StopCause::Shutdown);
                    self.send_status();
                }
                result = timer.sleep_until(next_deadline.into_iter().chain(resume_at).min()) => result?,
                _ = sigchld.recv() => {}
                // The OOM killer kills only one process. Kill the others too, so that the task does not look alive.
                _ = oom_poll.tick(), if self.enforced.memory => if self.plan.cgroup.had_oom_kill() {
                    self.signal_all(task, Signal::KILL);
                },
                _ = journal_poll.tick(), if self.plan.journal.is_some() => self.report_journal_drops(),
                has_started = has_started(&launcher, &self.plan), if is_launching => {
                    is_launching = false;
                    self.status.is_preparing = !has_started;
                    self.send_status();
                }
                Ok(Some(line)) = reports.next_line(), if self.plan.project.is_some() => self.handle_report(&line),
                accepted = listener.accept() => {
                    self.worker = accepted.ok().map(|(stream, _)| BufReader::new(stream).lines());
                    self.send_status();
                }
                message = recv_message(&mut self.worker) => self.handle_message(message),
            }
        }
    }

    /// Stops the task without a command from the worker. Docker stops a project's containers itself.
    fn stop_for_shutdown(&mut self) {
        let term = boot_ms();
        let grace = self.plan.stop_timeout_ms.unwrap_or(millis(STOP_GRACE_PERIOD)).min(millis(MAX_SHUTDOWN_GRACE));
        let stop = Some(Deadlines { term, kill: term + grace });
        let keeps_containers = self.desired.keeps_containers || self.desired.stop.is_none();
        self.apply_desired(DesiredState { stop, keeps_containers, ..self.desired });
    }

    fn handle_message(&mut self, message: WorkerMessage) {
        match message {
            WorkerMessage::Desired(desired) => self.apply_desired(desired),
            WorkerMessage::Log { log: text } => {
                while self.outputs.try_join_next().is_some() {}
                let log = Arc::clone(&self.log);
                self.outputs.spawn_blocking(move || log.lock().unwrap_or_else(PoisonError::into_inner).event(&text));
            }
        }
    }

    /// Applies a desired state from the worker. An expired lease and a stop command cannot be undone.
    fn apply_desired(&mut self, desired: DesiredState) {
        let renewal = if self.status.cause == Some(StopCause::Lease) { None } else { desired.granted_lease() };
        let DesiredState { lease, lease_length, .. } = self.desired.with_lease(renewal);
        self.status.lease = lease;
        self.status.lease_length = lease_length;
        let stop = desired.stop.map(|stop| stop.earliest(self.desired.stop)).or(self.desired.stop);
        let keeps_containers = if desired.stop.is_some() { desired } else { self.desired }.keeps_containers;
        self.desired = DesiredState { lease, lease_length, stop, keeps_containers, ..desired };
    }

    fn is_lease_expired(&self, now: u64) -> bool {
        self.desired.granted_lease().is_some_and(|lease| lease.deadlines().term <= now)
    }

    /// Sends the signals that are due, and returns the time of the next one.
    fn send_due_signals(&mut self, task: i32) -> Option<u64> {
        let now = boot_ms();
        let deadlines = self.desired.deadlines();
        if self.status.cause.is_none() && self.is_lease_expired(now) {
            self.status.cause = Some(StopCause::Lease);
            self.send_status();
        }
        let Some(Deadlines { kill, .. }) = deadlines.filter(|deadlines| deadlines.term <= now) else {
            self.sync_pause(task);
            return deadlines.map(|deadlines| deadlines.term);
        };
        let due = if kill <= now { Signal::KILL } else { Signal::TERM };
        if self.sent_signal.replace(due) != Some(due) {
            let detached = self.signal_all(task, if due == Signal::TERM { self.stop_signal() } else { due });
            // A stopped process does not handle SIGTERM until it is resumed.
            signal_group(task, Signal::CONT);
            detached.into_iter().for_each(|pid| signal_process(pid, Signal::CONT));
        }
        (now < kill).then_some(kill)
    }

    fn stop_signal(&self) -> Signal {
        match self.plan.stop_signal {
            // A container's launcher translates SIGTERM into the configured signal.
            _ if self.plan.uses_engine() => Signal::TERM,
            StopSignal::Term => Signal::TERM,
            StopSignal::Int => Signal::INT,
            StopSignal::Quit => Signal::QUIT,
            StopSignal::Hup => Signal::HUP,
            StopSignal::Usr1 => Signal::USR1,
            StopSignal::Usr2 => Signal::USR2,
            StopSignal::Winch => Signal::WINCH,
        }
    }

    /// Pauses or resumes the task to match the desired state.
    fn sync_pause(&mut self, task: i32) {
        let runs_container = self.plan.uses_engine() && !self.status.is_preparing;
        let should_pause =
            self.desired.paused && (self.desired.ready || runs_container || self.plan.pause == PauseMode::Stop);
        if std::mem::replace(&mut self.paused, should_pause) == should_pause {
            return;
        }
        match (self.plan.pause, should_pause) {
            (PauseMode::Signals, true) => signal_process(task, Signal::USR1),
            (PauseMode::Signals, false) => signal_process(task, Signal::USR2),
            (PauseMode::Stop, false) => drop(self.signal_all(task, Signal::CONT)),
            (PauseMode::Stop, true) => {
                let mut stopped = BTreeSet::new();
                for _ in 0..MAX_PAUSE_ROUNDS {
                    let signaled = self.signal_all(task, Signal::STOP);
                    if std::mem::replace(&mut stopped, signaled) == stopped {
                        break;
                    }
                }
            }
        }
    }

    /// Signals each process of the task once. Returns the pids of those that have left its process group.
    fn signal_all(&self, task: i32, signal: Signal) -> BTreeSet<i32> {
        signal_group(task, signal);
        let mut detached = BTreeSet::new();
        for (pid, group) in descendants(self.cleaner_pid()) {
            if group != task {
                signal_process(pid, signal);
                detached.insert(pid);
            }
        }
        detached
    }

    /// Returns the pid of the process that kills the task's leftover processes, if it has been started.
    fn cleaner_pid(&self) -> Option<i32> {
        self.cleaner.as_ref().map(|cleaner| cleaner.id().cast_signed())
    }

    /// Triggers the cleaner by closing its stdin, and kills processes until the guard has no children left.
    async fn clean_up(&mut self) {
        let cleaner = self.cleaner_pid();
        self.cleaner = None;
        while let Ok(reaped) = wait(WaitOptions::NOHANG) {
            if reaped.is_none() {
                for (pid, _) in descendants(cleaner) {
                    signal_process(pid, Signal::KILL);
                }
                sleep(REAP_POLL_INTERVAL).await;
            }
        }
    }

    /// Builds the outcome of a run whose main process has exited with `code`.
    fn describe_exit(&self, code: i32) -> RunOutcome {
        let exit = match code {
            129..=192 => format!("terminated by signal {} (code {code})", code - 128),
            _ => format!("exited with code {code}"),
        };
        let limit = self.plan.limits.memory.map(|bytes| format!("its limit is {} MiB", bytes.div_ceil(1 << 20)));
        // The launcher removes a cgroup that it cannot join.
        let [_, memory, _] = self.plan.cgroup.dirs();
        let has_cgroup = self.enforced.memory && memory.exists();
        let description = match (self.status.cause, limit) {
            (Some(StopCause::Lease), _) => {
                format!("stopped because its lease was not renewed for {}; {exit}", self.desired.lease_length)
            }
            _ if self.sent_signal == Some(Signal::KILL) => {
                format!("killed because the task did not stop in time; {exit}")
            }
            _ if self.sent_signal.is_some() => format!("stopped; {exit}"),
            (_, limit) if self.plan.cgroup.had_oom_kill() => {
                let limit = limit.filter(|_| self.plan.cgroup.may_have_hit_memory_limit());
                format!("out of memory ({}); {exit}", limit.as_deref().unwrap_or("the machine's memory is exhausted"))
            }
            // Without a cgroup, allocations simply fail, and the process exits in its own way.
            (_, Some(limit)) if code != 0 && !has_cgroup => {
                format!("{exit}, possibly out of memory ({limit})")
            }
            _ => exit,
        };
        RunOutcome::Exited { code: Some(code), cause: self.status.cause, description }
    }

    /// Writes a lifecycle event to the task's log.
    fn log_event(&self, text: &str) {
        self.log.lock().unwrap_or_else(PoisonError::into_inner).event(text);
    }

    fn report_journal_drops(&mut self) {
        while self.outputs.try_join_next().is_some() {}
        let log = Arc::clone(&self.log);
        // If the log is locked, its writer reports them.
        self.outputs.spawn_blocking(move || log.try_lock().map_or((), |mut log| log.report_journal_drops()));
    }

    fn send_status(&mut self) {
        // A worker that has missed a status connects again, and gets the latest.
        self.worker.take_if(|worker| !try_send_json(worker.get_ref().get_ref(), &self.status));
    }

    fn save_status(&self) -> io::Result<()> {
        hot_file::write(&self.dir.join(STATUS_FILE), &serde_json::to_vec(&self.status)?)
    }
}

/// Waits for the launcher's result. A successful `exec` closes the socket, and a started container is reported as a
/// JSON string. Anything else is an error, which is left in the socket and read when the run has exited.
async fn has_started(launcher: &UnixStream, plan: &RunPlan) -> bool {
    let mut first = [0];
    let peek = || Ok(rustix::net::recv(launcher, &mut first, rustix::net::RecvFlags::PEEK)?.0);
    match launcher.async_io(tokio::io::Interest::READABLE, peek).await {
        Ok(0) => !plan.uses_engine(),
        Ok(_) => first == *b"\"",
        Err(_) => false,
    }
}

/// Reads the next message from the worker. Never resolves while no worker is connected.
async fn recv_message(worker: &mut Option<Lines<BufReader<UnixStream>>>) -> WorkerMessage {
    if let Some(lines) = worker
        && let Ok(Some(line)) = lines.next_line().await
        && let Ok(message) = serde_json::from_str(&line)
    {
        return message;
    }
    *worker = None;
    std::future::pending().await
}
