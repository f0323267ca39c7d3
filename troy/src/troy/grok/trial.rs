//! The child process that times a pattern on an input, and exits if the match takes too long.
//!
//! A request is one JSON line with the rule, the input and the time limit. The reply is one line with the time used.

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

/// How long to wait for the child's reply. It expires only if the child gets no CPU time at all.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the child checks its CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

thread_local!(static CHILD: RefCell<Option<TrialProcess>> = const { RefCell::new(None) });

/// The child process that times `grok` matches, and the socket to it.
struct TrialProcess {
    child: Child,
    socket: BufReader<UnixStream>,
}

/// Returns the CPU time of the match, which is at least the limit if the match was aborted.
pub(super) fn measure_match(rule: &str, text: &str, limit: Duration) -> Result<Duration> {
    let request = serde_json::to_string(&(rule, text, limit))? + "\n";
    let attempt = || {
        let mut process = CHILD.take().map_or_else(TrialProcess::start, Ok)?;
        let used = process.send_request(&request)?;
        CHILD.set((used < limit).then_some(process));
        anyhow::Ok(used)
    };
    // Retry once: a signal to all processes of the task may have killed the child.
    attempt().or_else(|_| attempt()).context("grok||: cannot time the pattern in a child process")
}

impl TrialProcess {
    fn start() -> Result<Self> {
        let (socket, child_socket) = UnixStream::pair()?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_write_timeout(Some(REPLY_TIMEOUT))?;
        let input = OwnedFd::from(child_socket.try_clone()?);
        let output = OwnedFd::from(child_socket);
        // This path works even if an upgrade has replaced the binary.
        let child = Command::new("/proc/self/exe").arg("try-grok").stdin(input).stdout(output).spawn()?;
        Ok(Self { child, socket: BufReader::new(socket) })
    }

    fn send_request(&mut self, request: &str) -> Result<Duration> {
        let mut reply = String::new();
        self.socket.get_mut().write_all(request.as_bytes())?;
        self.socket.read_line(&mut reply)?;
        Ok(serde_json::from_str(&reply)?)
    }
}

impl Drop for TrialProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The child's main loop. It exits at the end of its input, or after a match that exceeds its time limit.
pub(crate) fn serve_trials() -> Result<()> {
    let (job_tx, jobs) = sync_channel::<(Pattern, String)>(1);
    let (result_tx, results) = sync_channel(1);
    std::thread::Builder::new().spawn(move || {
        for (pattern, text) in jobs {
            let _ = result_tx.send(pattern.matches(text.as_bytes()).is_ok());
        }
    })?;
    let mut patterns = HashMap::new();
    for request in io::stdin().lines() {
        let (rule, text, limit): (String, String, Duration) = serde_json::from_str(&request?)?;
        let pattern = match patterns.entry(rule) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(new) => {
                let pattern =
                    Pattern::from_file(super::SYSTEM_PATTERNS_FILE, new.key()).or_else(|_| Pattern::new(new.key()));
                new.insert(pattern.map_err(|error| anyhow!("{error}"))?)
            }
        };
        let start = cpu_time(ClockId::ProcessCPUTime);
        let used = || cpu_time(ClockId::ProcessCPUTime).saturating_sub(start);
        job_tx.send((pattern.clone(), text)).map_err(|_| anyhow!("the matcher thread has exited"))?;
        while results.recv_timeout(POLL_INTERVAL).is_err() && used() < limit {}
        let used = used();
        writeln!(io::stdout(), "{}", serde_json::to_string(&used)?)?;
        if used >= limit {
            break;
        }
    }
    Ok(())
}
