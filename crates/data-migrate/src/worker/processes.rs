//! Stops the processes that a worker of 650837d has left running.

use crate::list;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The time between SIGTERM and SIGKILL that tasks had.
const GRACE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(50);

/// The leader of a task's process group. Start time and boot id tell it from a later process with the same pid.
#[derive(Deserialize)]
pub(super) struct Process {
    pid: i32,
    start: u64,
    boot: String,
}

/// The group and start time of a live process.
fn stat(pid: i32) -> Option<(i32, u64)> {
    let bytes = fs::read(format!("/proc/{pid}/stat")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    let is_alive = !["Z", "X"].contains(fields.first()?);
    is_alive.then_some((fields.get(2)?.parse().ok()?, fields.get(19)?.parse().ok()?))
}

/// Stops the recorded groups, and every process whose environment names the data of one of `tasks`: the worker may have died
/// before it recorded a pid, and a daemon leaves its group.
pub(super) fn stop(recorded: Vec<Process>, tasks: &[PathBuf]) -> io::Result<()> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    let is_alive = |old: &&Process| old.boot == boot.trim() && stat(old.pid) == Some((old.pid, old.start));
    let groups: BTreeSet<i32> = recorded.iter().filter(is_alive).map(|process| process.pid).collect();
    let variable =
        |task: &PathBuf| Ok([b"LONGSHORE_DATA=", task.canonicalize()?.as_os_str().as_bytes(), b"/data"].concat());
    let variables = tasks.iter().map(variable).collect::<io::Result<BTreeSet<Vec<u8>>>>()?;
    let belongs = |pid: &i32| {
        let Some((group, _)) = stat(*pid).filter(|_| pid.cast_unsigned() != std::process::id()) else { return false };
        let environment = || fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        groups.contains(&group) || environment().split(|byte| *byte == 0).any(|entry| variables.contains(entry))
    };
    let (begun, mut signal) = (Instant::now(), Some(Signal::TERM));
    loop {
        let all = list(Path::new("/proc"))?.into_iter().filter_map(|path| path.file_name()?.to_str()?.parse().ok());
        let left: Vec<i32> = all.filter(belongs).collect();
        if left.is_empty() {
            return Ok(());
        }
        if begun.elapsed() > 3 * GRACE {
            return Err(io::Error::other(format!("the processes {left:?} of old tasks do not end")));
        }
        for (pid, signal) in left.into_iter().filter_map(|pid| Pid::from_raw(pid).zip(signal)) {
            // It may have ended meanwhile. Any other failure shows in the next round.
            let _ = kill_process(pid, signal);
        }
        std::thread::sleep(POLL);
        signal = (begun.elapsed() > GRACE).then_some(Signal::KILL);
    }
}
