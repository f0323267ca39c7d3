//! Runs one request process: the body goes to its standard input, and its standard output is the reply.

use super::ReplySink;
use super::pipe::Pipe;
use crate::socket::RequestBody;
use crate::tasks::{Pipes, RequestLauncher};
use futures_util::StreamExt as _;
use longshore_wire::job::AppRequest;
use longshore_wire::map::{JobFailure, MAX_PAYLOAD_BYTES};
use longshore_wire::{Code, Failure, Outcome};
use std::io;
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::pipe;
use tokio_util::sync::CancellationToken;

/// How much of the end of stderr is included in an error message.
const STDERR_TAIL_BYTES: usize = 1024;
/// The first read of stdout is small, because most replies are.
const FIRST_READ_BYTES: usize = 4096;

pub(super) struct Exit {
    code: i32,
    stderr_tail: Vec<u8>,
}

/// After an error, or if the future is dropped, the launcher must be dropped too. That kills the process.
pub(super) async fn run(
    launcher: &mut RequestLauncher,
    body: RequestBody,
    reply: &impl ReplySink,
) -> Result<Exit, Failure> {
    let lost = |error: io::Error| Failure::unknown(Code::Internal, format!("lost the request process: {error}"));
    let not_started = |reason| Failure::new(Code::Internal, format!("cannot start the request handler: {reason}"));
    let Pipes { mut stdin, stdout, stderr } = launcher.start().await.map_err(lost)?.map_err(not_started)?;
    let exited = CancellationToken::new();
    let wait = async {
        let code = launcher.wait().await;
        exited.cancel();
        code
    };
    let write_body = async {
        // An incomplete body must not look complete, so stdin stays open after an error.
        exited.run_until_cancelled(write_body(body, &mut stdin)).await.transpose()?;
        drop(stdin);
        Ok(())
    };
    let read_reply = async {
        let (mut pipe, mut buffer) = (Pipe { reader: stdout, exited: &exited }, Vec::new());
        let mut read_bytes = FIRST_READ_BYTES;
        while pipe.read(&mut buffer, read_bytes).await > 0 {
            reply.write_reply(&buffer).await?;
            if buffer.len() == read_bytes {
                read_bytes = MAX_PAYLOAD_BYTES;
            }
            buffer.clear();
        }
        Ok(())
    };
    let read_tail = async {
        let (mut pipe, mut buffer) = (Pipe { reader: stderr, exited: &exited }, Vec::new());
        while pipe.read(&mut buffer, 4 * STDERR_TAIL_BYTES).await > 0 {
            buffer.drain(..buffer.len().saturating_sub(STDERR_TAIL_BYTES));
        }
        Ok(buffer)
    };
    let ((), (), stderr_tail, code) = tokio::try_join!(write_body, read_reply, read_tail, wait).map_err(lost)?;
    launcher.finish().await.map_err(lost)?;
    Ok(Exit { code, stderr_tail })
}

/// Fails only if the body is incomplete. A process is not required to read its input.
async fn write_body(body: RequestBody, stdin: &mut pipe::Sender) -> io::Result<()> {
    let mut chunks = body.into_stream();
    while let Some(chunk) = chunks.next().await
        && stdin.write_all(&chunk?).await.is_ok()
    {}
    Ok(())
}

impl Exit {
    pub(super) fn into_result(self, request: &AppRequest) -> Result<(), JobFailure> {
        let Self { code, stderr_tail } = self;
        if code == 0 {
            return Ok(());
        }
        let stderr_tail = String::from_utf8_lossy(&stderr_tail);
        let message = format!("{}/{} exited with code {code}: {}", request.app, request.name, stderr_tail.trim());
        let message = message.trim_end_matches([':', ' ']).to_owned();
        Err(JobFailure {
            failure: Failure { code: Code::Internal, message, outcome: Outcome::Done },
            exit_code: Some(code),
        })
    }
}
