//! Reads ahead of rustls, which asks for 4 KiB at a time and would need five system calls for each full record.

use crate::link::Io;
use bytes::{Buf as _, BytesMut};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

const BUFFER_BYTES: usize = 64 * 1024;

/// A stream that buffers reads during a bulk transfer, and holds no buffer while it is idle.
pub(crate) struct ReadAhead {
    stream: Box<dyn Io>,
    buffer: BytesMut,
    /// Whether the last read filled the caller's buffer, so that more data is probably waiting.
    expects_more: bool,
}

impl ReadAhead {
    pub(super) fn new(stream: Box<dyn Io>) -> Self {
        Self { stream, buffer: BytesMut::new(), expects_more: false }
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, buffer, expects_more } = self.get_mut();
        if buffer.is_empty() && *expects_more {
            buffer.reserve(BUFFER_BYTES);
            if poll_read_buf(Pin::new(stream), cx, buffer)?.is_pending() {
                *buffer = BytesMut::new();
                return Poll::Pending;
            }
        } else if buffer.is_empty() {
            *buffer = BytesMut::new();
            ready!(Pin::new(stream).poll_read(cx, buf))?;
        }
        let count = buffer.len().min(buf.remaining());
        buf.put_slice(&buffer[..count]);
        buffer.advance(count);
        *expects_more = buf.remaining() == 0;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
