//! The exec guard process: runs the command, enforces its timeout, and serves its output to any worker that connects.

use super::output::{OutputBuffer, Stream};
use super::{
    ARG_VAR_PREFIX, DEADLINE_VAR, GuardRequest, RETRY_DELAY, TAIL_ONLY_VAR, TIMEOUT_VAR, WORKER_NAME_VAR, group,
    is_same_user, start_failure,
};
use crate::clock::BootTimer;
use crate::tasks::process::exit_code;
use longshore_spawn::JoinSet;
use longshore_wire::job::ResponsePart;
use longshore_wire::{Code, Failure, encode};
use std::collections::BTreeMap;
use std::env;
use std::io;
use std::os::fd::AsFd as _;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const READ_BUFFER_BYTES: usize = 16 * 1024;
/// Output within this window is batched into one part, because most commands write little and exit immediately.
const BATCH_WINDOW: Duration = Duration::from_millis(5);
/// How long to wait for the output of a SIGTERM handler, or of a process that has left the group.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a result is retained for the next worker process. Control nodes time out sooner.
const RESULT_RETENTION: Duration = Duration::from_secs(90);

/// The entry point of the exec guard process. The command is passed in environment variables.
pub(in crate::tasks::guard) fn run() -> io::Result<()> {
    rustix::process::setsid()?;
    rustix::thread::set_name(c"longshore-exec")?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listener = UnixListener::from_std(io::stdin().as_fd().try_clone_to_owned()?.into())?;
        // Handle SIGTERM from here on, so that `pkill longshore` does not leave the command without a timeout.
        let mut terminate = signal(SignalKind::terminate())?;
        let guard = Guard::default();
        guard.buffer.send_modify(|buffer| buffer.tail_only = env::var(TAIL_ONLY_VAR).as_deref() == Ok("true"));
        let lifetime = async {
            guard.supervise().await;
            let linger = async {
                guard.wait_until(|buffer| buffer.connections == 0).await;
                let _ = timeout(RESULT_RETENTION, terminate.recv()).await;
                guard.wait_until(|buffer| buffer.connections == 0).await;
            };
            let _ = guard.stop.run_until_cancelled(linger).await;
        };
        tokio::select! {
            biased;
            () = guard.listen(listener) => {}
            () = lifetime => {}
        }
        Ok(())
    })
}

/// The shared state of an exec guard, the process that supervises one `longshore exec` command and buffers its output.
#[derive(Clone, Default)]
struct Guard {
    buffer: watch::Sender<OutputBuffer>,
    /// Cancelled when the caller has disconnected or has received the result.
    stop: CancellationToken,
}

impl Guard {
    async fn wait_until(&self, condition: impl FnMut(&OutputBuffer) -> bool) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.buffer.subscribe().wait_for(condition).await;
    }

    /// Completes the response with the command's exit code or a failure.
    fn finish(&self, result: Result<i32, Failure>) {
        self.buffer.send_modify(|buffer| buffer.finish(result));
    }

    /// Runs the command until no process of its group is left.
    async fn supervise(&self) {
        let argv = argv_from_env();
        let (child, timer, [stdout, stderr]) = match start(&argv) {
            Ok(started) => started,
            Err(error) => {
                return self.finish(Err(start_failure(&argv, &env::var(WORKER_NAME_VAR).unwrap_or_default(), &error)));
            }
        };
        let exited = CancellationToken::new();
        let wait_for_exit = async {
            let result = self.wait(child, &timer).await;
            exited.cancel();
            result
        };
        let (result, (), ()) = tokio::join!(
            wait_for_exit,
            self.copy(stdout, Stream::Stdout, &exited),
            self.copy(stderr, Stream::Stderr, &exited)
        );
        self.finish(result);
    }

    /// Waits until the command exits, is stopped or times out, and then terminates its process group.
    async fn wait(&self, mut child: Child, timer: &BootTimer) -> Result<i32, Failure> {
        let group = child.id().expect("the child has not been reaped yet").cast_signed();
        let result = tokio::select! {
            biased;
            status = child.wait() => {
                group::wait_for_detach(group).await;
                let to_failure = |error| Failure::unknown(Code::Internal, format!("cannot read the exit code: {error}"));
                status.map(exit_code).map_err(to_failure)
            }
            () = self.stop.cancelled() => Err(Failure::unknown(Code::Unavailable, "the command was stopped")),
            _ = timer.sleep_until(u64_from_env(DEADLINE_VAR)) => {
                let seconds = Duration::from_millis(u64_from_env(TIMEOUT_VAR).unwrap_or_default()).as_secs_f32();
                Err(Failure::unknown(Code::Timeout, format!("the command timed out after {seconds} s and was stopped")))
            }
        };
        let mut stopping = pin!(group::stop(group));
        if timeout(OUTPUT_DRAIN_TIMEOUT, &mut stopping).await.is_err() {
            if result.is_err() {
                // Respond now, because the caller's deadline does not include the grace period.
                self.finish(result.clone());
            }
            stopping.await;
        }
        result
    }

    /// Copies one output stream into the buffer until it is closed, or only detached processes still hold it open.
    async fn copy(&self, mut pipe: pipe::Receiver, stream: Stream, exited: &CancellationToken) {
        let write = |bytes: &[u8]| self.buffer.send_modify(|buffer| buffer.write(stream, bytes));
        let mut chunk = vec![0; READ_BUFFER_BYTES];
        let copy_all = async {
            while let Ok(count @ 1..) = pipe.read(&mut chunk).await {
                write(&chunk[..count]);
                self.wait_until(OutputBuffer::has_capacity).await;
            }
        };
        tokio::select! {
            () = copy_all => return,
            () = async { exited.cancelled().await; sleep(OUTPUT_DRAIN_TIMEOUT).await } => {}
        }
        // If the caller is slow, the command's last output is still in the pipe.
        let mut rest = vec![0; rustix::io::ioctl_fionread(&pipe).map_or(0, |bytes| bytes as usize)];
        let count = rustix::io::read(&pipe, &mut rest[..]).unwrap_or_default();
        rest[..count].chunks(READ_BUFFER_BYTES).for_each(write);
        // Without a reader, a detached process would be killed by SIGPIPE at its next write.
        if let Ok(pipe) = pipe.into_blocking_fd() {
            let _ = Command::new("cat").stdin(pipe).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        }
    }

    /// Accepts and serves connections from the worker. Never returns.
    async fn listen(&self, listener: UnixListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) if is_same_user(&stream) => drop(connections.spawn(self.clone().serve(stream))),
                    Ok(_) => {}
                    Err(_) => sleep(RETRY_DELAY).await,
                },
                Some(_) = connections.join_next() => {}
            }
            self.buffer.send_modify(|buffer| buffer.connections = connections.len());
        }
    }

    /// Serves one connection from the worker, which requests a response part or stops the command.
    async fn serve(self, stream: UnixStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        match serde_json::from_str(&line)? {
            GuardRequest::Stop => self.stop.cancel(),
            GuardRequest::Part { number, max_bytes } => tokio::select! {
                part = self.wait_for_part(number, max_bytes) => stream.write_all(&encode(&part)).await?,
                _closed = stream.read_u8() => {}
            },
        }
        Ok(())
    }

    async fn wait_for_part(&self, number: u32, max_bytes: usize) -> ResponsePart {
        self.wait_until(|buffer| buffer.has_part(number)).await;
        let _ = timeout(BATCH_WINDOW, self.wait_until(OutputBuffer::is_full_or_finished)).await;
        let mut part = ResponsePart::Forgotten;
        self.buffer.send_modify(|buffer| part = buffer.take_part(number, max_bytes));
        part
    }
}

/// Starts the command. Spawning is the last fallible step, so an error means that the command has not run.
fn start(argv: &[String]) -> io::Result<(Child, BootTimer, [pipe::Receiver; 2])> {
    let (program, arguments) = argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let timer = BootTimer::new()?;
    let (stdout_writer, stdout) = pipe::pipe()?;
    let (stderr_writer, stderr) = pipe::pipe()?;
    let mut command = Command::new(program);
    command.args(arguments).process_group(0).env_clear();
    command.envs(env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"_")));
    command.stdin(io::stderr().as_fd().try_clone_to_owned()?);
    command.stdout(stdout_writer.into_blocking_fd()?).stderr(stderr_writer.into_blocking_fd()?);
    Ok((command.spawn()?, timer, [stdout, stderr]))
}

fn argv_from_env() -> Vec<String> {
    let numbered = env::vars_os().filter_map(|(name, arg)| {
        Some((name.to_str()?.strip_prefix(ARG_VAR_PREFIX)?.parse().ok()?, arg.into_string().ok()?))
    });
    numbered.collect::<BTreeMap<usize, String>>().into_values().collect()
}

fn u64_from_env(variable: &str) -> Option<u64> {
    env::var(variable).ok()?.parse().ok()
}
