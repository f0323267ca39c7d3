//! Copies data between a stream and another stream or a local connection.

use super::{Stream, stream_failure};
use bytes::BytesMut;
use longshore_wire::{Code, Failure};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::io::poll_read_buf;

/// The most bytes that one direction holds between reading and writing them. This is less than half of an initial
/// window, so a copy that stalls at once returns no credit.
const COPY_BUFFER_BYTES: usize = 16 * 1024;

/// Copies in both directions until both streams have finished or one fails. A failure resets both streams.
pub async fn splice(mut first: Stream, mut second: Stream) {
    if let Err(error) = copy_bidirectional(&mut first, &mut second).await {
        let failure = to_failure(&error, "the relayed stream failed");
        first.reset(failure.clone());
        second.reset(failure);
    }
}

/// Copies in both directions between a stream and a local connection, until both have finished or one fails.
///
/// # Errors
/// Returns the failure, which is also sent to the peer as a reset. The caller must close `local`.
pub async fn splice_local(
    mut stream: Stream,
    local: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<(), Failure> {
    match copy_bidirectional(&mut stream, local).await {
        Ok(()) => Ok(()),
        Err(error) => {
            let failure = to_failure(&error, "the connection failed");
            stream.reset(failure.clone());
            Err(failure)
        }
    }
}

/// Like Tokio's function of this name, but an idle direction holds no buffer.
async fn copy_bidirectional(first: impl AsyncRead + AsyncWrite, second: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let (first_reader, first_writer) = tokio::io::split(first);
    let (second_reader, second_writer) = tokio::io::split(second);
    tokio::try_join!(copy(first_reader, second_writer), copy(second_reader, first_writer)).map(drop)
}

/// Copies until EOF, then shuts down the writer.
async fn copy(mut reader: impl AsyncRead + Unpin, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let read = poll_fn(|cx| {
            let mut buffer = BytesMut::with_capacity(COPY_BUFFER_BYTES);
            poll_read_buf(Pin::new(&mut reader), cx, &mut buffer).map_ok(|_| buffer)
        });
        let chunk = read.await?;
        if chunk.is_empty() {
            return writer.shutdown().await;
        }
        writer.write_all(&chunk).await?;
        writer.flush().await?;
    }
}

/// Returns the stream failure inside `error`, or else an `unavailable` failure whose message starts with `context`.
fn to_failure(error: &io::Error, context: &str) -> Failure {
    let fallback = || Failure::unknown(Code::Unavailable, format!("{context}: {error}"));
    stream_failure(error).cloned().unwrap_or_else(fallback)
}
