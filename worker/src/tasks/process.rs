//! Identifies processes by pid, start time and boot id, waits for them and signals them.
//!
//! A pid alone may belong to another program by now. With the start time from `/proc/PID/stat` and the kernel's boot id it is
//! unique, so a worker that was killed finds its tasks again and never signals another program.

use crate::users::User;
use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions, kill_process, kill_process_group, pidfd_open, waitpid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tokio::io::{Interest, unix::AsyncFd};
use tokio::process::Child;

/// How often a process is checked where the kernel has no pidfd (before Linux 5.3).
const POLL: Duration = Duration::from_millis(250);
/// Time for the process that kills all of a user.
const KILLING: Duration = Duration::from_secs(2);

/// One process, the leader of its own group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pid: i32,
    /// Clock ticks after the boot.
    start: u64,
    /// The kernel's id of that boot.
    boot: String,
}

impl Process {
    /// The process that has this pid now. Zombies count as ended.
    pub(crate) fn find(pid: i32) -> io::Result<Self> {
        let start = running_since(&stat(pid)?).ok_or(io::ErrorKind::NotFound)?;
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
        Ok(Self { pid, start, boot })
    }

    /// A child that nobody has waited for.
    pub(crate) fn of(child: &Child) -> Self {
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        let pid = pid.expect("a child that was not waited for has a pid");
        // The program may have ended already.
        Self::find(pid).unwrap_or_else(|_| Self::vanished(pid))
    }

    /// A process that ended before it was identified.
    const fn vanished(pid: i32) -> Self {
        Self { pid, start: 0, boot: String::new() }
    }

    pub(super) const fn pid(&self) -> i32 {
        self.pid
    }

    /// Whether it still runs. When this worker has no file descriptor or memory left to check, the answer is yes: a wrong no
    /// would end a running task.
    pub(crate) fn is_alive(&self) -> bool {
        use rustix::io::Errno;
        match Self::find(self.pid) {
            Ok(found) => found == *self,
            Err(error) => Errno::from_io_error(&error)
                .is_some_and(|error| matches!(error, Errno::MFILE | Errno::NFILE | Errno::NOMEM)),
        }
    }

    /// Sends SIGKILL to its group.
    pub(crate) fn kill(&self) {
        if self.is_alive() {
            self.kill_group();
        }
    }

    /// Sends SIGKILL to its group, also when it has ended itself. Only for a child whose exit code was not read yet.
    pub(crate) fn kill_group(&self) {
        signal_group(self.pid, Signal::KILL);
    }

    /// Resolves when it has ended. Returns the exit code if it was a child of this worker. Then kills the rest of its group.
    ///
    /// A child is still a zombie then, so its pid cannot have been reused. One of another process is reaped by init; for
    /// another group to get its number, the whole pid range would have to be used within microseconds.
    pub(crate) async fn ended(self, child: Option<Child>) -> Option<i32> {
        self.gone().await;
        signal_group(self.pid, Signal::KILL);
        let Some(mut child) = child else { return self.reap() };
        match child.wait().await {
            Ok(status) => Some(exit_code(status)),
            Err(error) => {
                tracing::error!(pid = self.pid, %error, "the exit code of a task cannot be read");
                None
            }
        }
    }

    /// The exit code, if it was a child of an earlier program of this worker: an upgrade keeps the process id, and so the children.
    fn reap(&self) -> Option<i32> {
        let (_, status) = waitpid(Some(Pid::from_raw(self.pid)?), WaitOptions::NOHANG).ok()??;
        Some(exit_code(ExitStatus::from_raw(status.as_raw())))
    }

    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an owned descriptor that is handed over keeps the promise asked for"
    )]
    async fn gone(&self) {
        let pidfd = Pid::from_raw(self.pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        // Checked after the pidfd is open, so that the pidfd belongs to this process.
        if !self.is_alive() {
            return;
        }
        let Some(Ok(pidfd)) = pidfd.map(|pidfd| AsyncFd::with_interest(pidfd, Interest::READABLE)) else {
            while self.is_alive() {
                tokio::time::sleep(POLL).await;
            }
            return;
        };
        if let Err(error) = pidfd.readable().await.map(drop) {
            tracing::warn!(pid = self.pid, %error, "cannot wait for a pidfd; polling the process");
            while self.is_alive() {
                tokio::time::sleep(POLL).await;
            }
        }
    }
}

pub(super) fn signal_one(pid: i32, signal: Signal) {
    // It may have ended.
    let _ = Pid::from_raw(pid).map(|pid| kill_process(pid, signal));
}

pub(super) fn signal_group(pid: i32, signal: Signal) {
    let Some(pid) = Pid::from_raw(pid) else { return };
    match kill_process_group(pid, signal) {
        Ok(()) | Err(rustix::io::Errno::SRCH) => {}
        Err(error) => {
            tracing::warn!(%error, ?signal, group = pid.as_raw_nonzero(), "a task's group cannot be signalled")
        }
    }
}

/// 0 to 255, or 128 + the signal's number, as shells do.
pub(super) fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

fn stat(pid: i32) -> io::Result<String> {
    // The program's name in it is cut after 15 bytes, perhaps in the middle of a letter.
    fs::read(format!("/proc/{pid}/stat")).map(|stat| String::from_utf8_lossy(&stat).into_owned())
}

/// Field 22 of `/proc/PID/stat` (proc_pid_stat(5)), unless the process is a zombie or dead. The name in field 2 may hold
/// anything, also `)`, so fields are counted from the last one.
fn running_since(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    match fields.next()? {
        "Z" | "X" | "x" => None,
        _ => fields.nth(18)?.parse().ok(),
    }
}

/// All processes below this one, with their groups; but not `except` and those below it.
pub(super) fn descendants(except: Option<i32>) -> Vec<(i32, i32)> {
    let mut children: BTreeMap<i32, Vec<(i32, i32)>> = BTreeMap::new();
    for pid in pids().filter(|pid| Some(*pid) != except) {
        if let Some((parent, group)) = parent_and_group(pid) {
            children.entry(parent).or_default().push((pid, group));
        }
    }
    let (mut found, mut parents) = (Vec::new(), vec![std::process::id().cast_signed()]);
    while let Some(parent) = parents.pop() {
        let below = children.remove(&parent).unwrap_or_default();
        parents.extend(below.iter().map(|(pid, _)| pid));
        found.extend(below);
    }
    found
}

/// The processes with this `NAME=VALUE` in their environment.
pub(super) fn marked(variable: &str) -> Vec<i32> {
    let has_it = |environment: Vec<u8>| environment.split(|byte| *byte == 0).any(|each| each == variable.as_bytes());
    pids().filter(|pid| fs::read(format!("/proc/{pid}/environ")).is_ok_and(has_it)).collect()
}

/// The state letter of each living process in a group (field 3 of `/proc/PID/stat`).
pub(super) fn group_states(group: i32) -> String {
    if Pid::from_raw(group).is_none_or(|group| rustix::process::test_kill_process_group(group).is_err()) {
        return String::new();
    }
    let members = pids().filter(|pid| parent_and_group(*pid).is_some_and(|(_, found)| found == group));
    let states = members.filter_map(|pid| stat(pid).ok()?.rsplit_once(") ")?.1.chars().next());
    states.filter(|state| !matches!(state, 'Z' | 'X' | 'x')).collect()
}

/// Kills all processes of an app's user. Blocks.
pub(super) fn kill_all_of(User(id): User) -> io::Result<()> {
    // They may be as many as the user can have. Then there would be no place for the one that kills.
    pids().filter(|pid| user_of(*pid) == Some(id)).for_each(|pid| signal_one(pid, Signal::KILL));
    // The system kills all processes of the calling user in one step, so none escapes by starting others meanwhile.
    let mut killer = Command::new("/bin/sh");
    killer.args(["-c", "kill -9 -1"]).uid(id).gid(id).env_clear().current_dir("/");
    killer.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let (mut killer, begun) = (killer.spawn()?, Instant::now());
    while killer.try_wait()?.is_none() {
        // The app can halt a process of its own user.
        if begun.elapsed() > KILLING {
            killer.kill()?;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// All processes of this machine or container.
fn pids() -> impl Iterator<Item = i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The real user of a process. The owner of `/proc/PID` is root if the process has hidden its memory.
fn user_of(pid: i32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_ascii_whitespace().next()?.parse().ok())
}

/// Fields 4 and 5 of `/proc/PID/stat`.
fn parent_and_group(pid: i32) -> Option<(i32, i32)> {
    let stat = stat(pid).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(1).map(|field| field.parse().ok());
    fields.next()?.zip(fields.next()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;
    use std::sync::mpsc;

    #[test]
    fn the_start_time_is_read_after_any_program_name() {
        let line = "12 (a) Z) b) S 1 12 12 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 98765 1 2 3";
        assert_eq!(running_since(line), Some(98765));
        assert_eq!(running_since(&line.replace(") S 1", ") Z 1")), None);
        assert_eq!(running_since("12"), None);
    }

    #[test]
    fn a_process_is_found_whose_name_is_cut_in_the_middle_of_a_letter() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("ääääääääää");
        std::os::unix::fs::symlink("/bin/sleep", &program).unwrap();
        let mut child = Command::new(program).arg0("sleep").arg("100").spawn().unwrap();
        let found = Process::find(child.id().try_into().unwrap());
        child.kill().unwrap();
        child.wait().unwrap();
        found.unwrap();
    }

    #[test]
    fn no_process_of_an_app_escapes_by_starting_others() {
        if !longshore_testkit::has_root() {
            return;
        }
        let user = User(2_100_000_007);
        // Each process of this chain starts the next one, and ends. All of them hold the pipe.
        let next = r#"/bin/sh -c "$NEXT" &"#;
        let mut first = Command::new("/bin/sh");
        first.args(["-c", next]).env("NEXT", next).uid(user.0).gid(user.0).current_dir("/").stdout(Stdio::piped());
        let mut first = first.spawn().unwrap();
        let mut pipe = first.stdout.take().unwrap();
        first.wait().unwrap();
        kill_all_of(user).unwrap();
        let (sender, closed) = mpsc::sync_channel(1);
        std::thread::spawn(move || sender.send(pipe.read_to_end(&mut Vec::new())));
        closed.recv_timeout(Duration::from_secs(10)).expect("no process is left").unwrap();
    }

    #[test]
    fn another_start_time_is_another_process() {
        let me = Process::find(std::process::id().try_into().unwrap()).unwrap();
        assert!(me.is_alive());
        assert!(!Process { start: me.start + 1, ..me.clone() }.is_alive());
        assert!(!Process { boot: "other".into(), ..me }.is_alive());
    }
}
