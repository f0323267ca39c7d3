//! The child process that tries a pattern on a text, and ends itself when that takes too long.
//!
//! A request is one JSON line: the rule, the text and the time allowed. The reply is a line with the time used.

use super::cpu_time;
use anyhow::{Context as _, Result, anyhow};
use rustix::time::ClockId;
use std::cell::RefCell;
use std::collections::hash_map::{Entry, HashMap};
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use tremor_script::grok::Pattern;

/// For a child that gets no CPU at all.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the child looks at its clock.
const TICK: Duration = Duration::from_millis(10);

thread_local!(static CHILD: RefCell<Option<Trials>> = const { RefCell::new(None) });

struct Trials {
    child: Child,
    socket: BufReader<UnixStream>,
}

/// The CPU time of the match, or at least `allowed`.
pub(super) fn time(rule: &str, text: &str, allowed: Duration) -> Result<Duration> {
    let request = serde_json::to_string(&(rule, text, allowed))? + "\n";
    let attempt = || {
        let mut trials = CHILD.take().map_or_else(Trials::start, Ok)?;
        let used = trials.ask(&request)?;
        CHILD.set((used < allowed).then_some(trials));
        anyhow::Ok(used)
    };
    // A signal to all processes of the task may have ended the child.
    attempt().or_else(|_| attempt()).context("grok||: cannot try the pattern")
}

impl Trials {
    fn start() -> Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        let (input, output) = (OwnedFd::from(theirs.try_clone()?), OwnedFd::from(theirs));
        // This path also leads to a binary that an upgrade has replaced.
        let child = Command::new("/proc/self/exe").arg("try-grok").stdin(input).stdout(output).spawn()?;
        Ok(Self { child, socket: BufReader::new(socket) })
    }

    fn ask(&mut self, request: &str) -> Result<Duration> {
        let mut reply = String::new();
        self.socket.get_mut().write_all(request.as_bytes())?;
        self.socket.read_line(&mut reply)?;
        Ok(serde_json::from_str(&reply)?)
    }
}

impl Drop for Trials {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

/// The child's side. It ends with its input, or after a match that is not finished in time.
pub(crate) fn serve_trials() -> Result<()> {
    let ((work, jobs), (done, results)) = (sync_channel::<(Pattern, String)>(1), sync_channel(1));
    std::thread::Builder::new().spawn(move || {
        for (pattern, text) in jobs {
            let _ = done.send(pattern.matches(text.as_bytes()).is_ok());
        }
    })?;
    let mut patterns = HashMap::new();
    for request in io::stdin().lines() {
        let (rule, text, allowed): (String, String, Duration) = serde_json::from_str(&request?)?;
        let pattern = match patterns.entry(rule) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let pattern = Pattern::from_file(super::SITE_PATTERNS, new.key()).or_else(|_| Pattern::new(new.key()));
                new.insert(pattern.map_err(|error| anyhow!("{error}"))?)
            }
        };
        let start = cpu_time(ClockId::ProcessCPUTime);
        let used = || cpu_time(ClockId::ProcessCPUTime).saturating_sub(start);
        work.send((pattern.clone(), text)).map_err(|_| anyhow!("the matcher has ended"))?;
        while results.recv_timeout(TICK).is_err() && used() < allowed {}
        let used = used();
        writeln!(io::stdout(), "{}", serde_json::to_string(&used)?)?;
        if used >= allowed {
            break;
        }
    }
    Ok(())
}
