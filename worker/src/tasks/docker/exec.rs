//! Runs the command of `longshore task exec` inside a running container.

use super::{Container, ENGINE_TIMEOUT_SECS, Engine, block_on, describe_error, is_not_found};
use crate::tasks::process::{Process, has_env};
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::{ResizeExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use longshore_transport::Backoff;
use longshore_wire::shell::{ShellOutput, ShellRequest, WindowSize};
use serde::{Deserialize, Serialize};
use std::io;
use std::pin::Pin;
use std::time::Duration;
use tokio::io::AsyncWrite;
use tokio::time::{sleep, timeout};
use ulid::Ulid;

/// How often the engine is asked for a command's pid or exit code.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A command that the worker cannot see is polled until it exits. Docker discards its unread output 2 s later.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Detaching cannot be turned off, and the default sequence would delay Ctrl-P. Nobody types this one.
const DETACH_KEYS: &str = "ctrl-^,ctrl-@,ctrl-_,ctrl-],ctrl-@,ctrl-_,ctrl-],ctrl-@";
/// The exit code of a command whose container is gone, which killed it with SIGKILL.
const EXIT_KILLED: u8 = 137;

/// A command's stdin, and its output.
type Attachment = (Pin<Box<dyn AsyncWrite + Send>>, BoxStream<'static, io::Result<ShellOutput>>);

/// A command in a container.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ContainerExec {
    engine: Engine,
    id: String,
    /// A unique `NAME=VALUE` in the command's environment.
    marker: String,
}

enum ExecState {
    /// The command is starting or exiting, or its process is not visible to the worker.
    Unknown,
    Running(Process),
    Exited(u8),
}

impl Container {
    /// Prepares a command with the container's user, directory and environment. Returns `None` if the container is
    /// paused or not running, as while its image is pulled.
    pub(in crate::tasks) async fn create_exec(&self, request: &ShellRequest) -> io::Result<Option<ContainerExec>> {
        let marker = format!("LONGSHORE_EXEC_ID={}", Ulid::generate());
        let terminal = request.terminal.as_ref();
        let term = terminal.map(|terminal| format!("TERM={}", terminal.term));
        let config = ExecConfig {
            cmd: Some(request.command.clone()),
            env: Some([marker.clone()].into_iter().chain(term).collect()),
            tty: Some(terminal.is_some()),
            console_size: terminal.map(|terminal| vec![terminal.size.rows.into(), terminal.size.columns.into()]),
            detach_keys: Some(DETACH_KEYS.to_owned()),
            attach_stdin: Some(true),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..Default::default()
        };
        let docker = self.engine.client().map_err(engine_error)?;
        match docker.create_exec(&self.name, config).await {
            Ok(created) => Ok(Some(ContainerExec { engine: self.engine.clone(), id: created.id, marker })),
            Err(Error::DockerResponseServerError { status_code: 404 | 409, .. }) => Ok(None),
            Err(error) => Err(engine_error(error)),
        }
    }
}

impl ContainerExec {
    pub(in crate::tasks) async fn start(&self) -> io::Result<Attachment> {
        // Without `tty` in this request, Docker also frames a terminal's output, so the client need not guess the format.
        let started = self.client()?.start_exec(&self.id, None).await.map_err(engine_error)?;
        let StartExecResults::Attached { input, output } = started else {
            return Err(io::Error::other("the Docker engine has detached from it"));
        };
        let output = output.filter_map(|chunk| async {
            match chunk {
                Ok(LogOutput::StdErr { message }) => Some(Ok(ShellOutput::Stderr(message.into()))),
                Ok(other) => Some(Ok(ShellOutput::Stdout(other.into_bytes().into()))),
                // A Unix socket that is closed with unread input reports this after its last byte.
                Err(Error::IOError { err }) if err.kind() == io::ErrorKind::ConnectionReset => None,
                Err(error) => Some(Err(engine_error(error))),
            }
        });
        Ok((input, output.boxed()))
    }

    pub(in crate::tasks) async fn resize(&self, size: WindowSize) -> io::Result<()> {
        let options = ResizeExecOptions { height: size.rows, width: size.columns };
        self.client()?.resize_exec(&self.id, options).await.map_err(engine_error)
    }

    /// Waits until the command's process has exited.
    pub(in crate::tasks) async fn wait(&self) -> io::Result<()> {
        if let Some(process) = self.find_process().await? {
            process.wait_for_exit().await;
        }
        Ok(())
    }

    /// Returns the exit code, which the engine records shortly after the exit.
    pub(in crate::tasks) async fn exit_code(&self) -> io::Result<u8> {
        let polling = async {
            loop {
                if let ExecState::Exited(code) = self.inspect().await? {
                    return Ok(code);
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(Duration::from_secs(ENGINE_TIMEOUT_SECS), polling).await?
    }

    /// Sends SIGHUP directly, because the engine cannot signal an exec. Blocks.
    pub(in crate::tasks) fn hang_up(&self) -> io::Result<()> {
        block_on(async {
            if let Some(process) = timeout(Duration::from_secs(ENGINE_TIMEOUT_SECS), self.find_process()).await?? {
                process.hang_up();
            }
            Ok(())
        })?
    }

    /// Waits for the command's process to appear. Returns `None` if it has exited.
    async fn find_process(&self) -> io::Result<Option<Process>> {
        let mut backoff = Backoff::new(POLL_INTERVAL, MAX_POLL_INTERVAL);
        loop {
            match self.inspect().await? {
                ExecState::Unknown => sleep(backoff.next()).await,
                ExecState::Running(process) => return Ok(Some(process)),
                ExecState::Exited(_) => return Ok(None),
            }
        }
    }

    async fn inspect(&self) -> io::Result<ExecState> {
        let exec = match self.client()?.inspect_exec(&self.id).await {
            Err(error) if is_not_found(&error) => return Ok(ExecState::Exited(EXIT_KILLED)),
            result => result.map_err(engine_error)?,
        };
        // Podman reports the exit code 0 before the start too, but then does not allow the removal.
        let is_pending = exec.exit_code == Some(0) && exec.pid == Some(0) && exec.can_remove == Some(false);
        if exec.running != Some(true)
            && !is_pending
            && let Some(code) = exec.exit_code
        {
            return Ok(ExecState::Exited(u8::try_from(code).unwrap_or(u8::MAX)));
        }
        let process = exec.pid.and_then(|pid| Process::find(pid.try_into().ok()?).ok());
        Ok(match process {
            Some(process) if self.owns(process.pid(), exec.container_id.as_deref()) => ExecState::Running(process),
            _ => ExecState::Unknown,
        })
    }

    /// Whether a pid from the engine means this command, although the engine may be in another pid namespace. A
    /// command can clear its environment, and a rootless container may have no cgroup, so either proof is accepted.
    fn owns(&self, pid: i32, container_id: Option<&str>) -> bool {
        let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        container_id.is_some_and(|id| !id.is_empty() && cgroups.contains(id)) || has_env(pid, &self.marker)
    }

    fn client(&self) -> io::Result<Docker> {
        self.engine.client().map_err(engine_error)
    }
}

fn engine_error(error: Error) -> io::Error {
    io::Error::other(describe_error(error))
}
