//! Copies data between a stream and another stream or a local connection.

use super::{Stream, stream_failure};
use longshore_wire::{Code, Failure};
use std::io;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional, copy_bidirectional_with_sizes};

/// Buffer size for copying between a stream and a local connection.
const COPY_BUFFER_BYTES: usize = 32 * 1024;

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
    match copy_bidirectional_with_sizes(&mut stream, local, COPY_BUFFER_BYTES, COPY_BUFFER_BYTES).await {
        Ok(_) => Ok(()),
        Err(error) => {
            let failure = to_failure(&error, "the connection failed");
            stream.reset(failure.clone());
            Err(failure)
        }
    }
}

/// Returns the stream failure inside `error`, or else an `unavailable` failure whose message starts with `context`.
fn to_failure(error: &io::Error, context: &str) -> Failure {
    let fallback = || Failure::unknown(Code::Unavailable, format!("{context}: {error}"));
    stream_failure(error).cloned().unwrap_or_else(fallback)
}
