//! The checker: a process that runs one health check command, and leaves none of the command's children behind.
//!
//! Its stdin is a socket to the worker, which sends the [`CheckJob`] and reads the result. The checker kills the
//! command at the timeout or when that socket closes, so a killed worker leaves no check running.

use super::{CHECK_SUBCOMMAND, self_command, send_json};
use crate::tasks::process::launch_spec::{LaunchSpec, RenderedEnv};
use crate::tasks::process::output_tail::{EXIT_CANNOT_EXECUTE, OutputTail};
use crate::tasks::process::{descendants, exit_code, signal_process};
use crate::tasks::runtimes::docker::Container;
use rustix::process::{Signal, WaitOptions, getpid, set_child_subreaper, setsid, wait};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// How much longer than a health check's timeout the worker waits before it kills the process that runs the check.
const CHECKER_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

/// A health check command, as the worker sends it to the checker.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckJob {
    pub(crate) launch: LaunchSpec,
    /// The rendered variables, which `launch` omits when it is serialized.
    pub(crate) variables: BTreeMap<String, String>,
    /// The container to run the command in, if the task has one.
    pub(crate) container: Option<Container>,
    pub(crate) timeout_ms: u64,
}

/// The result of a health check command.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckResult {
    /// The exit code, or `None` if the command was killed at its timeout.
    pub(crate) code: Option<i32>,
    /// The last line of the command's output.
    pub(crate) last_line: String,
}

/// Runs a job in a new checker process, and waits for the result. The worker calls this.
pub(crate) async fn run(job: &CheckJob) -> io::Result<CheckResult> {
    let (worker_end, checker_end) = net::UnixStream::pair()?;
    let mut command = Command::from(self_command(CHECK_SUBCOMMAND, Path::new("-")));
    let mut checker = command.stdin(OwnedFd::from(checker_end)).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    // Close this process's copy of the checker's end of the socket.
    drop(command);
    worker_end.set_nonblocking(true)?;
    let mut socket = BufReader::new(UnixStream::from_std(worker_end)?);
    let mut line = String::new();
    let exchange = async {
        socket.write_all((serde_json::to_string(job)? + "\n").as_bytes()).await?;
        socket.read_line(&mut line).await?;
        checker.wait().await
    };
    if let Ok(result) =
        timeout(Duration::from_millis(job.timeout_ms).saturating_add(CHECKER_TIMEOUT_MARGIN), exchange).await
    {
        result?;
        return serde_json::from_str::<Result<_, String>>(&line)?.map_err(io::Error::other);
    }
    checker.start_kill()?;
    Ok(CheckResult { code: None, last_line: String::new() })
}

/// The entry point of the helper process that runs one health check command.
pub(super) fn serve() -> io::Result<()> {
    let result = execute_job().map_err(|error| error.to_string());
    send_json(io::stdin(), &result);
    Ok(())
}

/// Reads a health check job from stdin, and runs its command as the task's user.
fn execute_job() -> io::Result<CheckResult> {
    // Detach from the worker's terminal, so that the app cannot inject input there.
    setsid()?;
    set_child_subreaper(Some(getpid()))?;
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let CheckJob { mut launch, variables, container, timeout_ms } = serde_json::from_str(&line)?;
    launch.variables = RenderedEnv(variables);
    if container.is_none() {
        launch.mount()?;
        launch.switch_user()?;
    }
    let worker = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    worker.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut worker = UnixStream::from_std(worker)?;
        let mut tail = OutputTail::default();
        let cancelled = async { drop(timeout(Duration::from_millis(timeout_ms), worker.read_u8()).await) };
        let code = match &container {
            Some(container) => container.run_check(&launch, &mut tail, cancelled).await?,
            None => run_process(&launch, &mut tail, cancelled).await?,
        };
        Ok(CheckResult { code, last_line: tail.last_line() })
    })
}

/// Runs a check command outside a container, and kills its leftovers. Returns `None` if it is cancelled.
async fn run_process(launch: &LaunchSpec, tail: &mut OutputTail, cancelled: impl Future) -> io::Result<Option<i32>> {
    let (reader, writer) = io::pipe()?;
    let mut command = Command::new(&launch.program);
    launch.apply_to(command.as_std_mut());
    let spawned = command.process_group(0).stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn();
    drop(command);
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::OutOfMemory) => return Err(error),
        Err(error) => {
            tail.push(error.to_string().as_bytes());
            return Ok(Some(EXIT_CANNOT_EXECUTE));
        }
    };
    let mut output = pipe::Receiver::from_owned_fd(reader.into())?;
    let read_output = async {
        let mut bytes = [0; 8192];
        while let Ok(count @ 1..) = output.read(&mut bytes).await {
            tail.push(&bytes[..count]);
        }
    };
    let wait_and_reap = async {
        let code = tokio::select! {
            status = child.wait() => status.ok().map(exit_code),
            _ = cancelled => None,
        };
        while let Ok(reaped) = wait(WaitOptions::NOHANG) {
            if reaped.is_none() {
                for (pid, _) in descendants(None) {
                    signal_process(pid, Signal::KILL);
                }
                sleep(Duration::from_millis(1)).await;
            }
        }
        code
    };
    Ok(tokio::join!(wait_and_reap, read_output).0)
}
