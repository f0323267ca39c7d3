//! Has the process go on with another program, and with the old one again if that fails.
//!
//! ```text
//! old program, serves ─ exec ─▶ old program, only watches ─┬─ exec ─▶ new program, serves: it said "connected"
//!                                  │ starts                └─ exec ─▶ old program, serves: it did not
//!                                  ▼
//!                               new program, serves for the trial
//! ```
//!
//! The process id stays, so systemd, containers and the parents of tasks notice nothing. Each exec frees all that the program before
//! had locked or bound. Tasks run on: a program that ends leaves them to the next one.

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

/// What the new program writes to its standard output when it is connected. All releases must keep to it.
const PROOF: &str = "connected";
/// The option that says which part a process has.
const OPTION: &str = "--upgrade=";
/// The option that names a short lease. Only the process that watches a trial gets it.
const LEASE_OPTION: &str = "--upgrade-lease=";
/// Most bytes of the new program's log that explain its failure.
const LAST_WORDS: usize = 1024;
/// Time to end for a program that has not proven itself.
const FAILED: Duration = Duration::from_secs(2);
/// Time for the last line of a log to arrive.
const LAST_LINE: Duration = Duration::from_millis(500);

/// Longest trial while leases depend on this node. A lease has 25 s left when the node stops; the rest is for stopping both
/// binaries and reconnecting. It shrinks with the shortest lease.
const LEASED_TRIAL: Duration = Duration::from_secs(12);

/// Becomes the upgraded binary if there is one, which may know keys that this one does not. Otherwise reads the configuration.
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

/// Becomes the program that the last upgrade has brought, unless there is none.
fn choose(programs: &Programs) {
    programs.settle();
    let newer = own_program().ok().and_then(|installed| programs.newer(&installed));
    if let Some(newer) = newer {
        if !programs.may_start_newer() {
            tracing::error!("the upgraded binary keeps crashing; the installed one runs until the next start");
            return;
        }
        let error = become_program(&newer, UpgradePart::Run);
        tracing::error!(%error, "the program of the last upgrade cannot be started; the installed one runs");
    }
}

/// Children that have ended before this program began: tasks of the one before.
pub(super) fn forget_children() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Goes on as the same program, which tries the new one. Returns only if that fails. `lease` is the shortest that depends on this node.
pub(super) fn begin(lease: Option<LeaseLength>) -> anyhow::Error {
    let trial = if lease.is_some() { UpgradePart::TryBriefly } else { UpgradePart::Try };
    let short = lease.filter(|lease| *lease != LeaseLength::DEFAULT);
    let option = short.map(|lease| format!("{LEASE_OPTION}{}ms", lease.term_ms()).into());
    match own_program() {
        Ok(own) => exec(&own, arguments(trial).chain(option)),
        Err(error) => error.into(),
    }
}

/// Tries the new program while this process only watches. Then becomes the new one or the old one. Returns when a signal came, or
/// when neither can be started.
pub(super) async fn try_new(programs: &Programs, config: &Config, lease: Option<LeaseLength>) -> anyhow::Result<()> {
    let limit = lease.map_or(Duration::MAX, |lease| lease.scale(LEASED_TRIAL));
    let (grace, level) =
        (config.timers.upgrade_grace.min(limit), config.control.feature_level.unwrap_or(FEATURE_LEVEL));
    let (own, mut signals) = (own_program()?, Signals::new()?);
    let proven = match programs.tried().map(|new| Trial::start(&new, level)) {
        None => Err("it is gone".to_owned()),
        Some(Err(error)) => Err(format!("it cannot be started: {error}")),
        Some(Ok(mut trial)) => {
            tracing::info!(?grace, "trying the new program; unless it is connected in time, the old one returns");
            let begun = Instant::now();
            let proven = tokio::select! {
                proven = trial.prove(grace) => proven,
                signal = signals.wanted() => {
                    tracing::info!(signal, "stopping");
                    trial.signal(Signal::TERM);
                    trial.end(STOP_DEADLINE).await;
                    return Ok(());
                }
            };
            let hint = " (the leases of exclusive tasks allow no longer trial; move or stop those tasks first)";
            let proven = proven.map_err(|why| if begun.elapsed() >= limit { why + hint } else { why });
            trial.end(if proven.is_ok() { STOP_DEADLINE } else { lease.unwrap_or_default().scale(FAILED) }).await;
            proven
        }
    };
    let keep = |()| programs.accept(&own).map_err(|error| format!("it cannot be kept: {error}"));
    let next = match proven.and_then(keep) {
        Ok(new) => {
            tracing::info!(program = %new.display(), "the new program is connected, and runs from now on");
            new
        }
        Err(why) => {
            tracing::error!(why, "the new program has failed; the old one is back");
            programs.refuse(why);
            own
        }
    };
    Err(become_program(&next, UpgradePart::Run))
}

/// In the new program: tells the watching process that this one is connected. Resolves when that process wants it to end, or is gone.
pub(super) async fn prove(connected: impl Future<Output = ()>) {
    let mut watched = std::pin::pin!(async {
        // Nothing is ever written; it is closed.
        let _ = tokio::io::stdin().read(&mut [0]).await;
    });
    tokio::select! {
        () = &mut watched => return,
        () = connected => drop(output::line(PROOF)),
    }
    watched.await;
}

/// The file of this program.
fn own_program() -> io::Result<PathBuf> {
    let own = std::env::current_exe()?;
    // The kernel adds this when the file was replaced or removed.
    let replaced = own.to_str().and_then(|own| own.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(match replaced {
        Some(path) if path.exists() => path,
        Some(_) => PathBuf::from("/proc/self/exe"),
        None => own,
    })
}

/// Goes on as this program, with the same arguments. Returns only if that fails.
fn become_program(program: &Path, part: UpgradePart) -> anyhow::Error {
    exec(program, arguments(part))
}

fn exec(program: &Path, arguments: impl Iterator<Item = OsString>) -> anyhow::Error {
    let error = std::process::Command::new(program).args(arguments).exec();
    anyhow::Error::new(error).context(format!("cannot start {}", program.display()))
}

/// The arguments of this process, for one with another part.
fn arguments(part: UpgradePart) -> impl Iterator<Item = OsString> {
    let is_part = |argument: &OsString| {
        argument.to_str().is_some_and(|text| text.starts_with(OPTION) || text.starts_with(LEASE_OPTION))
    };
    let name = part.to_possible_value().map(|value| OsString::from(format!("{OPTION}{}", value.get_name())));
    std::env::args_os().skip(1).filter(move |argument| !is_part(argument)).chain(name)
}

/// A new program that is tried.
struct Trial {
    child: Child,
    /// The end of its log.
    last_words: Arc<Mutex<Vec<u8>>>,
    log: JoinSet<()>,
}

impl Trial {
    /// `level` is the feature level that the old program knows.
    fn start(program: &Path, level: u32) -> io::Result<Self> {
        let mut command = Command::new(program);
        command.args(arguments(UpgradePart::Prove)).process_group(0).kill_on_drop(true);
        // If the cluster's level rose now, the old program could not return.
        command.env("LONGSHORE_CONTROL__FEATURE_LEVEL", level.to_string());
        // systemd knows this process only.
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let (last_words, mut log) = (Arc::new(Mutex::default()), JoinSet::new());
        if let Some(stderr) = child.stderr.take() {
            log.spawn(pass_on(stderr, Arc::clone(&last_words)));
        }
        Ok(Self { child, last_words, log })
    }

    /// Waits until it is connected.
    ///
    /// # Errors
    /// Why it is not.
    async fn prove(&mut self, grace: Duration) -> Result<(), String> {
        let Some(stdout) = self.child.stdout.take() else { return Err("it has no output".to_owned()) };
        let (mut line, mut stdout) = (String::new(), BufReader::new(stdout).take(LAST_WORDS as u64));
        let why = match timeout(grace, stdout.read_line(&mut line)).await {
            Ok(_) if line.trim_end() == PROOF => return Ok(()),
            Err(_) => format!("it was not connected after {}", output::duration(grace)),
            Ok(_) => match timeout(FAILED, self.child.wait()).await {
                Ok(Ok(status)) => format!("it has ended with {status}"),
                _ => "it has closed its output".to_owned(),
            },
        };
        // Whoever has its standard error may keep it open.
        let _ = timeout(LAST_LINE, self.log.join_next()).await;
        let log = self.last_words.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let last = String::from_utf8_lossy(&log).lines().rfind(|line| !line.trim().is_empty()).map(output::plain);
        Err(last.map_or_else(|| why.clone(), |last| format!("{why}: {last}")))
    }

    /// Has it end, and leave its tasks to the next program.
    async fn end(mut self, patience: Duration) {
        // Waiting closes its input, which tells it.
        if timeout(patience, self.child.wait()).await.is_err() {
            tracing::warn!("the new program has not ended in time; it is killed");
            if let Some(group) = self.pid() {
                // It may have ended just now.
                let _ = kill_process_group(group, Signal::KILL);
            }
            let _ = self.child.wait().await;
        }
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // It may have ended just now.
            let _ = kill_process(pid, signal);
        }
    }

    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.try_into().ok()?)
    }
}

/// Passes on what the new program logs, and keeps the end of it.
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
