//! Per-stream state: flow control windows, received data and close status.
//!
//! A side may send as many bytes as it has credit for, which is its send window. [`ReceiveWindow`] decides how
//! much credit the peer gets.

use super::close_info::truncate_failure;
use super::data_queue::DataFrame;
use super::negotiation::Negotiation;
use super::reader::ZERO_COPY_THRESHOLD;
use super::state::State;
use super::violation::Violation;
use super::window::ReceiveWindow;
use bytes::Bytes;
use longshore_wire::frame::{Kind, MIN_FRAME_COST_BYTES, MIN_WINDOW_BYTES};
use longshore_wire::{Code, Failure, encode};
use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll, Waker};
use tokio::sync::OwnedSemaphorePermit;

/// A drained queue of received chunks is freed if it has grown beyond this many entries.
const MAX_IDLE_QUEUE_CAPACITY: usize = 32;

/// The session's state for one stream.
pub(super) struct StreamState {
    /// Bytes that may still be sent.
    send_window: u32,
    send_state: SendState,
    write_waker: Option<Waker>,
    /// Chunks that were received and have not been read yet.
    incoming: VecDeque<Bytes>,
    pub(super) window: ReceiveWindow,
    /// Whether the peer has finished sending.
    peer_finished: bool,
    read_waker: Option<Waker>,
    /// Why the stream closed early: `ConnectionReset` if it was reset, `ConnectionAborted` if the session closed.
    error: Option<(io::ErrorKind, Failure)>,
    /// Whether the [`Stream`](super::Stream) was dropped after shutdown. The peer may still finish, but not send data.
    abandoned: bool,
}

/// The shutdown progress of the sending direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendState {
    /// The stream may still send data.
    Open,
    /// The finish frame is waiting in the session's outgoing queue.
    FinishQueued,
    /// The writer task has dequeued the finish frame.
    FinishSent,
}

/// Returns the flow control credit, in bytes, that a data frame of `length` bytes consumes.
pub(super) fn credit_cost(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX).max(MIN_FRAME_COST_BYTES)
}

impl StreamState {
    pub(super) fn new(send_window: u32, window: ReceiveWindow) -> Self {
        Self {
            send_window,
            send_state: SendState::Open,
            write_waker: None,
            incoming: VecDeque::new(),
            window,
            peer_finished: false,
            read_waker: None,
            error: None,
            abandoned: false,
        }
    }

    /// Discards the unread data, and returns how many of its bytes counted against the session's memory budget.
    fn discard_incoming(&mut self) -> usize {
        let incoming = std::mem::take(&mut self.incoming);
        if self.window.is_reserved() { 0 } else { incoming.iter().map(Bytes::len).sum() }
    }

    /// Fails the stream because the session closed, and returns the tasks to wake. Received data can still be read.
    pub(super) fn on_session_closed(&mut self, failure: &Failure) -> impl Iterator<Item = Waker> + use<> {
        self.error.get_or_insert_with(|| (io::ErrorKind::ConnectionAborted, failure.clone()));
        self.read_waker.take().into_iter().chain(self.write_waker.take())
    }

    /// Records that the writer has dequeued the finish frame, and returns the task to wake.
    pub(super) fn mark_finish_sent(&mut self) -> Option<Waker> {
        self.send_state = SendState::FinishSent;
        self.write_waker.take()
    }

    /// Whether the stream has credit for a whole data frame, so that a large chunk would not wait outside the window.
    pub(super) fn has_ample_credit(&self) -> bool {
        self.send_window > MIN_WINDOW_BYTES
    }

    /// Whether the finish frame has left the queue, so that a reset can no longer overtake any data.
    pub(super) fn is_finish_sent(&self) -> bool {
        self.send_state == SendState::FinishSent
    }

    /// Whether the peer has finished, and then reset the stream or lost the session. Fails if it had not finished.
    pub(super) fn is_peer_closed(&self) -> io::Result<bool> {
        if !self.peer_finished {
            self.check_open()?;
        }
        Ok(self.error.is_some())
    }

    /// Fails if the stream was reset or its session has closed.
    pub(super) fn check_open(&self) -> io::Result<()> {
        match &self.error {
            Some((kind, failure)) => Err(io::Error::new(*kind, failure.clone())),
            None => Ok(()),
        }
    }
}

/// Handlers for incoming stream frames.
impl State {
    /// Buffers a data frame for stream `id`, and deducts it from the stream's receive window.
    pub(super) fn on_data(&mut self, id: u32, bytes: Bytes) -> Result<(), Violation> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        if stream.peer_finished || bytes.is_empty() {
            return Err(Violation::UnexpectedData(id));
        }
        let credit = stream.window.credit.checked_sub(credit_cost(bytes.len()));
        stream.window.credit = credit.ok_or(Violation::CreditExceeded(id))?;
        if stream.abandoned {
            self.remove_stream(id);
            let reason = Failure::new(Code::Unavailable, "the stream is no longer read");
            self.push(Kind::Reset, id, &encode(&reason));
        } else if stream.error.is_none() && !stream.window.is_reserved() && self.memory.is_full {
            let reason =
                Failure::new(Code::Busy, "too much unread stream data is buffered on this node; try again later");
            self.push(Kind::Reset, id, &encode(&reason));
            return self.on_reset(id, reason);
        } else if stream.error.is_none() {
            if !stream.window.is_reserved() {
                self.unread_bytes += bytes.len();
            }
            // A large chunk shares the link's read buffer, which a stream with a small window must not keep alive.
            let must_copy = stream.window.size == MIN_WINDOW_BYTES && bytes.len() > ZERO_COPY_THRESHOLD;
            stream.incoming.push_back(if must_copy { Bytes::copy_from_slice(&bytes) } else { bytes });
            self.wakers.extend(stream.read_waker.take());
        }
        Ok(())
    }

    /// Adds `bytes` of flow control credit from the peer to the send window of stream `id`.
    pub(super) fn on_credit(&mut self, id: u32, bytes: u32) -> Result<(), Violation> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        let window = stream.send_window.checked_add(bytes);
        stream.send_window = window.ok_or(Violation::CreditOverflow(id))?;
        self.wakers.extend(stream.write_waker.take());
        Ok(())
    }

    /// Records that the peer has finished sending on stream `id`.
    pub(super) fn on_finish(&mut self, id: u32) -> Result<(), Violation> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        if stream.peer_finished {
            return Err(Violation::FinishedTwice(id));
        }
        // A reset overtakes earlier data and finish frames. That data was discarded, so this is not a clean EOF.
        if stream.error.is_some() {
            return Ok(());
        }
        stream.peer_finished = true;
        self.wakers.extend(stream.read_waker.take());
        if stream.abandoned {
            self.remove_stream(id);
        }
        Ok(())
    }

    pub(super) fn on_reset(&mut self, id: u32, reason: Failure) -> Result<(), Violation> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        if !stream.peer_finished {
            self.unread_bytes -= stream.discard_incoming();
        }
        stream.error.get_or_insert((io::ErrorKind::ConnectionReset, reason));
        self.wakers.extend(stream.read_waker.take().into_iter().chain(stream.write_waker.take()));
        if stream.abandoned {
            self.remove_stream(id);
        }
        Ok(())
    }

    fn remove_stream(&mut self, id: u32) {
        if let Some(mut stream) = self.streams.remove(&id) {
            self.window_growth -= stream.window.growth();
            self.unread_bytes -= stream.discard_incoming();
        }
    }
}

/// The operations behind a [`Stream`](super::Stream) handle. A stream's state exists as long as its handle does.
impl State {
    /// The state of a stream whose handle still exists. Panics for any other id.
    pub(super) fn stream(&mut self, id: u32) -> &mut StreamState {
        self.streams.get_mut(&id).expect("a stream's state outlives its handle")
    }

    /// Takes about `max` bytes at most. The rest stays within the window, so the peer gets no credit for it yet.
    pub(super) fn poll_read(&mut self, id: u32, cx: &Context<'_>, max: usize) -> Poll<io::Result<Option<Bytes>>> {
        let stream = self.stream(id);
        if let Some(mut bytes) = stream.incoming.pop_front() {
            // A part below the minimum cost of a frame would return more credit than the peer has used.
            let min_part = MIN_FRAME_COST_BYTES as usize;
            let count = max.max(min_part);
            if bytes.len().saturating_sub(count) >= min_part {
                stream.incoming.push_front(bytes.split_off(count));
            }
            self.on_chunk_read(id, bytes.len());
            return Poll::Ready(Ok(Some(bytes)));
        }
        if stream.peer_finished {
            return Poll::Ready(Ok(None));
        }
        stream.check_open()?;
        if stream.incoming.capacity() > MAX_IDLE_QUEUE_CAPACITY {
            stream.incoming = VecDeque::new();
        }
        stream.read_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Grants a new stream more than its initial window, if the budget is nearly unused.
    pub(super) fn grant_head_start(&mut self, id: u32) {
        if self.negotiation == Negotiation::Agreed
            && let Some(stream) = self.streams.get_mut(&id)
        {
            let credit = stream.window.head_start(&mut self.window_growth);
            self.push_credit(id, credit);
        }
    }

    /// Accounts for a chunk of `length` bytes that was read, and returns credit to the peer when it is due.
    fn on_chunk_read(&mut self, id: u32, length: usize) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if !stream.window.is_reserved() {
            self.unread_bytes -= length;
        }
        if !stream.peer_finished && stream.error.is_none() {
            let credit = stream.window.on_read(credit_cost(length), self.rtt, &mut self.window_growth);
            self.push_credit(id, credit);
        }
    }

    fn push_credit(&mut self, id: u32, bytes: u32) {
        if bytes > 0 {
            self.push(Kind::Credit, id, &bytes.to_be_bytes());
        }
    }

    /// Waits until there is credit for at least one frame, and returns the send window.
    pub(super) fn poll_window(&mut self, id: u32, cx: &Context<'_>) -> Poll<io::Result<u32>> {
        let stream = self.stream(id);
        stream.check_open()?;
        if stream.send_state != SendState::Open {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if stream.send_window >= MIN_FRAME_COST_BYTES {
            return Poll::Ready(Ok(stream.send_window));
        }
        stream.write_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Queues a data frame and deducts its cost from the stream's send window.
    pub(super) fn send(&mut self, id: u32, bytes: Bytes, permit: Option<OwnedSemaphorePermit>) -> io::Result<()> {
        let stream = self.stream(id);
        stream.check_open()?;
        stream.send_window -= credit_cost(bytes.len());
        self.data.push(DataFrame { stream: id, bytes: Some(bytes), permit });
        Ok(())
    }

    /// Queues the finish frame. Ready once the writer has dequeued it.
    pub(super) fn poll_finish(&mut self, id: u32, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let stream = self.stream(id);
        if stream.send_state == SendState::FinishSent {
            return Poll::Ready(Ok(()));
        }
        stream.check_open()?;
        stream.write_waker = Some(cx.waker().clone());
        if stream.send_state == SendState::Open {
            stream.send_state = SendState::FinishQueued;
            self.data.push(DataFrame { stream: id, bytes: None, permit: None });
        }
        Poll::Pending
    }

    /// Releases a stream whose handle was dropped, or resets it if a reason is given.
    pub(super) fn drop_stream(&mut self, id: u32, reason: Option<Failure>) {
        // The stream is already removed if this is the drop that follows a reset.
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let local_finished = stream.send_state != SendState::Open;
        if local_finished
            && !stream.peer_finished
            && stream.error.is_none()
            && stream.incoming.is_empty()
            && reason.is_none()
        {
            stream.abandoned = true;
            return;
        }
        let is_closed = stream.error.is_some() || (local_finished && stream.peer_finished);
        self.remove_stream(id);
        if !is_closed {
            let dropped = || Failure::unknown(Code::Unavailable, "the stream was dropped before it was finished");
            self.push(Kind::Reset, id, &encode(&truncate_failure(&reason.unwrap_or_else(dropped))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SessionOptions;
    use tokio::time::Instant;

    #[test]
    fn a_reset_that_overtakes_the_finish_is_not_a_clean_eof() {
        let mut state = State::new(Instant::now(), true);
        state.register_peer_id(2).unwrap();
        state.add_stream(2, "any", &SessionOptions::default()).unwrap();
        state.on_data(2, Bytes::from_static(b"a part")).unwrap();
        state.on_reset(2, Failure::new(Code::Unavailable, "broken")).unwrap();
        state.on_finish(2).unwrap();
        let cx = Context::from_waker(Waker::noop());
        assert!(matches!(state.poll_read(2, &cx, usize::MAX), Poll::Ready(Err(_))));
    }

    #[test]
    fn the_id_of_an_open_stream_cannot_be_reused_after_wraparound() {
        let mut state = State::new(Instant::now(), true);
        state.register_peer_id(2).unwrap();
        state.add_stream(2, "any", &SessionOptions::default()).unwrap();
        state.register_peer_id(0x7fff_fffe).unwrap();
        state.register_peer_id(0xffff_fffa).unwrap();
        assert!(state.register_peer_id(2).is_err());
        state.register_peer_id(4).unwrap();
    }

    #[test]
    fn closed_streams_return_their_windows() {
        let options = SessionOptions::default();
        let mut state = State::new(Instant::now(), true);
        state.negotiation = Negotiation::Agreed;
        state.add_stream(2, "any", &options).unwrap();
        state.grant_head_start(2);
        state.on_data(2, Bytes::from_static(b"unread")).unwrap();
        assert_eq!((options.streams.reserved(), state.unread_bytes), (1024 * 1024, 0));
        state.drop_stream(2, None);
        assert_eq!((options.streams.reserved(), state.window_growth), (0, 0));
    }
}
