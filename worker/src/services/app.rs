//! Requests to apps. Each is handled either by a command from the app's archive, started for that request, or by a
//! running task that polls its app socket.

use super::jobs::Output;
use super::program::{Pipe, run};
use crate::socket::Mailbox;
use crate::tasks::Supervisor;
use crate::tasks::archives::Archives;
use longshore_wire::ask::{AppRequest, Ask};
use longshore_wire::{Code, Failure, Outcome, decode};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

/// Read size for the command's stdout.
const CHUNK: usize = 16 * 1024;
/// How much of the end of stderr is included in an error message.
const TAIL: usize = 1024;

/// Passes requests to apps.
pub(super) struct Apps {
    pub(super) tasks: Supervisor,
    pub(super) archives: Arc<Archives>,
    pub(super) mailbox: Mailbox,
}

impl Apps {
    pub(super) async fn run(&self, ask: &Ask, output: &Output) -> Result<(), Failure> {
        let request: AppRequest =
            decode(&ask.body).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))?;
        if request.entry.is_empty() {
            output.write(&self.mailbox.ask(request, Duration::from_millis(ask.timeout_ms)).await?).await;
            return Ok(());
        }
        self.archives.fetch(request.digest, request.size).await?;
        let (mut child, _running) = self.tasks.start_answer(&request).await?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let exited = CancellationToken::new();
        let pipe_io = async {
            let write_stdin = async {
                if let Some(mut stdin) = stdin {
                    // The command is not required to read its input.
                    let _ = stdin.write_all(&request.body).await;
                }
            };
            let copy_stdout = copy(stdout.map(|reader| Pipe { reader, ended: &exited }), output);
            let read_stderr = tail(stderr.map(|reader| Pipe { reader, ended: &exited }));
            tokio::join!(read_stderr, copy_stdout, write_stdin).0
        };
        // The command may exit before it has read all of its input.
        let (code, stderr_tail) = run(child, &exited, pipe_io).await;
        if code == Some(0) {
            return Ok(());
        }
        let code = code.map_or_else(|| "?".to_owned(), |code| code.to_string());
        let stderr_tail = String::from_utf8_lossy(&stderr_tail);
        let message = format!("{}/{} exited with code {code}: {}", request.app, request.name, stderr_tail.trim());
        Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::Internal, message) })
    }
}

/// Copies a pipe to the job's output.
async fn copy<R: AsyncRead + Unpin>(pipe: Option<Pipe<'_, R>>, output: &Output) {
    let Some(mut pipe) = pipe else { return };
    let mut buffer = Vec::new();
    while pipe.read(&mut buffer, CHUNK).await > 0 {
        output.write(&buffer).await;
        buffer.clear();
    }
}

/// Reads a pipe to its end, and returns the last [`TAIL`] bytes.
async fn tail<R: AsyncRead + Unpin>(pipe: Option<Pipe<'_, R>>) -> Vec<u8> {
    let mut buffer = Vec::new();
    if let Some(mut pipe) = pipe {
        while pipe.read(&mut buffer, 2 * TAIL).await > 0 {
            buffer.drain(..buffer.len().saturating_sub(TAIL));
        }
    }
    buffer
}
