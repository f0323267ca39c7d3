//! Byte streams within a session, each with its own flow control.
//!
//! ```text
//! Stream: write ─ credit, then permit ─▶ data queue ─▶ writer ═▶ reader ─▶ incoming ─▶ Stream: read
//!           ▲                                                                              │
//!           ╰──────────────────────────────── Credit ══════════════════════════════════════╯
//! ```
//!
//! Credit limits the data that one stream has in flight, so that a slow reader does not block other streams. Permits
//! limit the data that all streams of a session have in the data queue, and are granted in FIFO order. A stream that
//! has little queued needs none.

use super::Head;
use super::call::check_size;
use super::shared::Shared;
use super::stream_state::credit_cost;
use super::violation::Violation;
use bytes::{Buf, Bytes};
use longshore_wire::frame::{Kind, MAX_DATA_BYTES};
use longshore_wire::{Failure, encode};
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::coop::poll_proceed;
use tokio_util::sync::PollSemaphore;

impl Shared {
    /// Opens a stream to the peer, with `head` and `body` in its opening frame. Implements
    /// [`Session::open`](super::Session::open).
    pub(super) async fn open(self: &Arc<Self>, head: Head<'_>, body: Bytes) -> Result<Stream, Failure> {
        check_size(&head, &body)?;
        self.with_queue_capacity(body.len(), |state| {
            let id = state.new_id();
            state.add_stream(id, head.class, &self.options)?;
            state.push_message(Kind::Open, id, None, &head, &body);
            state.grant_head_start(id);
            Ok(Stream::new(self, id))
        })
        .await
    }

    /// Registers a stream that the peer opened. Returns `None` if it was rejected as `busy` or the session is closing.
    ///
    /// # Errors
    /// Fails if the peer used an invalid id.
    pub(super) fn on_open(self: &Arc<Self>, id: u32, class: &str) -> Result<Option<Stream>, Violation> {
        self.with_state(|state| {
            if state.close_info.is_some() {
                return Ok(None);
            }
            state.register_peer_id(id)?;
            if let Err(busy) = state.add_stream(id, class, &self.options) {
                state.push(Kind::Reset, id, &encode(&busy));
                return Ok(None);
            }
            state.grant_head_start(id);
            Ok(Some(Stream::new(self, id)))
        })
    }
}

/// A flow-controlled byte stream within a session.
///
/// `shutdown` signals that no more bytes follow. A stream that is dropped without it is reset, so the peer never
/// mistakes truncated data for complete data. Reads and writes fail after a reset or once the session has closed, and
/// [`stream_failure`] extracts the reason from the error.
///
/// After a cancelled write, for example on a timeout, write again soon or drop the stream. It keeps its position in the
/// queue for permits, and the session's other streams wait behind it.
pub struct Stream {
    /// The state of the session that carries this stream.
    shared: Arc<Shared>,
    id: u32,
    /// The remainder of a partly read chunk.
    unread_chunk: Bytes,
    /// Permits for the session's outgoing data queue, which limit the bytes that all its streams can queue.
    permits: PollSemaphore,
    /// The number of bytes for which a permit request is pending.
    requested_bytes: Option<u32>,
    /// Whether dropping this handle releases the stream. Any other handle must be dropped first.
    is_owner: bool,
}

impl Stream {
    fn new(shared: &Arc<Shared>, id: u32) -> Self {
        let permits = PollSemaphore::new(Arc::clone(&shared.data_permits));
        Self {
            shared: Arc::clone(shared),
            id,
            unread_chunk: Bytes::new(),
            permits,
            requested_bytes: None,
            is_owner: true,
        }
    }

    /// Whether a whole data frame can be sent without waiting for credit.
    pub(super) fn has_ample_credit(&self) -> bool {
        self.shared.with_state(|state| state.stream(self.id).has_ample_credit())
    }

    /// Whether the stream has finished sending, so that a reset would discard none of its data.
    pub(super) fn is_finish_sent(&self) -> bool {
        self.shared.with_state(|state| state.stream(self.id).is_finish_sent())
    }

    /// Whether the peer has sent all its data and reads no more. Fails if the stream broke before the end of that data.
    pub(super) fn is_peer_closed(&self) -> io::Result<bool> {
        self.shared.with_state(|state| state.stream(self.id).is_peer_closed())
    }

    /// Returns a second handle for the sending direction, so that both directions can be used at once.
    pub(super) fn sender(&self) -> Self {
        let mut sender = Self::new(&self.shared, self.id);
        sender.is_owner = false;
        sender
    }

    /// Aborts the stream in both directions and sends the reason to the peer. Data in flight is discarded.
    pub fn reset(self, reason: Failure) {
        self.shared.with_state(|state| state.drop_stream(self.id, Some(reason)));
    }

    /// Returns the next chunk as it was received, or `None` at the end of the stream. Cancel safe.
    ///
    /// # Errors
    /// Fails after a reset, or once the session has closed.
    pub async fn chunk(&mut self) -> io::Result<Option<Bytes>> {
        poll_fn(|cx| self.poll_chunk(cx, usize::MAX)).await
    }

    /// Sends bytes without copying them, and returns when they are queued. Not cancel safe: a prefix may be queued.
    ///
    /// # Errors
    /// Fails after a shutdown or a reset, or once the session has closed.
    pub async fn send(&mut self, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            let (count, permit) = poll_fn(|cx| self.poll_reserve(cx, bytes.len())).await?;
            let chunk = bytes.split_to(count);
            self.shared.with_state(|state| state.send(self.id, chunk, permit))?;
        }
        Ok(())
    }

    pub(super) fn poll_chunk(&mut self, cx: &mut Context<'_>, max: usize) -> Poll<io::Result<Option<Bytes>>> {
        if !self.unread_chunk.is_empty() {
            return Poll::Ready(Ok(Some(std::mem::take(&mut self.unread_chunk))));
        }
        let coop = ready!(poll_proceed(cx));
        let chunk = self.shared.with_state(|state| state.poll_read(self.id, cx, max));
        if chunk.is_ready() {
            coop.made_progress();
        }
        chunk
    }

    /// Waits for credit, then for a permit if one is needed. Returns how many of `length` bytes may be queued.
    fn poll_reserve(
        &mut self,
        cx: &mut Context<'_>,
        length: usize,
    ) -> Poll<io::Result<(usize, Option<OwnedSemaphorePermit>)>> {
        let requested_bytes = match self.requested_bytes {
            Some(requested_bytes) => requested_bytes,
            None => {
                let length = u32::try_from(length.min(MAX_DATA_BYTES)).expect("a data frame is at most 64 KiB");
                let (count, fits_reserve) = ready!(self.shared.with_state(|state| {
                    let count = state.poll_window(self.id, cx).map_ok(|window| length.min(window));
                    count.map_ok(|count| (count, state.data.fits_reserve(self.id, count as usize)))
                }))?;
                if fits_reserve {
                    return Poll::Ready(Ok((count as usize, None)));
                }
                *self.requested_bytes.insert(count)
            }
        };
        let Some(permit) = ready!(self.permits.poll_acquire_many(cx, credit_cost(requested_bytes as usize))) else {
            let status = self.shared.with_state(|state| state.stream(self.id).check_open());
            return Poll::Ready(Err(status.err().unwrap_or_else(|| io::ErrorKind::ConnectionAborted.into())));
        };
        self.requested_bytes = None;
        Poll::Ready(Ok((length.min(requested_bytes as usize), Some(permit))))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if self.is_owner {
            self.shared.with_state(|state| state.drop_stream(self.id, None));
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(mut bytes) = ready!(self.poll_chunk(cx, buf.remaining()))? {
            let count = bytes.len().min(buf.remaining());
            buf.put_slice(&bytes[..count]);
            bytes.advance(count);
            self.unread_chunk = bytes;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let (count, permit) = ready!(self.poll_reserve(cx, bytes.len()))?;
        let chunk = Bytes::copy_from_slice(&bytes[..count]);
        self.shared.with_state(|state| state.send(self.id, chunk, permit))?;
        Poll::Ready(Ok(count))
    }

    /// Does nothing, because the writer task sends queued data without a flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shared.with_state(|state| state.poll_finish(self.id, cx))
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").field("id", &self.id).field("peer", &self.shared.peer.node).finish_non_exhaustive()
    }
}

/// Extracts the failure from an IO error of a [`Stream`]: the peer's reset reason, or the session's close reason.
pub fn stream_failure(error: &io::Error) -> Option<&Failure> {
    error.get_ref()?.downcast_ref()
}
