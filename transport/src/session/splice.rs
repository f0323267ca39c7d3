//! Copies data between a stream and another stream or a local connection.
//!
//! A direction that has finished or stalled does not notice that its source is gone, so the ends are also probed. An end
//! that has closed is passed on as a reset after its data and its finish, and every hop still delivers that data.

use super::{PROBE_INTERVAL, ProbedTcp, Stream, stream_failure};
use bytes::{Bytes, BytesMut};
use longshore_wire::{Code, Failure};
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio_util::io::poll_read_buf;

/// The size of a chunk that may have to wait for its destination. This is less than half of an initial window, so a
/// copy that stalls at once returns no credit.
const SMALL_CHUNK_BYTES: usize = 16 * 1024;
/// The size of a chunk while data flows. With the frames before it, it fits the 64 KiB that rustls accepts at once.
const LARGE_CHUNK_BYTES: usize = 63 * 1024;
/// A local connection gets large chunks after this many bytes, which is more than its socket buffers absorb.
const FLOWING_BYTES: usize = 512 * 1024;
/// How long a stream stays open after its local connection has broken. A reset discards data in flight, and servers
/// often break a connection right after an error reply, by closing it with unread input.
const RESET_DELAY: Duration = Duration::from_millis(100);

/// Copies in both directions until both streams have finished or one fails. A failure resets both streams.
pub async fn splice(mut first: Stream, mut second: Stream) {
    let to_first = first.sender();
    let to_second = second.sender();
    let probing = probe_streams(first.sender(), second.sender());
    let result = tokio::select! {
        biased;
        result = async { tokio::try_join!(relay(&mut first, to_second), relay(&mut second, to_first)) } => result.map(drop),
        result = probing => result,
    };
    if let Err(error) = result {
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
    let result = copy_both(&mut stream, local, &AtomicBool::new(false)).await;
    result.map_err(|error| reset_with(stream, &error))
}

/// Like [`splice_local`], but also ends once one end has closed and its data is passed on, even if the other end never
/// reacts. `tcp` is the socket behind `local`; without it only the stream is probed.
///
/// # Errors
/// See [`splice_local`].
pub async fn splice_connection(
    mut stream: Stream,
    local: impl AsyncRead + AsyncWrite,
    tcp: Option<&ProbedTcp<'_>>,
) -> Result<(), Failure> {
    let is_delivered = AtomicBool::new(false);
    let probing = probe_connection(stream.sender(), tcp, &is_delivered);
    let result = tokio::select! {
        biased;
        result = copy_both(&mut stream, local, &is_delivered) => result,
        result = probing => result,
    };
    if let Err(error) = result {
        return Err(reset_with(stream, &error));
    }
    // This sends nothing if both directions have finished.
    stream.reset(closed_failure());
    Ok(())
}

/// Fails once a stream has broken, or has closed and its data is passed on.
async fn probe_streams(first: Stream, second: Stream) -> io::Result<()> {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        for (from, to) in [(&first, &second), (&second, &first)] {
            if from.is_peer_closed()? && to.is_finish_sent() {
                return Err(io::Error::other(closed_failure()));
            }
        }
    }
}

/// Returns once an end has closed and its data is passed on. Fails if an end has broken.
async fn probe_connection(stream: Stream, tcp: Option<&ProbedTcp<'_>>, is_delivered: &AtomicBool) -> io::Result<()> {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        if stream.is_peer_closed()? && is_delivered.load(Ordering::Relaxed) {
            return Ok(());
        }
        if let Some(tcp) = tcp
            && tcp.is_closed()?
            && stream.is_finish_sent()
        {
            return Ok(());
        }
    }
}

/// Copies until both directions have finished. Sets `is_delivered` once `local` has all the stream's data and its end.
async fn copy_both(
    stream: &mut Stream,
    local: impl AsyncRead + AsyncWrite,
    is_delivered: &AtomicBool,
) -> io::Result<()> {
    let (from_local, to_local) = tokio::io::split(local);
    let sender = stream.sender();
    let is_broken = AtomicBool::new(false);
    tokio::try_join!(
        async {
            let result = copy_to_local(stream, to_local).await;
            is_delivered.store(result.is_ok(), Ordering::Relaxed);
            delay_local_error(result, &is_broken).await
        },
        async { delay_local_error(copy_from_local(from_local, sender, &is_broken).await, &is_broken).await },
    )?;
    Ok(())
}

/// Resets a stream because its copy has failed, and returns the reason.
fn reset_with(stream: Stream, error: &io::Error) -> Failure {
    let failure = to_failure(error, "the connection failed");
    stream.reset(failure.clone());
    failure
}

pub(super) fn closed_failure() -> Failure {
    Failure::unknown(Code::Unavailable, "the other end has closed the connection")
}

/// Returns `result`, but an error of the local connection only after setting `is_broken` and a short delay, in which the
/// other direction delivers a last reply.
///
/// # Errors
/// That of `result`.
pub async fn delay_local_error(result: io::Result<()>, is_broken: &AtomicBool) -> io::Result<()> {
    if result.as_ref().is_err_and(|error| stream_failure(error).is_none()) {
        is_broken.store(true, Ordering::Relaxed);
        tokio::time::sleep(RESET_DELAY).await;
    }
    result
}

/// Passes chunks on without copying them, and then the end of the stream.
async fn relay(from: &mut Stream, mut to: Stream) -> io::Result<()> {
    loop {
        let max = if to.has_ample_credit() { usize::MAX } else { SMALL_CHUNK_BYTES };
        match poll_fn(|cx| from.poll_chunk(cx, max)).await? {
            Some(chunk) => to.send(chunk).await?,
            None => return to.shutdown().await,
        }
    }
}

/// Copies until the stream ends, then shuts down the writer.
async fn copy_to_local(from: &mut Stream, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut copied = 0_usize;
    loop {
        let max = if copied < FLOWING_BYTES { SMALL_CHUNK_BYTES } else { usize::MAX };
        let Some(chunk) = poll_fn(|cx| from.poll_chunk(cx, max)).await? else { return to.shutdown().await };
        copied = copied.saturating_add(chunk.len());
        to.write_all(&chunk).await?;
        to.flush().await?;
    }
}

/// Copies until EOF, then finishes the stream. Holds no buffer while it waits for data.
async fn copy_from_local(mut from: impl AsyncRead + Unpin, mut to: Stream, is_broken: &AtomicBool) -> io::Result<()> {
    let mut size = SMALL_CHUNK_BYTES;
    loop {
        let read = poll_fn(|cx| {
            let mut buffer = BytesMut::with_capacity(size);
            let length = ready!(poll_read_buf(Pin::new(&mut from), cx, &mut buffer))?;
            // A short chunk is copied, so that it does not keep the whole buffer alive in the session's queue.
            Poll::Ready(io::Result::Ok(if length < size / 2 {
                Bytes::copy_from_slice(&buffer)
            } else {
                buffer.freeze()
            }))
        });
        let chunk = read.await?;
        let length = chunk.len();
        if length == 0 {
            // A socket reports a reset only once. If a write has received it, this EOF is not the end of the data.
            return if is_broken.load(Ordering::Relaxed) { Ok(()) } else { to.shutdown().await };
        }

        to.send(chunk).await?;
        size = if length >= SMALL_CHUNK_BYTES && to.has_ample_credit() { LARGE_CHUNK_BYTES } else { SMALL_CHUNK_BYTES };
    }
}

/// Returns the stream failure inside `error`, or else an `unavailable` failure whose message starts with `context`.
pub(super) fn to_failure(error: &io::Error, context: &str) -> Failure {
    let fallback = || Failure::unknown(Code::Unavailable, format!("{context}: {error}"));
    stream_failure(error).cloned().unwrap_or_else(fallback)
}
