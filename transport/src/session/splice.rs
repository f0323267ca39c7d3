//! Copies data between a stream and another stream or a local connection.

use super::{Stream, failure_of};
use longshore_wire::{Code, Failure};
use std::io;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional, copy_bidirectional_with_sizes};

/// Buffer size for copying between a stream and a local connection.
const CHUNK: usize = 32 * 1024;

/// Copies in both directions until both streams have finished or one fails. A failure resets both streams.
pub async fn splice(mut one: Stream, mut other: Stream) {
    if let Err(error) = copy_bidirectional(&mut one, &mut other).await {
        let failure = reason(&error, "the relayed stream failed");
        one.reset(failure.clone());
        other.reset(failure);
    }
}

/// Copies in both directions between a stream and a local connection, until both have finished or one fails.
///
/// # Errors
/// Returns the failure, which is also sent to the peer as a reset. The caller must close `local`.
pub async fn join(mut stream: Stream, local: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> Result<(), Failure> {
    match copy_bidirectional_with_sizes(&mut stream, local, CHUNK, CHUNK).await {
        Ok(_) => Ok(()),
        Err(error) => {
            let failure = reason(&error, "the connection failed");
            stream.reset(failure.clone());
            Err(failure)
        }
    }
}

fn reason(error: &io::Error, what: &str) -> Failure {
    let broken = || Failure::unknown(Code::Unavailable, format!("{what}: {error}"));
    failure_of(error).cloned().unwrap_or_else(broken)
}
