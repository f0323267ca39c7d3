//! Runs the command of `longshore task exec` inside a running container.

use super::output::OutputDecoder;
use super::{ENGINE_TIMEOUT, Engine, Error, block_on};
use crate::tasks::process::{Process, has_env, pids_with_argument, read_live, signal_process};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use longshore_transport::Backoff;
use longshore_wire::shell::{ShellOutput, ShellRequest, WindowSize};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::io;
use std::pin::Pin;
use std::time::Duration;
use tokio::io::AsyncWrite;
use tokio::time::{sleep, timeout};
use tokio_util::codec::FramedRead;
use ulid::Ulid;

/// How often the engine is asked for a command's pid or exit code.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A command that the worker cannot see is polled until it exits. Docker discards its unread output 2 s later.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The result of a command waits for its removal, which is not essential.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(3);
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

impl Engine {
    /// Prepares a command with the container's user, directory and environment. Returns `None` if the container is
    /// paused or not running, as while its image is pulled.
    pub(crate) async fn create_shell(
        &self,
        container: &str,
        request: &ShellRequest,
    ) -> io::Result<Option<ContainerExec>> {
        let marker = format!("LONGSHORE_EXEC_ID={}", Ulid::generate());
        let terminal = request.terminal.as_ref();
        let term = terminal.map(|terminal| format!("TERM={}", terminal.term));
        let config = json!({
            "Cmd": request.command,
            "Env": std::iter::once(&marker).chain(&term).collect::<Vec<_>>(),
            "Tty": terminal.is_some(),
            "ConsoleSize": terminal.map(|terminal| [terminal.size.rows, terminal.size.columns]),
            "DetachKeys": DETACH_KEYS,
            "AttachStdin": true,
            "AttachStdout": true,
            "AttachStderr": true,
        });
        match self.create_exec(container, config).await {
            Ok(id) => Ok(Some(ContainerExec { engine: self.clone(), id, marker })),
            Err(Error::Rejected { status: 404 | 409, .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl ContainerExec {
    pub(crate) async fn start(&self) -> io::Result<Attachment> {
        let (output, input) = tokio::io::split(self.engine.start_exec(&self.id).await?);
        let output = FramedRead::new(output, OutputDecoder::default()).filter_map(|chunk| async {
            match chunk {
                // A Unix socket that is closed with unread input reports this after its last byte.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => None,
                chunk => Some(chunk),
            }
        });
        Ok((Box::pin(input), output.boxed()))
    }

    pub(crate) async fn resize(&self, size: WindowSize) -> io::Result<()> {
        self.engine.post(&format!("/exec/{}/resize?h={}&w={}", self.id, size.rows, size.columns)).call().await?;
        Ok(())
    }

    /// Waits until the command's process has exited.
    pub(crate) async fn wait(&self) -> io::Result<()> {
        if let Some(process) = self.find_process().await? {
            process.wait_for_exit().await;
        }
        Ok(())
    }

    /// Returns the exit code, which the engine records shortly after the exit.
    pub(crate) async fn exit_code(&self) -> io::Result<u8> {
        let polling = async {
            loop {
                if let ExecState::Exited(code) = self.inspect().await? {
                    return Ok(code);
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let code = timeout(ENGINE_TIMEOUT, polling).await?;
        self.engine.remove_exec(&self.id).await;
        code
    }

    /// Sends SIGHUP directly, because the engine cannot signal an exec. Blocks.
    pub(crate) fn hang_up(&self) -> io::Result<()> {
        block_on(async {
            if let Some(process) = timeout(ENGINE_TIMEOUT, self.find_process()).await?? {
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
        let exec = match self.engine.inspect_exec(&self.id).await {
            Err(error) if error.is_not_found() => return Ok(ExecState::Exited(EXIT_KILLED)),
            result => result?,
        };
        // Podman reports the exit code 0 before the start too, but then does not allow the removal.
        let is_pending = exec["ExitCode"] == 0 && exec["Pid"] == 0 && exec["CanRemove"] == false;
        if exec["Running"] != true
            && !is_pending
            && let Some(code) = exec["ExitCode"].as_i64()
        {
            return Ok(ExecState::Exited(u8::try_from(code).unwrap_or(u8::MAX)));
        }
        let process = exec["Pid"].as_i64().and_then(|pid| Process::find(pid.try_into().ok()?).ok());
        Ok(match process {
            Some(process) if self.owns(process.pid(), exec["ContainerID"].as_str()) => ExecState::Running(process),
            _ => ExecState::Unknown,
        })
    }

    /// Whether a pid from the engine means this command, although the engine may be in another pid namespace. A
    /// command can clear its environment, and a rootless container may have no cgroup, so either proof is accepted.
    fn owns(&self, pid: i32, container_id: Option<&str>) -> bool {
        let cgroups = String::from_utf8(read_live(pid, "cgroup")).unwrap_or_default();
        container_id.is_some_and(|id| !id.is_empty() && cgroups.contains(id)) || has_env(pid, &self.marker)
    }
}

impl Engine {
    /// Prepares a command in a container, and returns its id.
    pub(crate) async fn create_exec(&self, container: &str, config: Value) -> Result<String, Error> {
        let created = self.post(&format!("/containers/{container}/exec")).json(config).call().await?;
        created["Id"].as_str().map(str::to_owned).ok_or_else(|| Error::other("the Docker engine returned no id"))
    }

    pub(crate) async fn start_exec(&self, id: &str) -> Result<TokioIo<Upgraded>, Error> {
        // Without `Tty` in this request, Docker also frames a terminal's output.
        self.post(&format!("/exec/{id}/start")).json(json!({"Detach": false, "Tty": false})).upgrade().await
    }

    /// Releases a command that has exited or was killed. Podman would keep two `conmon` processes for five minutes,
    /// which only wait to do this. Docker has no such route, and nothing to release.
    pub(crate) async fn remove_exec(&self, id: &str) {
        let request = self.post(&format!("/v4.0.0/libpod/exec/{id}/remove")).json(json!({"Force": true}));
        if request.timeout(REMOVE_TIMEOUT).call().await.is_ok() {
            let monitors = pids_with_argument(id).into_iter().filter(|pid| read_live(*pid, "comm") == b"conmon\n");
            monitors.for_each(|pid| signal_process(pid, Signal::KILL));
        }
    }

    pub(crate) async fn inspect_exec(&self, id: &str) -> Result<Value, Error> {
        self.get(&format!("/exec/{id}/json")).call().await
    }
}
