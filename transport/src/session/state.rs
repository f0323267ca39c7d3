//! The state of a session: what waits to be sent, what waits for an answer, and the ids.

use super::call::Call;
use super::ending::Ending;
use super::memory::{Memory, STEP};
use super::request::Served;
use super::stream_state::StreamState;
use bytes::Bytes;
use longshore_wire::frame::{Head, Header, Kind};
use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// Above this many bytes in the control queue, callers with long messages wait if they can; with short ones above twice as many.
const WAIT_ABOVE: usize = 1024 * 1024;
/// A message up to this size is short. Raft's heartbeats and their answers are: a control node that hears none takes the leader
/// for dead.
const SHORT: usize = 4 * 1024;
/// Above this many bytes in the control queue, long replies wait aside.
const ASIDE_ABOVE: usize = 256 * 1024;
/// Above this many, requests that cannot wait and replies are refused as `busy`.
const BUSY_ABOVE: usize = 32 * 1024 * 1024;
/// Above this many the session ends: the peer makes this side answer, and does not read.
const CUT_ABOVE: usize = 36 * 1024 * 1024;
/// First size of the control queue: most messages fit, so it seldom grows.
const CONTROL_START: usize = 512;

/// Everything that changes.
pub(super) struct State {
    /// Encoded frames of all kinds but stream data: requests and replies, too. They go before all data.
    pub(super) control: Vec<u8>,
    /// Long replies that do not fit into the control queue now. Others may overtake them.
    aside: VecDeque<(u32, Bytes)>,
    /// Bytes of these.
    aside_bytes: usize,
    /// Bytes that the writer has taken and is writing.
    pub(super) writing: usize,
    /// How often the writer has taken the control queue: tells a call whether its frame has left.
    pub(super) batch: u64,
    pub(super) data: VecDeque<Data>,
    /// Whether the writer sleeps.
    writer_sleeps: bool,
    /// Woken when the lock is free again.
    pub(super) wakers: Vec<Waker>,
    /// Requests of this side.
    pub(super) calls: BTreeMap<u32, Call>,
    /// Requests of the peer.
    pub(super) served: BTreeMap<u32, Served>,
    /// Bytes of their bodies.
    pub(super) bodies: usize,
    /// How many requests were taken in so far.
    pub(super) requests: u64,
    pub(super) streams: BTreeMap<u32, StreamState>,
    /// Bytes that have arrived in them and are not read yet.
    pub(super) unread: usize,
    /// Bytes by which their receive windows have grown.
    pub(super) window_growth: u32,
    /// The last id that this side has given.
    last_given: u32,
    /// The last id that the peer has given.
    pub(super) last_seen: u32,
    /// When the keeper looks next.
    pub(super) keeper_wakes_at: Instant,
    /// When bytes last arrived.
    pub(super) last_received: Instant,
    /// When bytes last left, while some wait to leave.
    pub(super) last_sent: Option<Instant>,
    /// When the writer last took something to write.
    pub(super) last_taken: Instant,
    /// The interval of the heartbeats that cross this session, if any do.
    pub(super) heartbeat: Option<Duration>,
    /// Time of the ping that is not answered yet, in nanoseconds since the start.
    pub(super) ping_sent: Option<u64>,
    pub(super) rtt: Option<Duration>,
    pub(super) ending: Option<Ending>,
    pub(super) memory: Memory,
    /// Whether the link must be closed at once.
    pub(super) cut: bool,
    /// Whether the link is closed, and no task works for the session any more.
    pub(super) is_over: bool,
}

/// Part of a stream that waits to be sent.
pub(super) struct Data {
    pub(super) stream: u32,
    /// `None` for the end of the stream.
    pub(super) bytes: Option<Bytes>,
    /// Its room in the queue, given back when this is dropped.
    pub(super) _room: Option<OwnedSemaphorePermit>,
}

/// What the writer does next.
pub(super) enum Output {
    /// Control frames were taken, and perhaps data.
    Write(Option<Data>),
    /// Nothing waits.
    Nothing,
    /// Nothing will follow.
    End,
}

impl State {
    pub(super) fn new(now: Instant, client: bool) -> Self {
        Self {
            control: Vec::new(),
            aside: VecDeque::new(),
            aside_bytes: 0,
            writing: 0,
            batch: 0,
            data: VecDeque::new(),
            writer_sleeps: false,
            wakers: Vec::new(),
            calls: BTreeMap::new(),
            served: BTreeMap::new(),
            bodies: 0,
            requests: 0,
            streams: BTreeMap::new(),
            unread: 0,
            window_growth: 0,
            // The first ids are 1 and 2.
            last_given: if client { u32::MAX } else { 0 },
            last_seen: 0,
            keeper_wakes_at: now,
            last_received: now,
            last_sent: None,
            last_taken: now,
            heartbeat: None,
            ping_sent: None,
            rtt: None,
            ending: None,
            memory: Memory::default(),
            cut: false,
            is_over: false,
        }
    }

    fn has_output(&self) -> bool {
        self.queued() > 0 || !self.data.is_empty() || self.ending.is_some()
    }

    /// Bytes of frames that wait to be sent, stream data apart.
    pub(super) fn queued(&self) -> usize {
        self.control.len() + self.aside_bytes
    }

    /// Whether a message with a body of this length may be queued.
    pub(super) fn has_room(&self, length: usize) -> bool {
        self.control.len() <= if length > SHORT { WAIT_ABOVE } else { 2 * WAIT_ABOVE }
    }

    /// Whether too much waits even for messages that cannot wait.
    pub(super) fn is_busy(&self) -> bool {
        self.queued() > if self.memory.is_full { STEP } else { BUSY_ABOVE }
    }

    /// Whether so much waits that the peer cannot be reading.
    pub(super) fn is_unread(&self) -> bool {
        self.queued() > CUT_ABOVE
    }

    /// Whether the writer sleeps though there is something to write. It is awake from now on.
    pub(super) fn wake_writer(&mut self) -> bool {
        let wake = self.writer_sleeps && self.has_output();
        if wake {
            self.writer_sleeps = false;
            self.last_sent = Some(Instant::now());
        }
        wake
    }

    /// Lets the writer sleep, unless there is something to write. An idle session holds no buffer.
    pub(super) fn let_writer_sleep(&mut self) -> bool {
        self.writer_sleeps = !self.has_output();
        if self.writer_sleeps {
            (self.last_sent, self.control, self.data) = (None, Vec::new(), VecDeque::new());
        }
        self.writer_sleeps
    }

    /// Takes all control frames into `control`, which must be empty, some long replies, and one data frame.
    pub(super) fn take_output(&mut self, control: &mut Vec<u8>) -> Output {
        self.writing = 0;
        if !self.has_output() {
            return Output::Nothing;
        }
        if self.queued() == 0 && self.data.is_empty() {
            return Output::End;
        }
        std::mem::swap(&mut self.control, control);
        self.take_aside(control, ASIDE_ABOVE);
        self.writing = control.len();
        self.batch += 1;
        self.last_taken = Instant::now();
        self.last_sent = Some(self.last_taken);
        Output::Write(self.take_data(control))
    }

    /// Moves long replies into `control`, which grows little beyond `limit`.
    fn take_aside(&mut self, control: &mut Vec<u8>, limit: usize) {
        while control.len() <= limit
            && let Some((id, body)) = self.aside.pop_front()
        {
            self.aside_bytes -= body.len();
            let length = u32::try_from(body.len()).expect("the limits of all frames fit into 32 bits");
            control.extend_from_slice(&Header { kind: Kind::Reply, id, length }.encode());
            control.extend_from_slice(&body);
        }
    }

    /// Queues a reply. A long one waits aside while much is queued.
    pub(super) fn push_reply(&mut self, id: u32, body: Bytes) {
        if body.len() <= SHORT || (self.aside.is_empty() && self.control.len() <= ASIDE_ABOVE) {
            self.push(Kind::Reply, id, &body);
        } else if self.ending.is_none() {
            self.aside_bytes += body.len();
            self.aside.push_back((id, body));
        }
    }

    /// Queues the last frame, after all others.
    pub(super) fn push_goodbye(&mut self, payload: &[u8]) {
        let mut control = std::mem::take(&mut self.control);
        self.take_aside(&mut control, usize::MAX);
        self.control = control;
        self.push(Kind::Goodbye, 0, payload);
    }

    /// Drops what waits, since the link is lost.
    pub(super) fn drop_queued(&mut self) {
        (self.control, self.aside, self.aside_bytes) = (Vec::new(), VecDeque::new(), 0);
    }

    /// Queues a frame before all data. After the end of the session nothing is queued.
    pub(super) fn push(&mut self, kind: Kind, id: u32, payload: &[u8]) {
        self.push_parts(kind, id, payload.len(), |control| control.extend_from_slice(payload));
    }

    /// Queues a message; a request begins with its timeout in milliseconds.
    pub(super) fn push_message(&mut self, kind: Kind, id: u32, timeout: Option<u32>, head: &Head<'_>, body: &[u8]) {
        let timeout = timeout.map(u32::to_be_bytes);
        let timeout = timeout.as_ref().map_or(&[][..], |bytes| bytes);
        self.push_parts(kind, id, timeout.len() + head.length() + body.len(), |control| {
            control.extend_from_slice(timeout);
            head.encode(control);
            control.extend_from_slice(body);
        });
    }

    fn push_parts(&mut self, kind: Kind, id: u32, length: usize, write: impl FnOnce(&mut Vec<u8>)) {
        if self.ending.is_some() {
            return;
        }
        self.control.reserve(CONTROL_START.max(length));
        let length = u32::try_from(length).expect("the limits of all frames fit into 32 bits");
        self.control.extend_from_slice(&Header { kind, id, length }.encode());
        write(&mut self.control);
    }

    /// Takes the next data frame; its header follows the control frames.
    fn take_data(&mut self, control: &mut Vec<u8>) -> Option<Data> {
        let data = self.data.pop_front()?;
        let length = data.bytes.as_ref().map_or(0, Bytes::len);
        let length = u32::try_from(length).expect("a data frame has at most 64 KiB");
        let kind = if data.bytes.is_some() { Kind::Data } else { Kind::Finish };
        control.extend_from_slice(&Header { kind, id: data.stream, length }.encode());
        if kind == Kind::Finish
            && let Some(entry) = self.streams.get_mut(&data.stream)
        {
            self.wakers.extend(entry.finish_sent());
        }
        Some(data)
    }

    /// An id that no call and no stream of this side has.
    pub(super) fn new_id(&mut self) -> u32 {
        loop {
            self.last_given = self.last_given.wrapping_add(2);
            let id = self.last_given;
            if id != 0 && !self.calls.contains_key(&id) && !self.streams.contains_key(&id) {
                return id;
            }
        }
    }

    /// Whether `id` is one that the peer gives.
    fn is_of_peer(&self, id: u32) -> bool {
        id % 2 != self.last_given % 2
    }

    /// Notes the id of a new request or stream of the peer.
    ///
    /// # Errors
    /// When the id does not rise, is still in use, or is not one that the peer gives.
    pub(super) fn introduce(&mut self, id: u32) -> Result<(), String> {
        if id == 0 || !self.is_of_peer(id) {
            return Err(format!("id {id} is not the peer's to give"));
        }
        // A peer that leaves out many ids comes round to old ones soon.
        if !is_after(id, self.last_seen) || self.served.contains_key(&id) || self.streams.contains_key(&id) {
            return Err(format!("id {id} is used again"));
        }
        self.last_seen = id;
        Ok(())
    }

    /// Checks a frame for a request or stream that is not in the tables: it may have ended while the frame was under way.
    ///
    /// # Errors
    /// When there never was one with this id.
    pub(super) fn check_ended(&self, id: u32) -> Result<(), String> {
        let last = if self.is_of_peer(id) { self.last_seen } else { self.last_given };
        if id == 0 || is_after(id, last) { Err(format!("no request or stream ever had the id {id}")) } else { Ok(()) }
    }
}

/// Compares ids, which start anew after 2³¹ of them (RFC 1982).
pub(super) fn is_after(id: u32, other: u32) -> bool {
    matches!(id.wrapping_sub(other), 1..=0x7fff_ffff)
}
