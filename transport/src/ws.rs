//! Adapts a WebSocket (RFC 6455) with binary messages to a byte stream.
//!
//! Message boundaries carry no meaning. Written bytes are sent on flush or when a message is full. Pings are answered,
//! and a close frame is EOF. At most one message is buffered in each direction. WebSocket has no half-close: after a
//! shutdown, the peer's bytes can be read only until its close frame arrives.

mod handshake;
mod message_size;

pub(crate) use handshake::{WsError, accept, connect};

use crate::link::Io;
use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{Sink as _, Stream as _};
use message_size::{MAX_MESSAGE_BYTES, MIN_MESSAGE_BYTES, MessageSizer};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::{Message, WebSocketConfig};

/// Maximum size of an incoming message. Proxies may merge messages, but an unauthenticated peer must not use up memory.
const MAX_INCOMING_MESSAGE_BYTES: usize = 256 * 1024;
/// Writes of at least this size are treated as part of a bulk transfer.
const BULK_WRITE_BYTES: usize = 16 * 1024;
/// Size of tungstenite's read buffer, which every idle socket holds. A larger one does not speed up bulk transfers.
const READ_BUFFER_BYTES: usize = 8 * 1024;

/// Returns the tungstenite settings. Its write buffer is disabled because [`WsIo`] has its own.
fn config() -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_write_buffer_size(2 * MAX_INCOMING_MESSAGE_BYTES)
        .max_message_size(Some(MAX_INCOMING_MESSAGE_BYTES))
        .max_frame_size(Some(MAX_INCOMING_MESSAGE_BYTES))
}

/// A byte stream over a WebSocket.
struct WsIo {
    socket: WebSocketStream<Box<dyn Io>>,
    /// The unread part of the last message received.
    incoming: Bytes,
    /// An error that occurred after the last read had already returned data. The next read reports it.
    deferred_error: Option<io::Error>,
    /// Bytes that were written and have not been sent yet.
    outgoing: BytesMut,
    sizer: MessageSizer,
    close_received: bool,
    close_sent: bool,
}

impl WsIo {
    fn new(socket: WebSocketStream<Box<dyn Io>>) -> Self {
        Self {
            socket,
            incoming: Bytes::new(),
            deferred_error: None,
            outgoing: BytesMut::new(),
            sizer: MessageSizer::new(Instant::now()),
            close_received: false,
            close_sent: false,
        }
    }

    /// Waits for the next non-empty message, and returns `false` at EOF. Polls only the read side of the socket, so
    /// that it does not replace the waker of a writer in another task.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while !self.close_received {
            match ready!(Pin::new(&mut self.socket).poll_next(cx)) {
                Some(Ok(Message::Binary(bytes))) if bytes.is_empty() => {}
                Some(Ok(Message::Binary(bytes))) => {
                    self.incoming = bytes;
                    return Poll::Ready(Ok(true));
                }
                // tungstenite replies to pings automatically on the next poll.
                Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
                Some(Ok(Message::Text(_))) => {
                    let message = "received a WebSocket text message; only binary messages are supported";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, message)));
                }
                Some(Ok(Message::Close(_))) => {
                    self.close_received = true;
                    // One more poll sends the close reply. Its result is irrelevant, because the peer is disconnecting.
                    let _ = Pin::new(&mut self.socket).poll_next(cx);
                }
                Some(Err(error)) => return Poll::Ready(Err(to_io_error(error))),
                None => self.close_received = true,
            }
        }
        Poll::Ready(Ok(false))
    }

    /// Reserves buffer space for a write of `length` bytes. A bulk write reserves a whole message, which later messages
    /// reuse. The first small write releases that allocation, so that an idle connection does not hold it.
    fn reserve_outgoing(&mut self, length: usize) {
        if length >= BULK_WRITE_BYTES {
            self.outgoing.reserve(MAX_MESSAGE_BYTES - self.outgoing.len());
        } else if self.outgoing.is_empty() {
            self.outgoing = BytesMut::with_capacity(length);
        }
    }

    /// Sends the buffered bytes as one message, after waiting for the previous message to be written.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.outgoing.is_empty() {
            return Poll::Ready(Ok(()));
        }
        ready!(Pin::new(&mut self.socket).poll_ready(cx)).map_err(to_io_error)?;
        self.sizer.record_sent(self.outgoing.len());
        let message = Message::Binary(self.outgoing.split().freeze());
        Poll::Ready(Pin::new(&mut self.socket).start_send(message).map_err(to_io_error))
    }
}

impl AsyncRead for WsIo {
    /// Reads from all messages that have arrived, so that the replies to several requests can share one message.
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(error) = self.deferred_error.take() {
            return Poll::Ready(Err(error));
        }
        if self.incoming.is_empty() && !ready!(self.poll_message(cx))? {
            return Poll::Ready(Ok(()));
        }
        loop {
            let length = self.incoming.len().min(buf.remaining());
            buf.put_slice(&self.incoming[..length]);
            self.incoming.advance(length);
            if buf.remaining() == 0 {
                return Poll::Ready(Ok(()));
            }
            match self.poll_message(cx) {
                Poll::Ready(Ok(true)) => {}
                Poll::Ready(Err(error)) => {
                    self.deferred_error = Some(error);
                    return Poll::Ready(Ok(()));
                }
                Poll::Ready(Ok(false)) | Poll::Pending => return Poll::Ready(Ok(())),
            }
        }
    }
}

impl AsyncWrite for WsIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Buffers as many bytes as fit in the current message.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.close_sent {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        // Small writes, which are the most frequent, need no clock.
        let is_small = self.outgoing.len() + length < MIN_MESSAGE_BYTES;
        let max_message_bytes = if is_small { MIN_MESSAGE_BYTES } else { self.sizer.max_bytes(Instant::now()) };
        if self.outgoing.len() >= max_message_bytes {
            ready!(self.poll_send(cx))?;
        }
        let capacity = max_message_bytes - self.outgoing.len();
        self.reserve_outgoing(length.min(capacity));
        let mut remaining = capacity;
        for slice in slices {
            let count = slice.len().min(remaining);
            self.outgoing.extend_from_slice(&slice[..count]);
            remaining -= count;
        }
        Poll::Ready(Ok(capacity - remaining))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_without_spurious_wakeups(cx, |cx| {
            ready!(self.poll_send(cx))?;
            Pin::new(&mut self.socket).poll_flush(cx).map_err(to_io_error)
        })
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.close_sent {
            ready!(self.poll_send(cx))?;
            ready!(Pin::new(&mut self.socket).poll_close(cx)).map_err(to_io_error)?;
            self.close_sent = true;
        }
        Pin::new(self.socket.get_mut()).poll_shutdown(cx)
    }
}

/// Registers the real waker only if the poll is pending, because tungstenite also wakes the last writer for every
/// incoming message.
fn poll_without_spurious_wakeups<T>(
    cx: &mut Context<'_>,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Poll<T> {
    match poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Pending => poll(cx),
        ready => ready,
    }
}

/// Maps a WebSocket error to the IO error that a TCP stream would return.
fn to_io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        Error::ConnectionClosed | Error::AlreadyClosed | Error::Protocol(ProtocolError::SendAfterClosing) => {
            io::Error::new(io::ErrorKind::BrokenPipe, "the peer has closed the WebSocket")
        }
        Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => {
            io::Error::new(io::ErrorKind::UnexpectedEof, "the connection ended without a WebSocket close frame")
        }
        other => io::Error::new(io::ErrorKind::InvalidData, other.to_string()),
    }
}
