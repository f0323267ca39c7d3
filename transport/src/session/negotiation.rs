//! Negotiates the limits of streams, and admits new streams within them.
//!
//! Each side announces its limits in its first frame. A peer whose first frame is anything else does not negotiate, and
//! ignores the announcement. Nobody waits for the outcome: until it is known, a side sends no more than the smallest
//! window, which every peer accepts. No data can arrive before it is known.

use super::SessionOptions;
use super::shared::Shared;
use super::state::State;
use super::stream_budget::Purpose;
use super::stream_state::StreamState;
use super::violation::Violation;
use super::window::ReceiveWindow;
use longshore_wire::frame::{Head, INITIAL_WINDOW_BYTES, Kind, MIN_WINDOW_BYTES, StreamLimits};
use longshore_wire::{Code, Failure, class, decode, encode};

/// Whether the peer has announced stream limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Negotiation {
    /// The peer's first frame has not arrived yet.
    Pending,
    Agreed,
    /// The peer assumes windows of 1 MiB, and one limit for all streams.
    Legacy,
}

impl Shared {
    /// Queues the announcement, which must be the session's first frame.
    pub(super) fn announce_stream_limits(&self) {
        let limits = StreamLimits { window: MIN_WINDOW_BYTES, max_connections: self.options.streams.max_connections() };
        let head = Head::from(class::STREAM_LIMITS);
        self.with_state(|state| state.push_message(Kind::Notify, 0, None, &head, &encode(&limits)));
    }

    /// Concludes the negotiation with the peer's first frame, and adjusts the streams that are already open.
    ///
    /// # Errors
    /// Fails if the frame is an invalid announcement.
    pub(super) fn negotiate(&self, kind: Kind, payload: &[u8]) -> Result<Negotiation, Violation> {
        let (outcome, limits) = match decode_announcement(kind, payload)? {
            Some(limits) => (Negotiation::Agreed, limits),
            None => (Negotiation::Legacy, StreamLimits { window: INITIAL_WINDOW_BYTES, max_connections: 0 }),
        };
        self.with_state(|state| {
            state.negotiation = outcome;
            state.peer_limits = limits;
            let ids: Vec<u32> = state.streams.keys().copied().collect();
            for id in ids {
                if outcome == Negotiation::Legacy {
                    state.stream(id).window = ReceiveWindow::legacy();
                }
                state.on_credit(id, limits.window - MIN_WINDOW_BYTES)?;
                state.grant_head_start(id);
            }
            Ok(outcome)
        })
    }
}

/// Returns the limits that a frame announces, or `None` if it is another kind of frame.
fn decode_announcement(kind: Kind, payload: &[u8]) -> Result<Option<StreamLimits>, Violation> {
    let head = match Head::decode(payload) {
        Ok(head) if kind == Kind::Notify && head.class == class::STREAM_LIMITS => head,
        _ => return Ok(None),
    };
    let limits: StreamLimits = decode(&payload[head.length()..])?;
    if limits.window < MIN_WINDOW_BYTES {
        return Err(Violation::WindowTooSmall(limits.window));
    }
    Ok(Some(limits))
}

impl State {
    /// Adds a stream, unless the side that opens it has reached its limit or the budget is full.
    pub(super) fn add_stream(&mut self, id: u32, class: &str, options: &SessionOptions) -> Result<(), Failure> {
        let is_legacy = self.negotiation == Negotiation::Legacy;
        let purpose = if is_legacy { Purpose::Internal } else { Purpose::of(class) };
        let limit = match purpose {
            Purpose::Internal => options.max_streams,
            Purpose::Connection if self.is_peer_id(id) => options.streams.max_connections(),
            Purpose::Connection => options.streams.max_connections().min(self.peer_limits.max_connections),
        };
        let same_side = self.streams.iter().filter(|(other, _)| **other % 2 == id % 2);
        if same_side.filter(|(_, stream)| stream.window.purpose() == purpose).count() >= limit as usize {
            return Err(limit_failure(purpose, limit));
        }
        let window =
            if is_legacy { ReceiveWindow::legacy() } else { ReceiveWindow::new(options.streams.reserve(purpose)?) };
        self.streams.insert(id, StreamState::new(self.peer_limits.window, window));
        Ok(())
    }
}

fn limit_failure(purpose: Purpose, limit: u32) -> Failure {
    let message = match purpose {
        Purpose::Internal => {
            format!("cannot open a stream: {limit} streams are open, which is the limit; close some first")
        }
        Purpose::Connection => format!(
            "cannot open a connection: {limit} are open between two nodes on its path, which is the limit; close \
             unused connections, or raise limits.stream_memory_mib on the control nodes"
        ),
    };
    Failure::new(Code::Busy, message)
}
