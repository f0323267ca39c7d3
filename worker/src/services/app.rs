//! Requests to apps: a program of the archive answers each, or a running task takes them through its socket.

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

/// Bytes of an answer that are read at a time.
const CHUNK: usize = 16 * 1024;
/// Last bytes of the standard error that an error shows.
const TAIL: usize = 1024;

/// Asks apps.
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
        let (input, out, err) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let ended = CancellationToken::new();
        let talking = async {
            let body = async {
                if let Some(mut input) = input {
                    // A program need not read its input.
                    let _ = input.write_all(&request.body).await;
                }
            };
            let answer = copy(out.map(|reader| Pipe { reader, ended: &ended }), output);
            let errors = tail(err.map(|reader| Pipe { reader, ended: &ended }));
            tokio::join!(errors, answer, body).0
        };
        // The program may end before it has read everything.
        let (code, errors) = run(child, &ended, talking).await;
        if code == Some(0) {
            return Ok(());
        }
        let code = code.map_or_else(|| "?".to_owned(), |code| code.to_string());
        let errors = String::from_utf8_lossy(&errors);
        let message = format!("{}/{} has ended with code {code}: {}", request.app, request.name, errors.trim());
        Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::Internal, message) })
    }
}

/// Passes on what a program writes.
async fn copy<R: AsyncRead + Unpin>(pipe: Option<Pipe<'_, R>>, output: &Output) {
    let Some(mut pipe) = pipe else { return };
    let mut buffer = Vec::new();
    while pipe.read(&mut buffer, CHUNK).await > 0 {
        output.write(&buffer).await;
        buffer.clear();
    }
}

/// The last bytes that a program writes.
async fn tail<R: AsyncRead + Unpin>(pipe: Option<Pipe<'_, R>>) -> Vec<u8> {
    let mut buffer = Vec::new();
    if let Some(mut pipe) = pipe {
        while pipe.read(&mut buffer, 2 * TAIL).await > 0 {
            buffer.drain(..buffer.len().saturating_sub(TAIL));
        }
    }
    buffer
}
