//! Adapts one bidirectional QUIC stream to `AsyncRead` and `AsyncWrite`.
//!
//! When the last handle of a connection is dropped, QUIC discards data in flight that TCP would still deliver. Shutdown
//! therefore waits until the peer has acknowledged everything, and a dropped stream lingers for a while.

use super::to_io_error;
use longshore_spawn::{JoinSet, TaskTracker};
use quinn::{ReadError, RecvStream, SendStream, StoppedError, VarInt, WriteError};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;

/// Resolves when the peer has acknowledged all data of a finished stream, or has stopped the stream.
type StoppedFuture = Pin<Box<dyn Future<Output = Result<Option<VarInt>, StoppedError>> + Send>>;

/// How long a dropped stream keeps its connection open to deliver data that was already written.
const LINGER_TIMEOUT: Duration = Duration::from_secs(3);

/// Tracks the tasks that keep dropped streams alive.
static LINGER_TASKS: LazyLock<TaskTracker> = LazyLock::new(TaskTracker::new);

/// A QUIC stream, and the task that migrates its connection when the local address changes.
pub(super) struct QuicIo {
    send: SendStream,
    recv: RecvStream,
    /// Set on shutdown. Resolves when the peer has acknowledged all data.
    stopped: Option<StoppedFuture>,
    /// Holds the dialer's connection migration task. Empty on the accepting side.
    roaming: JoinSet<()>,
}

impl QuicIo {
    pub(super) fn new(send: SendStream, recv: RecvStream, roaming: JoinSet<()>) -> Self {
        Self { send, recv, stopped: None, roaming }
    }
}

impl AsyncRead for QuicIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.recv.poll_read_buf(cx, buf).map_err(read_error)
    }
}

impl AsyncWrite for QuicIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.send).poll_write(cx, buf).map_err(write_error)
    }

    /// Does nothing, because quinn sends written data without a flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.stopped.is_none() {
            // Fails only if the stream is already closed, which the wait below reports.
            let _ = self.send.finish();
            let stopped = self.send.stopped();
            self.stopped = Some(Box::pin(stopped));
        }
        let Some(stopped) = self.stopped.as_mut() else { return Poll::Ready(Ok(())) };
        match ready!(stopped.as_mut().poll(cx)) {
            Ok(_) => {
                // A second shutdown has nothing to wait for.
                self.stopped = Some(Box::pin(std::future::ready(Ok(None))));
                Poll::Ready(Ok(()))
            }
            Err(StoppedError::ConnectionLost(error)) => Poll::Ready(Err(to_io_error(error))),
            Err(error @ StoppedError::ZeroRttRejected) => Poll::Ready(Err(error.into())),
        }
    }
}

impl Drop for QuicIo {
    fn drop(&mut self) {
        // Fails only if the stream is already closed.
        let _ = self.send.finish();
        let stopped = self.send.stopped();
        let roaming = std::mem::take(&mut self.roaming);
        // Without a runtime, no data can be delivered anyway.
        if let Ok(runtime) = Handle::try_current() {
            let linger = async move {
                // Release the stream whether the data was delivered, the connection was lost or the timeout expired.
                let _ = tokio::time::timeout(LINGER_TIMEOUT, stopped).await;
                drop(roaming);
            };
            LINGER_TASKS.spawn_on(linger, &runtime);
        }
    }
}

fn read_error(error: ReadError) -> io::Error {
    match error {
        ReadError::ConnectionLost(error) => to_io_error(error),
        other => other.into(),
    }
}

fn write_error(error: WriteError) -> io::Error {
    match error {
        WriteError::ConnectionLost(error) => to_io_error(error),
        WriteError::Stopped(_) => io::Error::new(io::ErrorKind::BrokenPipe, "the peer has closed the connection"),
        other => other.into(),
    }
}
