//! The guard of an `exec` command, and the worker's handle to it (docs/internals/decisions/0019-systemd-and-exec-guards.md).
//!
//! ```text
//! worker ── request (a line of JSON) ──▶ exec guard ─▶ command
//!        ◀─ Part (MessagePack) ────────
//! ```
//!
//! The guard holds the command's pipes, timeout and numbered response parts, so the worker can restart at any time. Its
//! socket is abstract and named after the job, so nothing touches the disk, which may be full. After an upgrade the two
//! sides run different releases, so no serialized name may change.

mod group;
mod output;
pub(super) mod process;

use super::{EXEC_SUBCOMMAND, self_command, send_json};
use crate::clock::{boot_ms, millis};
use longshore_wire::job::ResponsePart;
use longshore_wire::{Code, Failure, RequestId, decode, shorten};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with, sockopt};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

/// Prefix of the variables that pass the command line to the guard. If it were passed as arguments, `pgrep -f` would
/// mistake the guard for the command.
const ARG_VAR_PREFIX: &str = "_W";
/// The environment variable that passes the worker's name to the exec guard.
const WORKER_NAME_VAR: &str = "_NODE";
/// The environment variable that passes the command's timeout, in milliseconds, to the exec guard.
const TIMEOUT_VAR: &str = "_TIMEOUT";
/// The environment variable that passes the command's deadline, in boot-clock milliseconds, to the exec guard.
const DEADLINE_VAR: &str = "_DEADLINE";
/// The environment variable that passes [`ExecPlan::tail_only`] to the exec guard.
const TAIL_ONLY_VAR: &str = "_TAIL_ONLY";
const LISTEN_BACKLOG: i32 = 64;
/// Delay before a connect or accept is retried, for example after running out of descriptors or memory.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum length of an executable's name in an error message.
const MAX_NAME_BYTES: usize = 512;

/// An `exec` command with its environment, input and timeout.
pub(crate) struct ExecPlan<'a> {
    pub(crate) job: RequestId,
    /// The worker's name, for error messages.
    pub(crate) worker: &'a str,
    /// The executable and its arguments.
    pub(crate) command: &'a [String],
    /// The complete environment. Names must not start with `_`.
    pub(crate) env: Vec<(String, OsString)>,
    /// The file to use as the command's stdin, if it has input.
    pub(crate) input: Option<File>,
    /// Whether unread output is dropped, oldest first, instead of making the command wait.
    pub(crate) tail_only: bool,
    pub(crate) timeout: Duration,
    /// How much of the timeout has already elapsed.
    pub(crate) elapsed: Duration,
}

/// A request from the worker to an exec guard. Each connection carries at most one.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum GuardRequest {
    /// Requests the next part of the response, or the previous part again.
    Part {
        /// The sequence number of the requested part of the response.
        number: u32,
        #[serde(rename = "most")]
        max_bytes: usize,
    },
    /// Stops the command if it is still running, and makes the guard exit.
    Stop,
}

/// A handle to an exec guard. Dropping it stops the command, unless the worker itself is shutting down.
pub(crate) struct ExecGuard {
    job: RequestId,
    /// Unused until the stop request. While it is open, the guard knows that a worker will read the output.
    connection: OwnedFd,
    /// Cancelled when the worker stops, in which case dropping the handle leaves the command running.
    worker_stop: CancellationToken,
}

impl ExecGuard {
    /// Starts a guard, which starts the command. An error guarantees that the command has not run.
    pub(crate) fn start(plan: ExecPlan<'_>, worker_stop: CancellationToken) -> Result<Self, Failure> {
        let ExecPlan { job, worker, command, .. } = plan;
        let connection = spawn(plan).map_err(|error| start_failure(command, worker, &error))?;
        Ok(Self { job, connection, worker_stop })
    }

    /// Reconnects to the guard that a previous worker process started for this job, if it still exists.
    pub(crate) fn reconnect(job: RequestId, worker_stop: CancellationToken) -> Option<Self> {
        connect(job).ok().map(|connection| Self { job, connection, worker_stop })
    }

    /// Waits for the given part of the response. Cancel safe.
    pub(crate) async fn read_part(&self, number: u32, max_bytes: usize) -> ResponsePart {
        loop {
            match self.request(&GuardRequest::Part { number, max_bytes }).await {
                Ok(part) => return part,
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                    let message = "the command's guard process was killed; the command may still be running";
                    return ResponsePart::Failed(Failure::unknown(Code::Internal, message));
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn request(&self, request: &GuardRequest) -> io::Result<ResponsePart> {
        let mut stream = UnixStream::from_std(connect(self.job)?.into())?;
        let mut reply = Vec::new();
        send_json(&stream, request);
        stream.read_to_end(&mut reply).await?;
        decode(&reply).map_err(io::Error::other)
    }
}

impl Drop for ExecGuard {
    fn drop(&mut self) {
        if !self.worker_stop.is_cancelled() {
            send_json(&self.connection, &GuardRequest::Stop);
        }
    }
}

/// Spawns the guard with its listener as descriptor 0 and the command's input as descriptor 2. Returns a connection to
/// the guard.
fn spawn(plan: ExecPlan<'_>) -> io::Result<OwnedFd> {
    let listener = socket()?;
    rustix::net::bind(&listener, &address(plan.job)?)?;
    rustix::net::listen(&listener, LISTEN_BACKLOG)?;
    let connection = connect(plan.job)?;
    let deadline = boot_ms().saturating_add(millis(plan.timeout.saturating_sub(plan.elapsed)));
    let input = plan.input.map_or_else(|| File::open("/dev/null"), Ok)?;
    let mut command = Command::from(self_command(EXEC_SUBCOMMAND, Path::new(&plan.job.to_string())));
    command
        .envs(plan.env)
        .envs(plan.command.iter().enumerate().map(|(index, arg)| (format!("{ARG_VAR_PREFIX}{index}"), arg)));
    command
        .env(WORKER_NAME_VAR, plan.worker)
        .env(TAIL_ONLY_VAR, plan.tail_only.to_string())
        .env(TIMEOUT_VAR, millis(plan.timeout).to_string())
        .env(DEADLINE_VAR, deadline.to_string());
    // Tokio reaps a dropped child in the background.
    command.stdin(listener).stdout(Stdio::null()).stderr(input).spawn()?;
    Ok(connection)
}

/// Creates a Unix socket for communication between the worker and an exec guard.
fn socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

/// Returns the abstract socket address at which the exec guard of this job listens.
fn address(job: RequestId) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new_abstract_name(format!("longshore-exec-{job}").as_bytes())?)
}

/// Connects to the exec guard of this job.
fn connect(job: RequestId) -> io::Result<OwnedFd> {
    let socket = socket()?;
    rustix::net::connect(&socket, &address(job)?)?;
    if is_same_user(&socket) { Ok(socket) } else { Err(ErrorKind::ConnectionRefused.into()) }
}

/// Whether the peer runs as the same user. Abstract sockets have no permissions, so both sides check this.
fn is_same_user(socket: impl AsFd) -> bool {
    sockopt::socket_peercred(socket).is_ok_and(|peer| peer.uid == rustix::process::geteuid())
}

/// Builds the error for an `exec` command that could not be started.
fn start_failure(command: &[String], worker: &str, error: &io::Error) -> Failure {
    let program = shorten(command.first().cloned().unwrap_or_default(), MAX_NAME_BYTES);
    let (code, reason) = match error.kind() {
        ErrorKind::NotFound => (Code::NotFound, "executable not found".to_owned()),
        ErrorKind::ArgumentListTooLong => (Code::TooLarge, "argument list too long".to_owned()),
        _ => (Code::Invalid, error.to_string()),
    };
    Failure::new(code, format!("cannot run '{program}' on worker '{worker}': {reason}"))
}
