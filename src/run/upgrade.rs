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

use super::options::environment;
use super::{STOP_DEADLINE, Signals, load};
use crate::args::local::{Run, UpgradePart};
use crate::output;
use clap::ValueEnum as _;
use longshore_config::Config;
use longshore_control::FEATURE_LEVEL;
use longshore_upgrade::Programs;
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
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The line that the new binary writes to standard output once it is connected. It must be the same in all releases.
const PROOF: &str = "connected";
/// The flag that passes the upgrade phase to a process.
const OPTION: &str = "--upgrade=";
/// The flag that passes a shorter than default lease. Only the process that supervises a trial receives it.
const LEASE_OPTION: &str = "--upgrade-lease=";
/// How much of the end of the new binary's log is retained to explain a failure.
const LAST_WORDS: usize = 1024;
/// How long a binary that failed its trial has to exit.
const FAILED: Duration = Duration::from_secs(2);
/// How long to wait for the last line of the new binary's log.
const LAST_LINE: Duration = Duration::from_millis(500);

/// Maximum duration of a trial while leases depend on this node. A default lease has 25 s left when the node stops, and
/// the remainder is needed to stop both binaries and reconnect. The limit is scaled down for shorter leases.
const LEASED_TRIAL: Duration = Duration::from_secs(12);

/// Execs the upgraded binary if there is one, and otherwise loads the configuration. The exec comes first, because the
/// configuration may contain keys that only the upgraded binary knows.
pub(super) fn hand_over_or_load(args: &Run) -> anyhow::Result<Config> {
    let file = &args.config.file;
    let programs = longshore_config::data_dir(file, environment()).map(|dir| Programs::new(&dir));
    if let (Some(programs), None) = (&programs, args.upgrade) {
        choose(programs);
    }
    let is_fallback = match args.upgrade {
        Some(UpgradePart::Try | UpgradePart::TryBriefly) => true,
        Some(UpgradePart::Prove) => false,
        Some(UpgradePart::Run) | None => programs.is_some_and(|programs| programs.last_upgrade_failed()),
    };
    if is_fallback { Ok(longshore_config::load_known(file, environment())?) } else { load(&args.config) }
}

/// Execs the binary from the last upgrade. Returns if there is none or if it cannot be used.
fn choose(programs: &Programs) {
    programs.settle();
    let newer = own_program().ok().and_then(|installed| programs.newer(&installed));
    if let Some(newer) = newer {
        if !programs.may_start_newer() {
            tracing::error!("the upgraded binary keeps crashing; running the installed binary until the next restart");
            return;
        }
        let error = become_program(&newer, UpgradePart::Run);
        tracing::error!(%error, "cannot start the upgraded binary; running the installed binary");
    }
}

/// Reaps child processes that exited before this binary started. They were tasks of the previous binary.
pub(super) fn forget_children() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Re-execs this binary as the supervisor of a trial. Returns only on failure. `lease` is the shortest lease that
/// depends on this node.
pub(super) fn begin(lease: Option<LeaseLength>) -> anyhow::Error {
    let phase = if lease.is_some() { UpgradePart::TryBriefly } else { UpgradePart::Try };
    let short_lease = lease.filter(|lease| *lease != LeaseLength::DEFAULT);
    let lease_flag = short_lease.map(|lease| format!("{LEASE_OPTION}{}ms", lease.term_ms()).into());
    match own_program() {
        Ok(current) => exec(&current, arguments(phase).chain(lease_flag)),
        Err(error) => error.into(),
    }
}

/// Runs the new binary as a child process, then execs the new binary if it connected, or the old one otherwise. Returns
/// only on a shutdown signal or if the exec fails.
pub(super) async fn try_new(programs: &Programs, config: &Config, lease: Option<LeaseLength>) -> anyhow::Result<()> {
    let limit = lease.map_or(Duration::MAX, |lease| lease.scale(LEASED_TRIAL));
    let grace = config.timers.upgrade_grace.min(limit);
    let level = config.control.feature_level.unwrap_or(FEATURE_LEVEL);
    let current = own_program()?;
    let mut signals = Signals::new()?;
    let result = match programs.tried().map(|new| Trial::start(&new, level)) {
        None => Err("its file is missing".to_owned()),
        Some(Err(error)) => Err(format!("it cannot be started: {error}")),
        Some(Ok(mut trial)) => {
            tracing::info!(?grace, "trying the new binary; rolling back unless it connects in time");
            let started = Instant::now();
            let result = tokio::select! {
                result = trial.prove(grace) => result,
                signal = signals.wanted() => {
                    tracing::info!(signal, "stopping");
                    trial.signal(Signal::TERM);
                    trial.end(STOP_DEADLINE).await;
                    return Ok(());
                }
            };
            let hint = " (the leases of exclusive tasks do not allow a longer trial; move or stop those tasks first)";
            let result = result.map_err(|reason| if started.elapsed() >= limit { reason + hint } else { reason });
            trial.end(if result.is_ok() { STOP_DEADLINE } else { lease.unwrap_or_default().scale(FAILED) }).await;
            result
        }
    };
    let install = |()| programs.accept(&current).map_err(|error| format!("it cannot be installed: {error}"));
    let next = match result.and_then(install) {
        Ok(new) => {
            tracing::info!(binary = %new.display(), "the new binary connected; restarting with it");
            new
        }
        Err(reason) => {
            tracing::error!(reason, "the new binary failed; rolling back to the old one");
            programs.refuse(reason);
            current
        }
    };
    Err(become_program(&next, UpgradePart::Run))
}

/// Runs in the new binary during its trial, and reports to the supervisor once it is connected. Resolves when the
/// supervisor closes standard input or exits.
pub(super) async fn prove(connected: impl Future<Output = ()>) {
    let mut watched = std::pin::pin!(async {
        // The supervisor never writes to the pipe, so the read returns only at EOF.
        let _ = tokio::io::stdin().read(&mut [0]).await;
    });
    tokio::select! {
        () = &mut watched => return,
        () = connected => drop(output::line(PROOF)),
    }
    watched.await;
}

/// Returns the path of the running binary.
fn own_program() -> io::Result<PathBuf> {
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
fn become_program(binary: &Path, phase: UpgradePart) -> anyhow::Error {
    exec(binary, arguments(phase))
}

fn exec(binary: &Path, arguments: impl Iterator<Item = OsString>) -> anyhow::Error {
    let error = std::process::Command::new(binary).args(arguments).exec();
    anyhow::Error::new(error).context(format!("cannot start {}", binary.display()))
}

/// Returns this process's arguments, with the upgrade flags replaced by the flag for `phase`.
fn arguments(phase: UpgradePart) -> impl Iterator<Item = OsString> {
    let is_upgrade_flag = |argument: &OsString| {
        argument.to_str().is_some_and(|text| text.starts_with(OPTION) || text.starts_with(LEASE_OPTION))
    };
    let phase_flag = phase.to_possible_value().map(|value| OsString::from(format!("{OPTION}{}", value.get_name())));
    std::env::args_os().skip(1).filter(move |argument| !is_upgrade_flag(argument)).chain(phase_flag)
}

/// A new binary that is running on trial as a child process.
struct Trial {
    child: Child,
    /// The most recent bytes of the child's standard error.
    last_words: Arc<Mutex<Vec<u8>>>,
    log: JoinSet<()>,
}

impl Trial {
    /// Spawns the new binary. `level` is the highest feature level that the old binary supports.
    fn start(binary: &Path, level: u32) -> io::Result<Self> {
        let mut command = Command::new(binary);
        command.args(arguments(UpgradePart::Prove)).process_group(0).kill_on_drop(true);
        // Pin the feature level, because the old binary could not be restored if the cluster's level rose now.
        command.env("LONGSHORE_CONTROL__FEATURE_LEVEL", level.to_string());
        // systemd tracks only the supervisor's process id, so the child must not send notifications.
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let log_tail = Arc::new(Mutex::default());
        let mut log_task = JoinSet::new();
        if let Some(stderr) = child.stderr.take() {
            log_task.spawn(pass_on(stderr, Arc::clone(&log_tail)));
        }
        Ok(Self { child, last_words: log_tail, log: log_task })
    }

    /// Waits until the child reports that it is connected.
    ///
    /// # Errors
    /// Returns the reason if the child exits or times out first, followed by the last line of its log.
    async fn prove(&mut self, grace: Duration) -> Result<(), String> {
        let Some(stdout) = self.child.stdout.take() else {
            return Err("its standard output is not available".to_owned());
        };
        let mut line = String::new();
        let mut stdout = BufReader::new(stdout).take(LAST_WORDS as u64);
        let reason = match timeout(grace, stdout.read_line(&mut line)).await {
            Ok(_) if line.trim_end() == PROOF => return Ok(()),
            Err(_) => format!("it was not connected after {}", output::duration(grace)),
            Ok(_) => match timeout(FAILED, self.child.wait()).await {
                Ok(Ok(status)) => format!("it exited with {status}"),
                _ => "it closed its standard output".to_owned(),
            },
        };
        // The child's own children may have inherited its standard error, so do not wait for EOF indefinitely.
        let _ = timeout(LAST_LINE, self.log.join_next()).await;
        let log = self.last_words.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let last_line = String::from_utf8_lossy(&log).lines().rfind(|line| !line.trim().is_empty()).map(output::plain);
        Err(match last_line {
            Some(last_line) => format!("{reason}: {last_line}"),
            None => reason,
        })
    }

    /// Stops the child, which leaves its tasks running for the next binary. Kills it if it does not exit in time.
    async fn end(mut self, patience: Duration) {
        // `wait` closes the child's standard input, which is its signal to exit.
        if timeout(patience, self.child.wait()).await.is_err() {
            tracing::warn!("the new binary did not exit in time; killing it");
            if let Some(group) = self.pid() {
                // The child may have exited in the meantime.
                let _ = kill_process_group(group, Signal::KILL);
            }
            let _ = self.child.wait().await;
        }
    }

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
async fn pass_on(mut stderr: ChildStderr, last_words: Arc<Mutex<Vec<u8>>>) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stderr.read(&mut buffer).await {
        output::raw_error(&buffer[..count]);
        let mut last = last_words.lock().unwrap_or_else(PoisonError::into_inner);
        last.extend_from_slice(&buffer[..count]);
        let old = last.len().saturating_sub(LAST_WORDS);
        last.drain(..old);
    }
}
