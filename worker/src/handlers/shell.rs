//! Connects a caller's stream to an interactive command, if `worker.shell` allows it.

use super::exec::{MAX_LOGGED_COMMAND_BYTES, environment};
use crate::fence::WorkerName;
use crate::tasks::Supervisor;
use crate::tasks::shell::{ChildHandle, Input, Output, ShellProcess};
use futures_util::StreamExt as _;
use longshore_transport::{MessageReader, MessageWriter, Stream};
use longshore_wire::shell::{ShellInput, ShellOutput, ShellRequest};
use longshore_wire::{Code, Failure, shorten};
use std::future::pending;
use std::io;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

/// The limit on concurrent commands of `shell` and `task exec` together.
const MAX_SESSIONS: usize = 16;
/// The limit on output that is read after the exit. It exceeds what the kernel and a container engine buffer, so it
/// cuts off only background processes.
const MAX_DRAIN_BYTES: usize = 4 * 1024 * 1024;
/// The drain's timeout is counted in steps, so that a stall of the machine cannot use it up.
const DRAIN_STEP: Duration = Duration::from_millis(50);

/// Handles the streams of `longshore shell` and `longshore task exec`.
pub(super) struct ShellHandler {
    worker_name: WorkerName,
    is_allowed: bool,
    tasks: Supervisor,
    permits: Semaphore,
}

impl ShellHandler {
    pub(super) fn new(worker_name: WorkerName, options: &crate::options::Options, tasks: Supervisor) -> Self {
        Self { worker_name, is_allowed: options.shell, tasks, permits: Semaphore::new(MAX_SESSIONS) }
    }

    /// Runs the command until it exits. Hangs up on it if the stream breaks or the worker stops.
    pub(super) async fn serve(&self, request: ShellRequest, mut stream: Stream, stop: &CancellationToken) {
        let who = &request.caller;
        let task = request.task.as_ref().map(|task| task.as_str());
        let command = shorten(request.command.join(" "), MAX_LOGGED_COMMAND_BYTES);
        tracing::info!(target: "longshore::audit", who, task, command, allowed = self.is_allowed, "audit: shell");
        match self.run(&request, &mut stream, stop).await {
            Ok(code) => tracing::info!(target: "longshore::audit", who, task, code, "audit: shell ended"),
            Err(failure) => {
                tracing::info!(target: "longshore::audit", who, task, why = %failure, "audit: shell ended");
                stream.reset(failure);
            }
        }
    }

    async fn run(&self, request: &ShellRequest, stream: &mut Stream, stop: &CancellationToken) -> Result<u8, Failure> {
        let name = &self.worker_name;
        if !self.is_allowed {
            let message = format!(
                "worker '{name}' does not allow `shell` and `task exec`; allow them with `longshore node configure {name} --set worker.shell=true`"
            );
            return Err(Failure::new(Code::Forbidden, message));
        }
        request.validate()?;
        let Ok(_permit) = self.permits.try_acquire() else {
            let message = format!("worker '{name}' already has {MAX_SESSIONS} shells, which is the limit; close one");
            return Err(Failure::new(Code::Busy, message));
        };
        let stopping = || Failure::unknown(Code::Unavailable, format!("worker '{name}' is stopping"));
        let mut process = match &request.task {
            Some(task) => {
                stop.run_until_cancelled(self.tasks.start_in_task(task, request)).await.ok_or_else(stopping)??
            }
            None => ShellProcess::start_on_node(request, environment())?,
        };
        let (mut reader, mut writer) = stream.messages();
        let result = stop.run_until_cancelled(relay(&mut process, &mut reader, &mut writer)).await;
        process.hang_up().await;
        let code = result.ok_or_else(stopping)??;
        stop.run_until_cancelled(reader.discard_until_closed()).await;
        Ok(code)
    }
}

/// Relays input and output until the command has exited. Sends and returns its exit code.
async fn relay(
    process: &mut ShellProcess,
    reader: &mut MessageReader<'_, ShellInput>,
    writer: &mut MessageWriter<'_, ShellOutput>,
) -> Result<u8, Failure> {
    let ShellProcess { child, input, output, .. } = process;
    writer.send(&ShellOutput::Started).await?;
    // While the queue is full, the command blocks on its output.
    let (queue, mut queued) = mpsc::channel(1);
    let running = async move {
        tokio::select! {
            exited = child.wait() => exited.map_err(io_failure)?,
            Err(failure) = write_input(reader, input) => return Err(failure),
            Err(error) = read_output(output, queue) => return Err(io_failure(error)),
        }
        finish(child, output).await.map_err(io_failure)
    };
    let sending = async {
        while let Some(message) = queued.recv().await {
            writer.send(&message).await?;
        }
        Ok(())
    };
    let ((remaining_output, code), ()) = tokio::try_join!(running, sending)?;
    for message in remaining_output {
        writer.send(&message).await?;
    }
    writer.send(&ShellOutput::Exit(code)).await?;
    Ok(code)
}

async fn write_input(reader: &mut MessageReader<'_, ShellInput>, input: &mut Input) -> Result<!, Failure> {
    loop {
        let message = reader.recv().await?;
        tokio::select! {
            () = input.apply(message) => {}
            failure = reader.broken() => return Err(failure),
        }
    }
}

/// Moves output to the queue. Cancel safe, because it reads only when the queue has room.
async fn read_output(output: &mut Output, queue: mpsc::Sender<ShellOutput>) -> io::Result<!> {
    while let Ok(slot) = queue.reserve().await
        && let Some(message) = output.next().await
    {
        slot.send(message?);
    }
    pending().await
}

/// Returns the remaining output and the exit code of a command that has exited. It does not wait for the caller to
/// read, because Docker discards output that is unread 2 s after the exit.
async fn finish(child: &mut ChildHandle, output: &mut Output) -> io::Result<(Vec<ShellOutput>, u8)> {
    let mut messages = Vec::new();
    let mut size = 0;
    let mut time_left = child.drain_timeout();
    let mut steps = interval(DRAIN_STEP);
    steps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while size < MAX_DRAIN_BYTES && !time_left.is_zero() {
        tokio::select! {
            biased;
            message = output.next() => {
                let Some(message) = message.transpose()? else { break };
                if let ShellOutput::Stdout(bytes) | ShellOutput::Stderr(bytes) = &message {
                    size += bytes.len();
                }
                messages.push(message);
            }
            _ = steps.tick() => time_left = time_left.saturating_sub(DRAIN_STEP),
        }
    }
    Ok((messages, child.exit_code().await?))
}

fn io_failure(error: io::Error) -> Failure {
    Failure::unknown(Code::Internal, format!("the worker lost contact with the command: {error}"))
}
