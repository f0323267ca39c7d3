//! Replaces the running binary with a new one, and rolls back to the old one if the new one fails its trial.
//!
//! ```text
//! old binary, serving ─ exec ─▶ old binary, supervising ─┬─ exec ─▶ new binary, serving (trial reported "connected")
//!                                  │ spawns              └─ exec ─▶ old binary, serving (trial failed)
//!                                  ▼
//!                               new binary, serving during the trial
//! ```
//!
//! The process id does not change, so the upgrade is invisible to systemd, container runtimes and the tasks' parents.
//! Each exec releases all locks and sockets of the previous binary. Tasks keep running, and the next binary adopts
//! them.

use super::last_good::Loaded;
use super::options::environment;
use super::overlay::Overlays;
use super::{SHUTDOWN_TIMEOUT, Signals, load_files};
use clap::ValueEnum as _;
use longshore_cli::args::local::{Run, UpgradePhase};
use longshore_cli::output;
use longshore_config::Config;
use longshore_control::FEATURE_LEVEL;
use longshore_spawn::JoinSet;
use longshore_upgrade::BinaryStore;
use longshore_wire::lease::LeaseLength;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, wait};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tokio::time::{Instant, timeout};

/// The line that the new binary writes to standard output once it is connected. It must be the same in all releases.
const CONNECTED_LINE: &str = "connected";
/// The flag that passes the upgrade phase to a process.
const PHASE_FLAG: &str = "--upgrade=";
/// The flag that passes a shorter than default lease. Only the process that supervises a trial receives it.
const LEASE_FLAG: &str = "--upgrade-lease=";
/// How much of the end of the new binary's log is retained to explain a failure.
const MAX_LOG_TAIL_BYTES: usize = 1024;
/// How long a binary that failed its trial has to exit.
const FAILED_TRIAL_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the last line of the new binary's log.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum duration of a trial while leases depend on this node. A default lease has 25 s left when the node stops, and
/// the remainder is needed to stop both binaries and reconnect. The limit is scaled down for shorter leases.
const MAX_TRIAL_WITH_LEASES: Duration = Duration::from_secs(12);
/// Follows the reason of a trial that has reached that limit.
pub(super) const LEASE_LIMIT_HINT: &str =
    " (the leases of exclusive tasks do not allow a longer trial; move or stop those tasks first)";

/// How long the leases allow a trial to last. `lease` is the shortest that depends on this node.
pub(super) fn trial_limit(lease: Option<LeaseLength>) -> Duration {
    lease.map_or(Duration::MAX, |lease| lease.scale(MAX_TRIAL_WITH_LEASES))
}

/// Execs the upgraded binary if there is one, and otherwise loads the configuration. The exec comes first, because the
/// configuration may contain keys that only the upgraded binary knows.
pub(super) fn exec_upgraded_or_load_config(args: &Run, overlays: &Overlays) -> anyhow::Result<Loaded> {
    let file = &args.config.file;
    let binaries = longshore_config::read_data_dir(file, environment()).map(|dir| BinaryStore::new(&dir));
    if let (Some(binaries), None) = (&binaries, args.upgrade) {
        exec_upgraded_binary(binaries);
    }
    let is_fallback = match args.upgrade {
        Some(UpgradePhase::Try | UpgradePhase::TryBriefly) => true,
        Some(UpgradePhase::Prove) => false,
        _ => binaries.is_some_and(|binaries| binaries.last_upgrade_failed()),
    };
    Loaded::new(file, overlays.active()?, args.upgrade, || {
        if is_fallback { Ok(longshore_config::load_ignoring_unknown(file, environment())?) } else { load_files(file) }
    })
}

/// Execs the binary from the last upgrade. Returns if there is none or if it cannot be used.
fn exec_upgraded_binary(binaries: &BinaryStore) {
    binaries.clean_up_interrupted();
    let newer = current_binary().ok().and_then(|installed| binaries.upgraded_binary(&installed));
    if let Some(newer) = newer {
        if !binaries.try_record_start() {
            tracing::error!("the upgraded binary keeps crashing; running the installed binary until the next restart");
            return;
        }
        let error = exec_in_phase(&newer, UpgradePhase::Run);
        tracing::error!(%error, "cannot start the upgraded binary; running the installed binary");
    }
}

/// Reaps child processes that exited before this binary started. They were tasks of the previous binary.
pub(super) fn reap_children() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Re-execs this binary as the supervisor of a trial. Returns only on failure. `lease` is the shortest lease that
/// depends on this node.
pub(super) fn exec_supervisor(lease: Option<LeaseLength>) -> anyhow::Error {
    let phase = if lease.is_some() { UpgradePhase::TryBriefly } else { UpgradePhase::Try };
    let short_lease = lease.filter(|lease| *lease != LeaseLength::DEFAULT);
    let lease_flag = short_lease.map(|lease| format!("{LEASE_FLAG}{}ms", lease.term_ms()).into());
    match current_binary() {
        Ok(current) => exec(&current, arguments_for_phase(phase).chain(lease_flag)),
        Err(error) => error.into(),
    }
}

/// Re-execs this binary in the given phase. Returns only on failure.
pub(super) fn exec_self(phase: UpgradePhase) -> anyhow::Error {
    current_binary().map_or_else(Into::into, |current| exec_in_phase(&current, phase))
}

/// Runs the new binary as a child process, then execs the new binary if it connected, or the old one otherwise. Returns
/// only on a shutdown signal or if the exec fails.
pub(super) async fn supervise_trial(
    binaries: &BinaryStore,
    config: &Config,
    lease: Option<LeaseLength>,
) -> anyhow::Result<()> {
    let limit = trial_limit(lease);
    let grace = config.timers.upgrade_grace.min(limit);
    let level = config.control.feature_level.unwrap_or(FEATURE_LEVEL);
    let current = current_binary()?;
    let mut signals = Signals::new()?;
    let result = match binaries.trial_binary().map(|new| Trial::start(&new, level)) {
        None => Err("the new binary's file is missing".to_owned()),
        Some(Err(error)) => Err(format!("the new binary cannot be started: {error}")),
        Some(Ok(mut trial)) => {
            tracing::info!(?grace, "trying the new binary; rolling back unless it connects in time");
            let started = Instant::now();
            let result = tokio::select! {
                result = trial.wait_connected(grace) => result,
                signal = signals.wait_for_shutdown() => {
                    tracing::info!(signal, "stopping");
                    trial.signal(Signal::TERM);
                    trial.stop(SHUTDOWN_TIMEOUT).await;
                    return Ok(());
                }
            };
            let result =
                result.map_err(|reason| if started.elapsed() >= limit { reason + LEASE_LIMIT_HINT } else { reason });
            trial
                .stop(if result.is_ok() {
                    SHUTDOWN_TIMEOUT
                } else {
                    lease.unwrap_or_default().scale(FAILED_TRIAL_EXIT_TIMEOUT)
                })
                .await;
            result
        }
    };
    let install =
        |()| binaries.accept(&current).map_err(|error| format!("the new binary cannot be installed: {error}"));
    let next = match result.and_then(install) {
        Ok(new) => {
            tracing::info!(binary = %new.display(), "the new binary connected; restarting with it");
            new
        }
        Err(reason) => {
            tracing::error!(reason, "the new binary failed; rolling back to the old one");
            binaries.reject(reason);
            current
        }
    };
    Err(exec_in_phase(&next, UpgradePhase::Run))
}

/// Runs in the new binary during its trial, and reports to the supervisor once it is connected. Resolves when the
/// supervisor closes standard input or exits.
pub(super) async fn report_to_supervisor(connected: impl Future<Output = ()>) {
    let mut stdin_closed = std::pin::pin!(async {
        // The supervisor never writes to the pipe, so the read returns only at EOF.
        let _ = tokio::io::stdin().read(&mut [0]).await;
    });
    tokio::select! {
        () = &mut stdin_closed => return,
        () = connected => drop(output::line(CONNECTED_LINE)),
    }
    stdin_closed.await;
}

/// Returns the path of the running binary.
fn current_binary() -> io::Result<PathBuf> {
    let exe = std::env::current_exe()?;
    // The kernel appends this suffix if the file was replaced or removed.
    let replaced = exe.to_str().and_then(|exe| exe.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(match replaced {
        Some(path) if path.exists() => path,
        Some(_) => PathBuf::from("/proc/self/exe"),
        None => exe,
    })
}

/// Execs a binary with this process's arguments and the given phase. Returns only on failure.
fn exec_in_phase(binary: &Path, phase: UpgradePhase) -> anyhow::Error {
    exec(binary, arguments_for_phase(phase))
}

/// Replaces this process with `binary`. Returns only on failure.
fn exec(binary: &Path, arguments: impl Iterator<Item = OsString>) -> anyhow::Error {
    let error = std::process::Command::new(binary).args(arguments).exec();
    anyhow::Error::new(error).context(format!("cannot start {}", binary.display()))
}

/// Returns this process's arguments, with the upgrade flags replaced by the flag for `phase`.
fn arguments_for_phase(phase: UpgradePhase) -> impl Iterator<Item = OsString> {
    let is_upgrade_flag = |argument: &OsString| {
        argument.to_str().is_some_and(|text| text.starts_with(PHASE_FLAG) || text.starts_with(LEASE_FLAG))
    };
    let phase_flag = phase.to_possible_value().map(|value| OsString::from(format!("{PHASE_FLAG}{}", value.get_name())));
    std::env::args_os().skip(1).filter(move |argument| !is_upgrade_flag(argument)).chain(phase_flag)
}

/// A new binary that is running on trial as a child process.
struct Trial {
    child: Child,
    /// The most recent bytes of the child's standard error.
    log_tail: Arc<Mutex<Vec<u8>>>,
    /// The task that forwards the child's standard error.
    log_task: JoinSet<()>,
}

impl Trial {
    /// Spawns the new binary. `level` is the highest feature level that the old binary supports.
    fn start(binary: &Path, level: u32) -> io::Result<Self> {
        let mut command = Command::new(binary);
        command.args(arguments_for_phase(UpgradePhase::Prove)).process_group(0).kill_on_drop(true);
        // Pin the feature level, because the old binary could not be restored if the cluster's level rose now.
        command.env("LONGSHORE_CONTROL__FEATURE_LEVEL", level.to_string());
        // systemd tracks only the supervisor's process id, so the child must not send notifications.
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let log_tail = Arc::new(Mutex::default());
        let mut log_task = JoinSet::new();
        if let Some(stderr) = child.stderr.take() {
            log_task.spawn(forward_stderr(stderr, Arc::clone(&log_tail)));
        }
        Ok(Self { child, log_tail, log_task })
    }

    /// Waits until the child reports that it is connected.
    ///
    /// # Errors
    /// Returns the reason if the child exits or times out first, followed by the last line of its log.
    async fn wait_connected(&mut self, grace: Duration) -> Result<(), String> {
        let Some(stdout) = self.child.stdout.take() else {
            return Err("cannot read the new binary's standard output".to_owned());
        };
        let mut line = String::new();
        let mut stdout = BufReader::new(stdout).take(MAX_LOG_TAIL_BYTES as u64);
        let reason = match timeout(grace, stdout.read_line(&mut line)).await {
            Ok(_) if line.trim_end() == CONNECTED_LINE => return Ok(()),
            Err(_) => format!("the new binary was not connected after {}", output::format_duration(grace)),
            Ok(_) => match timeout(FAILED_TRIAL_EXIT_TIMEOUT, self.child.wait()).await {
                Ok(Ok(status)) => format!("the new binary exited with {status}"),
                _ => "the new binary closed its standard output".to_owned(),
            },
        };
        // The child's own children may have inherited its standard error, so do not wait for EOF indefinitely.
        let _ = timeout(LOG_FLUSH_TIMEOUT, self.log_task.join_next()).await;
        let log = self.log_tail.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let last_line =
            String::from_utf8_lossy(&log).lines().rfind(|line| !line.trim().is_empty()).map(output::sanitize);
        Err(match last_line {
            Some(last_line) => format!("{reason}: {last_line}"),
            None => reason,
        })
    }

    /// Stops the child, which leaves its tasks running for the next binary. Kills it if it does not exit in time.
    async fn stop(mut self, exit_timeout: Duration) {
        // `wait` closes the child's standard input, which is its signal to exit.
        if timeout(exit_timeout, self.child.wait()).await.is_err() {
            tracing::warn!("the new binary did not exit in time; killing it");
            if let Some(group) = self.pid() {
                // The child may have exited in the meantime.
                let _ = kill_process_group(group, Signal::KILL);
            }
            let _ = self.child.wait().await;
        }
    }

    /// Sends `signal` to the child process.
    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // The child may have exited in the meantime.
            let _ = kill_process(pid, signal);
        }
    }

    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.try_into().ok()?)
    }
}

/// Forwards the child's standard error to this process's, and retains its tail.
async fn forward_stderr(mut stderr: ChildStderr, log_tail: Arc<Mutex<Vec<u8>>>) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        output::raw_stderr(&buffer[..count]);
        let mut tail = log_tail.lock().unwrap_or_else(PoisonError::into_inner);
        tail.extend_from_slice(&buffer[..count]);
        let excess = tail.len().saturating_sub(MAX_LOG_TAIL_BYTES);
        tail.drain(..excess);
    }
}
