//! Detects that a program has left its TCP connection while nothing reads or writes that connection.
//!
//! A close looks like a half-close, after which the program may wait for hours. Keepalives tell them apart: once the
//! kernel has dropped the closed socket (`tcp_fin_timeout`, 60 s by default), it answers them with a reset.

use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// How often a copy checks whether one of its ends is gone. A timer keeps these checks off the data path.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(10);

/// A TCP connection that can be probed while it is read and written through a shared reference.
pub struct ProbedTcp<'a>(Mutex<State<'a>>);

struct State<'a> {
    tcp: &'a mut TcpStream,
    has_keepalive: bool,
    has_read_eof: bool,
    /// Whether the program's socket is gone, after it has sent all its data.
    is_peer_closed: bool,
}

impl<'a> ProbedTcp<'a> {
    /// Makes no system call, so a connection that ends before its first probe costs nothing extra.
    pub const fn new(tcp: &'a mut TcpStream) -> Self {
        Self(Mutex::new(State { tcp, has_keepalive: false, has_read_eof: false, is_peer_closed: false }))
    }

    /// Whether the program has closed both directions, and all its data has been read.
    ///
    /// # Errors
    /// If the connection broke before the end of that data. Stop reading then: a socket reports an error only once, and
    /// EOF after it.
    pub fn is_closed(&self) -> io::Result<bool> {
        let mut state = self.state();
        if !state.has_keepalive {
            let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE_TIME);
            state.has_keepalive = SockRef::from(&*state.tcp).set_tcp_keepalive(&keepalive).is_ok();
        }
        match state.tcp.take_error()? {
            // Linux reports a reset that follows a FIN as EPIPE.
            Some(error) if error.kind() == io::ErrorKind::BrokenPipe => state.is_peer_closed = true,
            Some(error) => return Err(error),
            None => {}
        }
        Ok(state.is_peer_closed && state.has_read_eof)
    }

    fn state(&self) -> MutexGuard<'_, State<'a>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AsyncRead for &ProbedTcp<'_> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        let capacity = buffer.remaining();
        ready!(Pin::new(&mut *state.tcp).poll_read(cx, buffer))?;
        state.has_read_eof |= capacity > 0 && buffer.remaining() == capacity;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for &ProbedTcp<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.state().tcp).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.state().tcp).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.state().tcp).poll_shutdown(cx)
    }
}
