//! The mutable state of a session: send queues, requests in flight, streams and id allocation.

use super::call::Call;
use super::close_info::CloseInfo;
use super::data_queue::{DataFrame, DataQueue};
use super::memory::{ACCOUNTING_STEP_BYTES, MemoryCharge};
use super::negotiation::Negotiation;
use super::pacer::{PROBE_PAYLOAD, Pacer};
use super::request::InboundRequest;
use super::stream_state::StreamState;
use super::violation::Violation;
use bytes::Bytes;
use longshore_wire::frame::{HEADER_BYTES, Head, Header, Kind, MIN_WINDOW_BYTES, StreamLimits};
use rustc_hash::FxHashMap;
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU64;
use std::task::Waker;
use std::time::Duration;
use tokio::time::Instant;

/// Above this control queue size, senders of large messages wait if they can. Short messages wait above twice the size.
const BACKPRESSURE_THRESHOLD_BYTES: usize = 1024 * 1024;
/// Messages up to this size have priority. That includes Raft heartbeats and their responses, which must not be delayed
/// because a follower that misses them assumes that the leader has failed.
const MAX_SHORT_MESSAGE_BYTES: usize = 4 * 1024;
/// Above this control queue size, large replies are deferred to a separate queue.
const DEFER_THRESHOLD_BYTES: usize = 256 * 1024;
/// Above this many queued bytes, replies and requests that cannot wait fail as `busy`.
const BUSY_THRESHOLD_BYTES: usize = 32 * 1024 * 1024;
/// Above this many queued bytes, the session is aborted: the peer keeps causing responses without reading them.
const ABORT_THRESHOLD_BYTES: usize = 36 * 1024 * 1024;
/// Initial capacity of the control queue, in bytes. Most messages fit, so it rarely has to grow.
const INITIAL_CONTROL_CAPACITY: usize = 512;
/// A control queue that outgrows its initial capacity holds a burst. It grows by at least this many bytes.
const CONTROL_GROWTH_BYTES: usize = 4 * 1024;
/// Data frames are copied into one write until it has this size, which is that of a TLS record.
const COALESCED_WRITE_BYTES: usize = 16 * 1024;

/// The mutable state of a session, guarded by one lock.
pub(super) struct State {
    /// The control queue: all encoded frames except stream data, including requests and replies. Sent before any data.
    pub(super) control: Vec<u8>,
    /// Large replies, each with the id of its request, that are deferred while the control queue is long. Other
    /// messages may overtake them.
    deferred_replies: VecDeque<(u32, Bytes)>,
    /// Total size of the deferred replies.
    deferred_bytes: usize,
    /// Bytes that the writer has dequeued and is writing.
    pub(super) writing_bytes: usize,
    /// The number of times that the writer has taken the control queue. A request whose batch number equals it is still
    /// queued.
    pub(super) write_batch_number: u64,
    /// The queue of outgoing stream data.
    pub(super) data: DataQueue,
    /// Created with the first stream data. `None` if the peer does not negotiate.
    pub(super) pacer: Option<Box<Pacer>>,
    /// Whether the writer task is asleep and must be notified of new output.
    writer_parked: bool,
    /// Tasks to wake once the lock is released.
    pub(super) wakers: Vec<Waker>,
    /// Outbound requests that are waiting for a reply.
    pub(super) calls: FxHashMap<u32, Call>,
    /// Requests from the peer that have not been replied to yet.
    pub(super) inbound_requests: FxHashMap<u32, InboundRequest>,
    /// Total size of the bodies of the inbound requests.
    pub(super) inbound_body_bytes: usize,
    /// The number of inbound requests accepted so far.
    pub(super) next_request_sequence: u64,
    /// The open streams, by id.
    pub(super) streams: BTreeMap<u32, StreamState>,
    /// Bytes received and not read yet on the streams that have no reservation.
    pub(super) unread_bytes: usize,
    /// Total growth of all receive windows beyond their initial size, in bytes.
    pub(super) window_growth: u32,
    pub(super) negotiation: Negotiation,
    /// What the peer accepts. Until its first frame arrives, this is the smallest window and any number of connections.
    pub(super) peer_limits: StreamLimits,
    /// The last request or stream id that this side allocated.
    last_local_id: u32,
    /// The last request or stream id that the peer allocated.
    pub(super) last_peer_id: u32,
    /// When the driver task next wakes up. A call with an earlier deadline must notify it.
    pub(super) driver_wakes_at: Instant,
    /// When data was last received from the peer.
    pub(super) last_received: Instant,
    /// When the writer last made progress. `None` while there is nothing to write.
    pub(super) last_write_progress: Option<Instant>,
    /// How many of the peer's pings have counted as progress since the link last accepted bytes.
    pub(super) pings_while_stalled: u8,
    /// When the writer last dequeued output.
    pub(super) last_dequeued: Instant,
    /// The interval of the heartbeats on this session, if there are any.
    pub(super) heartbeat: Option<Duration>,
    /// Send time of the outstanding ping, in nanoseconds since the session started.
    pub(super) ping_sent: Option<NonZeroU64>,
    /// The smoothed round-trip time of pings, or `None` before the first pong.
    pub(super) rtt: Option<Duration>,
    /// Why the session is closing or closed. `None` while it is open.
    pub(super) close_info: Option<CloseInfo>,
    /// The session's charge against the shared memory budget.
    pub(super) memory: MemoryCharge,
    /// Whether the link must be closed immediately.
    pub(super) is_aborted: bool,
    /// Whether the link is released and all tasks of the session have stopped.
    pub(super) is_finalized: bool,
}

/// The writer's next action.
pub(super) enum Output {
    /// Write the dequeued frames, followed by the payload of the last data frame.
    Write {
        /// The last frame, if its payload was too large to copy. Its header is among the dequeued frames.
        last: Option<DataFrame>,
        /// The bytes of stream data among the dequeued frames.
        copied_bytes: usize,
    },
    /// The queues are empty.
    Idle,
    /// The session has closed and the queues are drained.
    Shutdown,
}

impl State {
    pub(super) fn new(now: Instant, is_client: bool) -> Self {
        Self {
            control: Vec::new(),
            deferred_replies: VecDeque::new(),
            deferred_bytes: 0,
            writing_bytes: 0,
            write_batch_number: 0,
            data: DataQueue::default(),
            pacer: None,
            writer_parked: false,
            wakers: Vec::new(),
            calls: FxHashMap::default(),
            inbound_requests: FxHashMap::default(),
            inbound_body_bytes: 0,
            next_request_sequence: 0,
            streams: BTreeMap::new(),
            unread_bytes: 0,
            window_growth: 0,
            negotiation: Negotiation::Pending,
            peer_limits: StreamLimits { window: MIN_WINDOW_BYTES, max_connections: u32::MAX },
            // The client allocates odd ids from 1, and the server even ids from 2.
            last_local_id: if is_client { u32::MAX } else { 0 },
            last_peer_id: 0,
            driver_wakes_at: now,
            last_received: now,
            last_write_progress: None,
            pings_while_stalled: 0,
            last_dequeued: now,
            heartbeat: None,
            ping_sent: None,
            rtt: None,
            close_info: None,
            memory: MemoryCharge::default(),
            is_aborted: false,
            is_finalized: false,
        }
    }

    /// Whether the writer has work to do: queued frames, or a link to shut down.
    fn has_output(&self) -> bool {
        self.queued_bytes() > 0 || self.can_send_data() || self.close_info.is_some()
    }

    fn can_send_data(&self) -> bool {
        !self.data.is_empty() && !self.pacer.as_ref().is_some_and(|pacer| pacer.is_blocked())
    }

    /// Records that the link has accepted bytes.
    pub(super) fn record_write_progress(&mut self, now: Instant) {
        self.last_write_progress = Some(now);
        self.pings_while_stalled = 0;
    }

    /// Returns the size of all queued frames except stream data.
    pub(super) fn queued_bytes(&self) -> usize {
        self.control.len() + self.deferred_bytes
    }

    /// Whether the control queue can take a message with a body of `length` bytes.
    pub(super) fn has_capacity(&self, length: usize) -> bool {
        let limit = if length > MAX_SHORT_MESSAGE_BYTES {
            BACKPRESSURE_THRESHOLD_BYTES
        } else {
            2 * BACKPRESSURE_THRESHOLD_BYTES
        };
        self.control.len() <= limit
    }

    /// Whether the queue is so long that even messages that cannot wait must be rejected.
    pub(super) fn is_busy(&self) -> bool {
        let limit = if self.memory.is_full { ACCOUNTING_STEP_BYTES } else { BUSY_THRESHOLD_BYTES };
        self.queued_bytes() > limit
    }

    /// Whether the queue is so long that the peer has evidently stopped reading.
    pub(super) fn is_overflowed(&self) -> bool {
        self.queued_bytes() > ABORT_THRESHOLD_BYTES
    }

    /// Unparks the writer if there is output. Returns whether the caller must notify it.
    pub(super) fn wake_writer(&mut self) -> bool {
        let wake = self.writer_parked && self.has_output();
        if wake {
            self.writer_parked = false;
            self.last_write_progress = Some(Instant::now());
        }
        wake
    }

    /// Parks the writer unless there is output, and returns whether it did. Frees the buffers of an idle session.
    pub(super) fn try_park_writer(&mut self) -> bool {
        self.writer_parked = !self.has_output();
        if self.writer_parked {
            self.last_write_progress = None;
            self.control = Vec::new();
            if self.data.is_empty() {
                self.data = DataQueue::default();
            }
        }
        self.writer_parked
    }

    /// Moves all control frames and some deferred replies into `control`, which must be empty. Adds stream data.
    pub(super) fn take_output(&mut self, control: &mut Vec<u8>) -> Output {
        self.writing_bytes = 0;
        if !self.has_output() {
            return Output::Idle;
        }
        if self.queued_bytes() == 0 && self.data.is_empty() {
            return Output::Shutdown;
        }
        std::mem::swap(&mut self.control, control);
        self.take_deferred(control, DEFER_THRESHOLD_BYTES);
        self.writing_bytes = control.len();
        self.write_batch_number += 1;
        self.last_dequeued = Instant::now();
        self.record_write_progress(self.last_dequeued);
        self.take_data(control)
    }

    /// Moves deferred replies into `control` until its length exceeds `limit`.
    fn take_deferred(&mut self, control: &mut Vec<u8>, limit: usize) {
        while control.len() <= limit
            && let Some((id, body)) = self.deferred_replies.pop_front()
        {
            self.deferred_bytes -= body.len();
            let length = u32::try_from(body.len()).expect("frame size limits fit in a u32");
            control.extend_from_slice(&Header { kind: Kind::Reply, id, length }.encode());
            control.extend_from_slice(&body);
        }
    }

    /// Queues a reply. A large one is deferred while the control queue is long.
    pub(super) fn push_reply(&mut self, id: u32, body: Bytes) {
        if body.len() <= MAX_SHORT_MESSAGE_BYTES
            || (self.deferred_replies.is_empty() && self.control.len() <= DEFER_THRESHOLD_BYTES)
        {
            self.push(Kind::Reply, id, &body);
        } else if self.close_info.is_none() {
            self.deferred_bytes += body.len();
            self.deferred_replies.push_back((id, body));
        }
    }

    /// Queues the goodbye frame after all other messages, including deferred replies.
    pub(super) fn push_goodbye(&mut self, payload: &[u8]) {
        let mut control = std::mem::take(&mut self.control);
        self.take_deferred(&mut control, usize::MAX);
        self.control = control;
        self.push(Kind::Goodbye, 0, payload);
    }

    /// Discards all queued control frames, because the link is lost.
    pub(super) fn drop_queued(&mut self) {
        self.control = Vec::new();
        self.deferred_replies = VecDeque::new();
        self.deferred_bytes = 0;
    }

    /// Queues a control frame, ahead of all stream data. Does nothing once the session is closing.
    pub(super) fn push(&mut self, kind: Kind, id: u32, payload: &[u8]) {
        self.push_parts(kind, id, payload.len(), |control| control.extend_from_slice(payload));
    }

    /// Queues a message. The payload of a request starts with its timeout in milliseconds.
    pub(super) fn push_message(&mut self, kind: Kind, id: u32, timeout: Option<u32>, head: &Head<'_>, body: &[u8]) {
        let timeout = timeout.map(u32::to_be_bytes);
        let timeout = timeout.as_ref().map_or(&[][..], |bytes| bytes);
        self.push_parts(kind, id, timeout.len() + head.length() + body.len(), |control| {
            control.extend_from_slice(timeout);
            head.encode(control);
            control.extend_from_slice(body);
        });
    }

    /// Queues a control frame, unless the session is closing. `write` must append a payload of `length` bytes.
    fn push_parts(&mut self, kind: Kind, id: u32, length: usize, write: impl FnOnce(&mut Vec<u8>)) {
        if self.close_info.is_some() {
            return;
        }
        if self.control.capacity() - self.control.len() < HEADER_BYTES + length {
            let step = if self.control.is_empty() { INITIAL_CONTROL_CAPACITY } else { CONTROL_GROWTH_BYTES };
            self.control.reserve(step.max(HEADER_BYTES + length));
        }
        let length = u32::try_from(length).expect("frame size limits fit in a u32");
        self.control.extend_from_slice(&Header { kind, id, length }.encode());
        write(&mut self.control);
    }

    /// Appends data frames to `control`, up to the first that is too large to copy.
    fn take_data(&mut self, control: &mut Vec<u8>) -> Output {
        let mut copied_bytes = 0;
        while let Some(data) = self.next_data_frame() {
            let payload = data.bytes.as_deref().unwrap_or_default();
            let length = u32::try_from(payload.len()).expect("a data frame is at most 64 KiB");
            let kind = if data.bytes.is_some() { Kind::Data } else { Kind::Finish };
            control.extend_from_slice(&Header { kind, id: data.stream, length }.encode());
            if kind == Kind::Finish
                && let Some(entry) = self.streams.get_mut(&data.stream)
            {
                self.wakers.extend(entry.mark_finish_sent());
            }
            if control.len() + payload.len() >= COALESCED_WRITE_BYTES {
                return Output::Write { last: Some(data), copied_bytes };
            }
            control.extend_from_slice(payload);
            copied_bytes += payload.len();
        }
        Output::Write { last: None, copied_bytes }
    }

    /// Dequeues a data frame, or as much of it as the pacer allows. Queues a probe if one is due.
    fn next_data_frame(&mut self) -> Option<DataFrame> {
        if !self.can_send_data() {
            return None;
        }
        if self.negotiation != Negotiation::Agreed {
            return self.data.pop(usize::MAX);
        }
        let pacer = self.pacer.get_or_insert_with(|| Box::new(Pacer::new(self.last_dequeued, self.rtt)));
        let data = self.data.pop(pacer.max_frame_bytes())?;
        if let Some(bytes) = &data.bytes
            && pacer.on_sent(bytes.len(), self.last_dequeued)
        {
            self.push(Kind::Ping, 0, &PROBE_PAYLOAD);
        }
        Some(data)
    }

    /// Allocates an id that no call or stream of this side is using.
    pub(super) fn new_id(&mut self) -> u32 {
        loop {
            self.last_local_id = self.last_local_id.wrapping_add(2);
            let id = self.last_local_id;
            if id != 0 && !self.calls.contains_key(&id) && !self.streams.contains_key(&id) {
                return id;
            }
        }
    }

    /// Whether `id` has the parity of the ids that the peer allocates.
    pub(super) fn is_peer_id(&self, id: u32) -> bool {
        id % 2 != self.last_local_id % 2
    }

    /// Records the id of a new request or stream from the peer.
    ///
    /// # Errors
    /// Fails if the id does not increase, is still in use, or has the wrong parity.
    pub(super) fn register_peer_id(&mut self, id: u32) -> Result<(), Violation> {
        if id == 0 || !self.is_peer_id(id) {
            return Err(Violation::InvalidId(id));
        }
        // A peer that skips many ids soon wraps around to ids that are still in use.
        if !is_after(id, self.last_peer_id) || self.inbound_requests.contains_key(&id) || self.streams.contains_key(&id)
        {
            return Err(Violation::ReusedId(id));
        }
        self.last_peer_id = id;
        Ok(())
    }

    /// Validates a frame whose id is in no table. The request or stream may have completed while it was in flight.
    ///
    /// # Errors
    /// Fails if no request or stream ever had this id.
    pub(super) fn check_id_was_used(&self, id: u32) -> Result<(), Violation> {
        let last = if self.is_peer_id(id) { self.last_peer_id } else { self.last_local_id };
        if id == 0 || is_after(id, last) { Err(Violation::UnknownId(id)) } else { Ok(()) }
    }
}

/// Whether `id` is later than `other` in serial number arithmetic (RFC 1982). Each side wraps around after 2³¹ ids.
pub(super) fn is_after(id: u32, other: u32) -> bool {
    matches!(id.wrapping_sub(other), 1..=0x7fff_ffff)
}
