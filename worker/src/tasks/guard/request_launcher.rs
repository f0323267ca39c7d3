//! The request launcher: a small child of the worker that starts one request process after another.
//!
//! ```text
//! worker ── LaunchSpec ─────────────▶ launcher
//!        ── start ──────────────────▶          ──▶ request process
//!        ◀─ Started with three pipes
//!        ◀─ Exited
//!        ── finish ─────────────────▶          ──▶ kills the rest of its group
//! ```
//!
//! It sets up the mounts and switches to the app's user once, which costs more than a short job. Its stdin is a packet
//! socket to the worker. When that closes, it kills all processes of its session, so no request outlives its worker.

use super::{REQUEST_SUBCOMMAND, self_command};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::process::signal_group;
use longshore_wire::{decode, encode};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, recv, recvmsg, sendmsg, socketpair,
};
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, getpid, getsid, kill_process, pidfd_open, setsid, waitid,
};
use serde::{Deserialize, Serialize};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use tokio::io::Interest;
use tokio::net::UnixDatagram;
use tokio::net::unix::pipe;

/// A packet socket takes no larger message by default.
const MAX_SPEC_BYTES: usize = 256 * 1024;
const MAX_REPORT_BYTES: usize = 2048;
/// How often a process is polled if the kernel has no pidfd support (before Linux 5.3).
const EXIT_POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };

#[derive(Serialize, Deserialize)]
enum Report {
    Started,
    NotStarted(String),
    Exited(i32),
}

/// The worker's handle. Dropping it ends the launcher and its process.
pub(crate) struct RequestLauncher(UnixDatagram);

/// The worker's ends of a request process's standard streams.
pub(crate) struct Pipes {
    pub(crate) stdin: pipe::Sender,
    pub(crate) stdout: pipe::Receiver,
    pub(crate) stderr: pipe::Receiver,
}

impl RequestLauncher {
    /// Blocks.
    pub(crate) fn spawn(launch: &LaunchSpec) -> io::Result<Self> {
        let (socket, input) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let socket = std::os::unix::net::UnixDatagram::from(socket);
        socket.set_nonblocking(true)?;
        socket.send(&serde_json::to_vec(launch)?)?;
        let mut command = tokio::process::Command::from(self_command(REQUEST_SUBCOMMAND, &launch.program));
        // Tokio reaps a child whose handle was dropped.
        command.stdin(input).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        UnixDatagram::from_std(socket).map(Self)
    }

    /// Starts a process. The inner error says why it has not started. After the outer one, it may have.
    pub(crate) async fn start(&mut self) -> io::Result<Result<Pipes, String>> {
        if let Err(error) = self.0.send(&[0]).await {
            return Ok(Err(format!("its launcher has exited: {error}")));
        }
        match self.read_report().await? {
            (Report::NotStarted(reason), _) => Ok(Err(reason)),
            (_, pipes) => {
                let [stdin, stdout, stderr] = pipes.try_into().map_err(|_| io::Error::other("too many open files"))?;
                Ok(Ok(Pipes {
                    stdin: pipe::Sender::from_owned_fd(stdin)?,
                    stdout: pipe::Receiver::from_owned_fd(stdout)?,
                    stderr: pipe::Receiver::from_owned_fd(stderr)?,
                }))
            }
        }
    }

    /// Waits until the process has exited, and returns its exit code.
    pub(crate) async fn wait(&mut self) -> io::Result<i32> {
        match self.read_report().await?.0 {
            Report::Exited(code) => Ok(code),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Kills what the process has left behind. Until then, its children can complete its output.
    pub(crate) async fn finish(&mut self) -> io::Result<()> {
        self.0.send(&[0]).await.map(drop)
    }

    async fn read_report(&self) -> io::Result<(Report, Vec<OwnedFd>)> {
        let receive = || {
            let (mut bytes, mut space) =
                ([0; MAX_REPORT_BYTES], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))]);
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let length =
                recvmsg(&self.0, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
            let mut pipes = Vec::new();
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                    pipes.extend(descriptors);
                }
            }
            Ok((decode(&bytes[..length]).map_err(|_| io::Error::other("its launcher was killed"))?, pipes))
        };
        self.0.async_io(Interest::READABLE, receive).await
    }
}

/// The entry point of the launcher process.
pub(super) fn serve() -> io::Result<()> {
    let stdin = io::stdin();
    let (worker, mut buffer) = (stdin.as_fd(), vec![0; MAX_SPEC_BYTES]);
    let (length, _) = recv(worker, &mut buffer[..], RecvFlags::empty())?;
    let launch: LaunchSpec = serde_json::from_slice(&buffer[..length])?;
    // If root started the worker in a terminal, an app that shared the terminal could inject commands there.
    setsid()?;
    let result = launch_all(worker, &launch);
    kill_session();
    result
}

fn launch_all(worker: BorrowedFd, launch: &LaunchSpec) -> io::Result<()> {
    let confined = launch.mount().and_then(|()| launch.switch_user());
    let mut command = Command::new(&launch.program);
    launch.apply_to(&mut command);
    command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let wait_for_worker = || recv(worker, &mut [0; 1][..], RecvFlags::empty()).map(|(length, _)| length > 0);
    while wait_for_worker()? {
        let spawned = match &confined {
            Ok(()) => command.spawn().map_err(|error| launch.describe_exec_error(&error)),
            Err(error) => Err(error.to_string()),
        };
        match spawned {
            Ok(mut child) => {
                hand_over(worker, &mut child)?;
                let Some(code) = wait_for_exit_or_hangup(worker, &child)? else { break };
                send_report(worker, &Report::Exited(code), &[])?;
                wait_for_worker()?;
                // The child is not reaped yet, so its group's id cannot have been reused.
                signal_group(Pid::from_child(&child).as_raw_pid(), Signal::KILL);
                child.wait()?;
            }
            Err(reason) => {
                send_report(worker, &Report::NotStarted(longshore_wire::shorten(reason, MAX_REPORT_BYTES / 2)), &[])?;
            }
        }
    }
    Ok(())
}

/// Kills the other process groups of this session. Programs such as `timeout` make a group of their own.
fn kill_session() {
    let own = getpid();
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)) {
        if pid != own && getsid(Some(pid)) == Ok(own) {
            signal_group(pid.as_raw_pid(), Signal::KILL);
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

/// Sends a child's pipes to the worker, and closes them here.
fn hand_over(worker: BorrowedFd, child: &mut Child) -> io::Result<()> {
    let pipes: [Option<OwnedFd>; 3] =
        [child.stdin.take().map(Into::into), child.stdout.take().map(Into::into), child.stderr.take().map(Into::into)];
    send_report(worker, &Report::Started, &Vec::from_iter(pipes.iter().flatten().map(OwnedFd::as_fd)))
}

fn send_report(worker: BorrowedFd, report: &Report, pipes: &[BorrowedFd]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !pipes.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(pipes));
    }
    sendmsg(worker, &[IoSlice::new(&encode(report))], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Returns the child's exit code without reaping it, or `None` if the worker has hung up.
fn wait_for_exit_or_hangup(worker: BorrowedFd, child: &Child) -> io::Result<Option<i32>> {
    let pid = Pid::from_child(child);
    let pidfd = pidfd_open(pid, PidfdFlags::empty()).ok();
    let descriptors = [worker].into_iter().chain(pidfd.as_ref().map(OwnedFd::as_fd));
    let mut watched = Vec::from_iter(descriptors.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)));
    let timeout = pidfd.is_none().then_some(&EXIT_POLL_INTERVAL);
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    loop {
        rustix::io::retry_on_intr(|| poll(&mut watched, timeout))?;
        if !watched[0].revents().is_empty() {
            return Ok(None);
        }
        if let Some(status) = waitid(WaitId::Pid(pid), options)? {
            return Ok(status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal)));
        }
    }
}
