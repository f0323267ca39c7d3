//! Per-stream state: flow control windows, received data and close status.
//!
//! A side may send as many bytes as it has credit for, which is its send window. The receiver returns credit as it
//! reads, half a window at a time, and grants extra credit on high-latency paths.

use super::close_info::truncate_failure;
use super::state::{DataFrame, State};
use bytes::Bytes;
use longshore_wire::frame::{INITIAL_WINDOW_BYTES, Kind, MIN_FRAME_COST_BYTES};
use longshore_wire::{Code, Failure, encode};
use std::collections::VecDeque;
use std::io;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// Maximum receive window of one stream, in bytes.
const MAX_WINDOW: u32 = 16 * 1024 * 1024;
/// Maximum total growth of all receive windows of a session, in bytes.
const MAX_WINDOW_GROWTH: u32 = 64 * 1024 * 1024;
/// Windows do not grow at or below this round-trip time, where the initial window is sufficient.
const MIN_RTT_FOR_WINDOW_GROWTH: Duration = Duration::from_millis(2);

/// The session's state for one stream.
pub(super) struct StreamState {
    /// Bytes that may still be sent.
    send_window: u32,
    send_state: SendState,
    write_waker: Option<Waker>,
    /// Chunks that were received and have not been read yet.
    incoming: VecDeque<Bytes>,
    /// Bytes that the peer may still send.
    recv_window: u32,
    /// The current size of the receive window: the most bytes that the peer may have in flight.
    recv_window_max: u32,
    /// Bytes read since credit was last granted to the peer.
    read_since_grant: u32,
    /// When credit was last granted to the peer.
    granted_at: Instant,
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
    fn new() -> Self {
        Self {
            send_window: INITIAL_WINDOW_BYTES,
            send_state: SendState::Open,
            write_waker: None,
            incoming: VecDeque::new(),
            recv_window: INITIAL_WINDOW_BYTES,
            recv_window_max: INITIAL_WINDOW_BYTES,
            read_since_grant: 0,
            granted_at: Instant::now(),
            peer_finished: false,
            read_waker: None,
            error: None,
            abandoned: false,
        }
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

    /// Fails if the stream was reset or its session has closed.
    pub(super) fn check_open(&self) -> io::Result<()> {
        match &self.error {
            Some((kind, failure)) => Err(io::Error::new(*kind, failure.clone())),
            None => Ok(()),
        }
    }
}

/// Handlers for incoming stream frames. An error means that the peer violated the protocol.
impl State {
    /// Buffers a data frame for stream `id`, and deducts it from the stream's receive window.
    pub(super) fn on_data(&mut self, id: u32, bytes: Bytes) -> Result<(), String> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        if stream.peer_finished || bytes.is_empty() {
            return Err(format!("received an empty data frame, or data after the end of stream {id}"));
        }
        let window = stream.recv_window.checked_sub(credit_cost(bytes.len()));
        stream.recv_window = window.ok_or_else(|| format!("received more data than stream {id} had credit for"))?;
        if stream.abandoned {
            self.remove_stream(id);
            let reason = Failure::new(Code::Unavailable, "the stream is no longer read");
            self.push(Kind::Reset, id, &encode(&reason));
        } else if stream.error.is_none() && self.memory.is_full {
            let reason =
                Failure::new(Code::Busy, "too much unread stream data is buffered on this node; try again later");
            self.push(Kind::Reset, id, &encode(&reason));
            return self.on_reset(id, reason);
        } else if stream.error.is_none() {
            self.unread_bytes += bytes.len();
            stream.incoming.push_back(bytes);
            self.wakers.extend(stream.read_waker.take());
        }
        Ok(())
    }

    /// Adds `bytes` of flow control credit from the peer to the send window of stream `id`.
    pub(super) fn on_credit(&mut self, id: u32, bytes: u32) -> Result<(), String> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        let window = stream.send_window.checked_add(bytes);
        stream.send_window = window.ok_or_else(|| format!("credit overflows the window of stream {id}"))?;
        self.wakers.extend(stream.write_waker.take());
        Ok(())
    }

    /// Records that the peer has finished sending on stream `id`.
    pub(super) fn on_finish(&mut self, id: u32) -> Result<(), String> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        if stream.peer_finished {
            return Err(format!("stream {id} was finished twice"));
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

    pub(super) fn on_reset(&mut self, id: u32, reason: Failure) -> Result<(), String> {
        let Some(stream) = self.streams.get_mut(&id) else { return self.check_id_was_used(id) };
        if !stream.peer_finished {
            self.unread_bytes -= stream.incoming.drain(..).map(|bytes| bytes.len()).sum::<usize>();
        }
        stream.error.get_or_insert((io::ErrorKind::ConnectionReset, reason));
        self.wakers.extend(stream.read_waker.take().into_iter().chain(stream.write_waker.take()));
        if stream.abandoned {
            self.remove_stream(id);
        }
        Ok(())
    }

    /// Adds a stream, unless the side that opened it has reached the limit.
    pub(super) fn add_stream(&mut self, id: u32, limit: usize) -> Result<(), Failure> {
        if self.streams.keys().filter(|other| **other % 2 == id % 2).count() >= limit {
            return Err(Failure::new(
                Code::Busy,
                format!("cannot open a stream: {limit} streams are open, which is the limit; close some first"),
            ));
        }
        self.streams.insert(id, StreamState::new());
        Ok(())
    }

    fn remove_stream(&mut self, id: u32) {
        if let Some(stream) = self.streams.remove(&id) {
            self.window_growth -= stream.recv_window_max - INITIAL_WINDOW_BYTES;
            self.unread_bytes -= stream.incoming.iter().map(Bytes::len).sum::<usize>();
        }
    }
}

/// The operations behind a [`Stream`](super::Stream) handle. A stream's state exists as long as its handle does.
impl State {
    /// The state of a stream whose handle still exists. Panics for any other id.
    pub(super) fn stream(&mut self, id: u32) -> &mut StreamState {
        self.streams.get_mut(&id).expect("a stream's state outlives its handle")
    }

    pub(super) fn poll_read(&mut self, id: u32, cx: &Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        let stream = self.stream(id);
        if let Some(bytes) = stream.incoming.pop_front() {
            self.unread_bytes -= bytes.len();
            self.grant_credit(id, credit_cost(bytes.len()));
            return Poll::Ready(Ok(Some(bytes)));
        }
        if stream.peer_finished {
            return Poll::Ready(Ok(None));
        }
        stream.check_open()?;
        stream.read_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns credit for the bytes that were read, half a window at a time. If half of the window was read within two
    /// round trips, the window is the bottleneck and is doubled.
    fn grant_credit(&mut self, id: u32, read: u32) {
        let rtt = self.rtt;
        let growth_available = MAX_WINDOW_GROWTH - self.window_growth;
        let stream = self.stream(id);
        stream.read_since_grant += read;
        if stream.read_since_grant < stream.recv_window_max / 2 || stream.peer_finished || stream.error.is_some() {
            return;
        }
        let now = Instant::now();
        let elapsed = now - stream.granted_at;
        stream.granted_at = now;
        let should_grow = rtt.is_some_and(|rtt| rtt > MIN_RTT_FOR_WINDOW_GROWTH && elapsed < 2 * rtt);
        let max_growth = if should_grow { growth_available.min(MAX_WINDOW - stream.recv_window_max) } else { 0 };
        let growth = stream.recv_window_max.min(max_growth);
        stream.recv_window_max += growth;
        let granted = std::mem::take(&mut stream.read_since_grant) + growth;
        stream.recv_window += granted;
        self.window_growth += growth;
        self.push(Kind::Credit, id, &granted.to_be_bytes());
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
    pub(super) fn send(&mut self, id: u32, bytes: Bytes, permit: OwnedSemaphorePermit) -> io::Result<()> {
        let stream = self.stream(id);
        stream.check_open()?;
        stream.send_window -= credit_cost(bytes.len());
        self.data.push_back(DataFrame { stream: id, bytes: Some(bytes), _permit: Some(permit) });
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
            self.data.push_back(DataFrame { stream: id, bytes: None, _permit: None });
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
    use longshore_wire::frame::MAX_DATA_BYTES;

    /// Repeatedly lets the peer fill the window and reads all of it. Returns the final window size.
    fn simulate_transfer(state: &mut State, id: u32) -> u32 {
        static DATA: [u8; MAX_DATA_BYTES] = [0; MAX_DATA_BYTES];
        let cx = Context::from_waker(Waker::noop());
        for _ in 0..20 {
            while state.stream(id).recv_window as usize >= MAX_DATA_BYTES {
                state.on_data(id, Bytes::from_static(&DATA)).unwrap();
            }
            while state.poll_read(id, &cx).is_ready() {}
        }
        state.stream(id).recv_window_max
    }

    #[test]
    fn a_reset_that_overtakes_the_finish_is_not_a_clean_eof() {
        let mut state = State::new(Instant::now(), true);
        state.register_peer_id(2).unwrap();
        state.add_stream(2, 100).unwrap();
        state.on_data(2, Bytes::from_static(b"a part")).unwrap();
        state.on_reset(2, Failure::new(Code::Unavailable, "broken")).unwrap();
        state.on_finish(2).unwrap();
        let cx = Context::from_waker(Waker::noop());
        assert!(matches!(state.poll_read(2, &cx), Poll::Ready(Err(_))));
    }

    #[test]
    fn the_id_of_an_open_stream_cannot_be_reused_after_wraparound() {
        let mut state = State::new(Instant::now(), true);
        state.register_peer_id(2).unwrap();
        state.add_stream(2, 100).unwrap();
        state.register_peer_id(0x7fff_fffe).unwrap();
        state.register_peer_id(0xffff_fffa).unwrap();
        assert!(state.register_peer_id(2).is_err());
        state.register_peer_id(4).unwrap();
    }

    #[test]
    fn windows_grow_only_at_high_rtt_and_within_limits() {
        let mut state = State::new(Instant::now(), true);
        state.last_peer_id = 1000;
        state.add_stream(2, 100).unwrap();
        assert_eq!(simulate_transfer(&mut state, 2), INITIAL_WINDOW_BYTES, "the RTT is unknown");
        state.rtt = Some(MIN_RTT_FOR_WINDOW_GROWTH);
        assert_eq!(simulate_transfer(&mut state, 2), INITIAL_WINDOW_BYTES, "the RTT is low");
        state.rtt = Some(Duration::from_secs(3600));
        assert_eq!(simulate_transfer(&mut state, 2), MAX_WINDOW);
        for id in (4..40).step_by(2) {
            state.add_stream(id, 100).unwrap();
            simulate_transfer(&mut state, id);
        }
        assert_eq!(state.window_growth, MAX_WINDOW_GROWTH);
        for id in (2..40).step_by(2) {
            state.drop_stream(id, None);
        }
        assert_eq!(state.window_growth, 0);
    }
}
