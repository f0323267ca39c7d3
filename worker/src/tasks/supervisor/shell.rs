//! Starts interactive commands: on the machine, beside a task's process, or in its container.

mod pty;

use super::Supervisor;
use crate::data_dir::is_valid_task_id;
use crate::tasks::guard::handle::LiveRun;
use crate::tasks::guard::hangup::{HangupGuard, HangupTarget};
use crate::tasks::guard::shell::{node_command, task_command};
use crate::tasks::process::{Process, blocking, exit_code};
use crate::tasks::runtimes::engine::ContainerExec;
use futures_util::stream::{self, BoxStream, Fuse};
use futures_util::{StreamExt as _, TryStreamExt as _};
use longshore_wire::shell::{ShellInput, ShellOutput, ShellRequest};
use longshore_wire::{Code, Failure, TaskId};
use pty::Pty;
use rustix::io::Errno;
use std::ffi::OsString;
use std::future::ready;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio_util::io::ReaderStream;

const OUTPUT_CHUNK_BYTES: usize = 16 * 1024;
/// The shell for a user that has none, such as a system account.
const FALLBACK_SHELL: &str = "/bin/sh";
/// How long output is read after the exit, if background processes keep it open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a container, whose output passes through several processes of the engine.
const CONTAINER_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A command's stdout and stderr.
pub(crate) type Output = Fuse<BoxStream<'static, io::Result<ShellOutput>>>;

/// A running interactive command. It gets SIGHUP when this is dropped, or when the worker dies.
pub(crate) struct ShellProcess {
    hangup: HangupGuard,
    pub(crate) child: ChildHandle,
    pub(crate) input: Input,
    pub(crate) output: Output,
}

impl Supervisor {
    /// Starts a command in the environment of a task's current run.
    pub(crate) async fn start_in_task(&self, task: &TaskId, request: &ShellRequest) -> Result<ShellProcess, Failure> {
        let not_running =
            || Failure::new(Code::NotReady, format!("task '{task}' is not running; see `longshore task show {task}`"));
        if !is_valid_task_id(task) {
            return Err(not_running());
        }
        let guard = self.context.guard(task);
        let dir = guard.dir.clone();
        let run = blocking(move || Ok(LiveRun::read(&guard.dir)?.filter(|run| run.task.is_alive()))).await;
        let plan = run.map_err(start_failure)?.ok_or_else(not_running)?.plan;
        let exec = match (&plan.project, &plan.container) {
            (Some(project), _) => project.create_exec(request).await?,
            _ if request.service.is_some() => {
                return Err(Failure::new(
                    Code::Invalid,
                    format!("task '{task}' is no Compose project; omit --service"),
                ));
            }
            (None, Some(container)) => container.create_exec(request).await.map_err(start_failure)?,
            (None, None) => return ShellProcess::spawn(task_command(&dir, &plan, &request.command).into(), request),
        };
        ShellProcess::start_in_container(exec.ok_or_else(not_running)?, request).await
    }
}

impl ShellProcess {
    /// Starts a command as the worker's user, whose environment is `env`. The default is that user's shell.
    pub(crate) fn start_on_node(request: &ShellRequest, env: Vec<(String, OsString)>) -> Result<Self, Failure> {
        let path = |variable: &str| env.iter().find(|(name, _)| name == variable).map(|(_, value)| Path::new(value));
        let is_usable = |shell: &&Path| shell.is_file() && !shell.ends_with("nologin") && !shell.ends_with("false");
        let shell = path("SHELL").filter(is_usable).unwrap_or(Path::new(FALLBACK_SHELL)).to_owned();
        let mut command = node_command();
        if !request.command.is_empty() {
            command.args(&request.command);
        } else if request.terminal.is_some() {
            command.arg(&shell).arg("-l");
        } else {
            // A login shell's profile could add to the script's output.
            command.arg(&shell);
        }
        command.envs(env).env("SHELL", shell);
        Self::spawn(command.into(), request)
    }

    /// Sends SIGHUP unless the command has exited. Its stdin closes only afterwards, so that it cannot mistake truncated
    /// input for complete input.
    pub(crate) async fn hang_up(self) {
        self.hangup.trigger().await;
    }

    fn spawn(mut command: Command, request: &ShellRequest) -> Result<Self, Failure> {
        let (input, output, pty_slave) = connect_stdio(&mut command, request).map_err(start_failure)?;
        let mut child = command.spawn().map_err(start_failure)?;
        let hangup = HangupGuard::spawn(&HangupTarget::Process(Process::from_child(&child))).map_err(|error| {
            let _ = child.start_kill();
            Failure::unknown(Code::Internal, format!("cannot supervise the command, so it was killed: {error}"))
        })?;
        Ok(Self { hangup, child: ChildHandle::Process { child, pty_slave }, input, output })
    }

    async fn start_in_container(exec: ContainerExec, request: &ShellRequest) -> Result<Self, Failure> {
        let hangup = HangupGuard::spawn(&HangupTarget::Container(exec.clone())).map_err(start_failure)?;
        let (stdin, output) = exec
            .start()
            .await
            .map_err(|error| Failure::unknown(Code::Internal, format!("cannot attach to the command: {error}")))?;
        let mut input = Input { stdin: Some(stdin), terminal: None };
        if let Some(terminal) = &request.terminal {
            input.terminal = Some(TerminalHandle::Container(exec.clone()));
            // Docker before 23 and Podman ignore the initial size.
            input.apply(ShellInput::Resize(terminal.size)).await;
        }
        Ok(Self { hangup, child: ChildHandle::Container(exec), input, output: output.fuse() })
    }
}

/// The command's main process.
pub(crate) enum ChildHandle {
    Process {
        child: Child,
        /// Keeps the terminal usable while the command has closed it, for example to reopen `/dev/tty`.
        pty_slave: Option<OwnedFd>,
    },
    Container(ContainerExec),
}

impl ChildHandle {
    /// Waits until the main process has exited.
    pub(crate) async fn wait(&mut self) -> io::Result<()> {
        match self {
            Self::Process { child, pty_slave } => {
                child.wait().await?;
                drop(pty_slave.take());
                Ok(())
            }
            Self::Container(exec) => exec.wait().await,
        }
    }

    /// Returns the exit code. A container engine may report it only after the output is read.
    pub(crate) async fn exit_code(&mut self) -> io::Result<u8> {
        match self {
            Self::Process { child, .. } => Ok(u8::try_from(exit_code(child.wait().await?)).unwrap_or(u8::MAX)),
            Self::Container(exec) => exec.exit_code().await,
        }
    }

    /// How long to wait for the end of the output after the exit.
    pub(crate) const fn drain_timeout(&self) -> Duration {
        match self {
            Self::Process { .. } => DRAIN_TIMEOUT,
            Self::Container(_) => CONTAINER_DRAIN_TIMEOUT,
        }
    }
}

/// A command's stdin and window size.
pub(crate) struct Input {
    stdin: Option<Pin<Box<dyn AsyncWrite + Send>>>,
    terminal: Option<TerminalHandle>,
}

enum TerminalHandle {
    Pty(Pty),
    Container(ContainerExec),
}

impl Input {
    /// Passes a message to the command. Errors are ignored: it may close its stdin, or exit, at any time.
    pub(crate) async fn apply(&mut self, message: ShellInput) {
        match message {
            ShellInput::Stdin(bytes) => {
                if let Some(stdin) = &mut self.stdin {
                    let _ = stdin.write_all(&bytes).await;
                }
            }
            ShellInput::Eof => {
                if self.terminal.is_none()
                    && let Some(mut stdin) = self.stdin.take()
                {
                    let _ = stdin.shutdown().await;
                }
            }
            ShellInput::Resize(size) => match &self.terminal {
                Some(TerminalHandle::Pty(pty)) => drop(pty.resize(size)),
                Some(TerminalHandle::Container(exec)) => drop(exec.resize(size).await),
                None => {}
            },
        }
    }
}

/// Gives a command a terminal or three pipes. Returns the worker's ends, and the terminal's slave.
fn connect_stdio(command: &mut Command, request: &ShellRequest) -> io::Result<(Input, Output, Option<OwnedFd>)> {
    if let Some(terminal) = &request.terminal {
        let (pty, slave) = Pty::open(terminal.size)?;
        command
            .env("TERM", &terminal.term)
            .stdin(slave.try_clone()?)
            .stdout(slave.try_clone()?)
            .stderr(slave.try_clone()?);
        let output = read_chunks(pty.reader()?, ShellOutput::Stdout);
        let input = Input { stdin: Some(Box::pin(pty.writer()?)), terminal: Some(TerminalHandle::Pty(pty)) };
        return Ok((input, output.fuse(), Some(slave)));
    }
    let (stdin, child_stdin) = pipe::pipe()?;
    let (child_stdout, stdout) = pipe::pipe()?;
    let (child_stderr, stderr) = pipe::pipe()?;
    command.stdin(child_stdin.into_blocking_fd()?);
    command.stdout(child_stdout.into_blocking_fd()?).stderr(child_stderr.into_blocking_fd()?);
    let output = stream::select(read_chunks(stdout, ShellOutput::Stdout), read_chunks(stderr, ShellOutput::Stderr));
    Ok((Input { stdin: Some(Box::pin(stdin)), terminal: None }, output.boxed().fuse(), None))
}

fn read_chunks(
    reader: impl AsyncRead + Send + 'static,
    to_message: fn(Vec<u8>) -> ShellOutput,
) -> BoxStream<'static, io::Result<ShellOutput>> {
    ReaderStream::with_capacity(reader, OUTPUT_CHUNK_BYTES)
        // A terminal's master reports its end as EIO.
        .take_while(|chunk| ready(chunk.as_ref().err().and_then(Errno::from_io_error) != Some(Errno::IO)))
        .map_ok(move |chunk| to_message(chunk.to_vec()))
        .boxed()
}

fn start_failure(error: io::Error) -> Failure {
    Failure::new(Code::Internal, format!("cannot start the command: {error}"))
}
