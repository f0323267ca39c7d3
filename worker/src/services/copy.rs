//! Copies data between a task's connection and its provider, and counts it.

use super::usage::Meter;
use longshore_transport::{PROBE_INTERVAL, ProbedTcp, delay_local_error};
use rustix::net::sockopt::set_socket_linger;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

/// The most that one direction of a local connection holds while its destination does not read.
const CHUNK_BYTES: usize = 32 * 1024;

/// Makes closing the socket reset the connection, even if this process is killed. The program at the other end then
/// cannot mistake truncated data for complete data.
pub(super) fn reset_on_close(connection: &TcpStream) {
    let _ = connection.set_zero_linger();
}

/// Closes a connection whose directions have both finished. The kernel still delivers what it has buffered.
pub(super) fn close_cleanly(connection: TcpStream) {
    let _ = set_socket_linger(&connection, None);
}

/// Copies in both directions until both have finished or one fails.
pub(super) async fn copy_both(caller: impl AsyncRead + AsyncWrite, provider: &ProbedTcp<'_>) -> io::Result<()> {
    let (from_caller, to_caller) = tokio::io::split(caller);
    let (from_provider, to_provider) = tokio::io::split(provider);
    let is_broken = AtomicBool::new(false);
    tokio::try_join!(
        async { delay_local_error(copy(from_caller, to_provider, &is_broken).await, &is_broken).await },
        async { delay_local_error(copy(from_provider, to_caller, &is_broken).await, &is_broken).await },
    )?;
    Ok(())
}

/// Returns once an end has closed and all its data is copied, or fails if one has broken. [`copy_both`] notices neither
/// while the other end hangs.
pub(super) async fn either_closed(caller: Option<&ProbedTcp<'_>>, provider: &ProbedTcp<'_>) -> io::Result<()> {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        if provider.is_closed()? || caller.map_or(Ok(false), ProbedTcp::is_closed)? {
            return Ok(());
        }
    }
}

/// Copies until EOF, then shuts down the writer. Holds no buffer while it waits for data.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    is_broken: &AtomicBool,
) -> io::Result<()> {
    loop {
        let read = poll_fn(|cx| {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            poll_read_buf(Pin::new(&mut from), cx, &mut chunk).map_ok(|_| chunk)
        });
        let chunk = read.await?;
        if chunk.is_empty() {
            // A socket reports a reset only once. If a write has received it, this EOF is not the end of the data.
            return if is_broken.load(Ordering::Relaxed) { Ok(()) } else { to.shutdown().await };
        }
        to.write_all(&chunk).await?;
        to.flush().await?;
    }
}

/// A task's connection, whose bytes are added to a meter.
pub(super) struct Metered<'a, T> {
    pub(super) connection: &'a mut T,
    pub(super) meter: &'a Meter,
}

impl<T: AsyncRead + Unpin> AsyncRead for Metered<'_, T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut *self.connection).poll_read(cx, buffer))?;
        self.meter.add(&self.meter.bytes_sent, buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Metered<'_, T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut *self.connection).poll_write(cx, bytes))?;
        self.meter.add(&self.meter.bytes_received, written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.connection).poll_shutdown(cx)
    }
}
