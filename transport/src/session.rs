//! Multiplexes requests, notifications and byte streams over one authenticated connection.
//!
//! ```text
//!  request  forward  reply ──┐                       ┌─▶ SessionHandler, on the reader's task
//!                            ▼                       ├─▶ callback of a call
//!          ┌─ State: one lock ────────────┐          ├─▶ Stream: read
//!          │ control bytes │ data frames  │─▶ writer ═ link ═ reader
//!          │ calls │ requests │ streams   │        ▲        ▲
//!          └──────────────────▲───────────┘        └ driver ┘  pings, deadlines; starts and stops both
//!  Stream: write ─────────────┘ waits for credit, then for queue capacity
//! ```
//!
//! The lock is held only to copy bytes and update tables, never across `.await`, IO, a callback or another session's
//! lock. Every queue has a limit in bytes, so no peer can make a session panic, hang or use more memory than this:
//!
//! | queue | limit |
//! |---|---|
//! | outgoing control frames | callers wait above 1 MiB; `busy` above 32 MiB; the session closes above 36 MiB |
//! | outgoing stream data | 256 KiB, then writers wait in FIFO order; 128 KiB more for streams with little queued |
//! | unread stream data | a window of 64 KiB per stream, which grows up to 16 MiB, within [`SessionOptions::streams`] |
//! | inbound requests in progress | 1,024, with 64 MiB of bodies |
//! | all but reserved windows, across sessions that share their options | [`SessionOptions::memory`] |
//!
//! Control frames are all frames except stream data, including requests and replies. Short ones overtake large replies.

mod call;
mod close_info;
mod data_queue;
mod driver;
mod keep_alive;
mod memory;
mod messages;
mod negotiation;
mod pacer;
mod probe;
mod reader;
mod request;
mod shared;
mod splice;
mod state;
mod stream;
mod stream_budget;
mod stream_state;
mod traffic;
mod violation;
mod window;
mod writer;

pub use close_info::CloseInfo;
pub use longshore_wire::frame::Head;
pub use messages::{MessageReader, MessageWriter};
pub use probe::{PROBE_INTERVAL, ProbedTcp};
pub use request::Request;
pub use splice::{delay_local_error, splice, splice_connection, splice_local};
pub use stream::{Stream, stream_failure};
pub use stream_budget::StreamBudget;
pub use traffic::Traffic;

use crate::budget::Budget;
use crate::handshake::{AuthenticatedLink, Peer};
use bytes::Bytes;
use longshore_wire::{Code, Failure};
use shared::{CloseMode, Shared};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Limits and timeouts of a session.
#[derive(Debug, Clone)]
pub struct SessionOptions {
    /// Interval between pings, which both sides send. See also [`Session::expect_heartbeats`].
    pub ping_interval: Duration,
    /// The session closes if nothing is received for this long, or if queued data makes no progress for this long.
    pub liveness_timeout: Duration,
    /// Maximum number of inbound requests in progress. Further ones are rejected as `busy`.
    pub max_requests: u32,
    /// Maximum number of open streams per side. Further ones are rejected as `busy`. Callers' connections count only
    /// if the peer does not negotiate stream limits.
    pub max_streams: u32,
    /// The budget for the receive windows of all these sessions. It also limits the number of callers' connections.
    pub streams: StreamBudget,
    /// Counts the bytes of all sessions that are started with clones of these options.
    pub traffic: Arc<Traffic>,
    /// The memory budget shared by all these sessions. When it is exhausted, a peer that already uses a lot of it gets
    /// `busy` errors.
    pub memory: Budget,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            ping_interval: Duration::from_secs(5),
            liveness_timeout: Duration::from_secs(10),
            max_requests: 1024,
            max_streams: 128,
            streams: StreamBudget::default(),
            traffic: Arc::default(),
            memory: Budget::new("sessions", 48 * 1024 * 1024),
        }
    }
}

/// Handles the requests, notifications and streams that the peer of a session sends.
///
/// The methods are called on the reader's task, in the order of arrival. They must not block, because the session reads
/// nothing while one runs. A handler that must preserve order across asynchronous work needs its own bounded channel. A
/// panic closes the session. The handler is dropped only when its session has closed, so it must not hold a handle to
/// that session.
pub trait SessionHandler: Send + Sync + 'static {
    /// Handles a request. The handler must reply immediately, forward the request, or spawn a task for it.
    fn request(&self, _session: &Session, request: Request) {
        let failure = unsupported(&request.head());
        request.reply(Err(failure));
    }

    /// Handles a notification, which has no reply.
    fn notify(&self, session: &Session, head: Head<'_>, _body: Bytes) {
        tracing::debug!(peer = %session.peer().node, class = head.class, "ignoring a notification of an unknown message class");
    }

    /// Handles a stream that the peer opened. To reject the stream, reset it.
    fn open(&self, _session: &Session, head: Head<'_>, _body: Bytes, stream: Stream) {
        stream.reset(unsupported(&head));
    }
}

/// A handler that rejects every request and stream as unsupported.
#[derive(Debug)]
pub struct RejectAll;

impl SessionHandler for RejectAll {}

/// The failure for a message whose class this node does not handle.
fn unsupported(head: &Head<'_>) -> Failure {
    let message = format!("this node does not support '{}'; it may be running a different release", head.class);
    Failure::new(Code::Unsupported, message)
}

/// A handle to one authenticated connection. Cheap to clone. The session closes when its last handle is dropped, even
/// if requests or streams are still held.
pub struct Session(Arc<Shared>);

impl Clone for Session {
    fn clone(&self) -> Self {
        Self::new(&self.0)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.0.handles.fetch_sub(1, AcqRel) == 1 {
            self.close(Failure::new(Code::Unavailable, "the session is no longer used"));
        }
    }
}

impl Session {
    /// Starts a session on an authenticated link. `handler` receives the peer's messages.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn start(authenticated: AuthenticatedLink, options: SessionOptions, handler: Arc<dyn SessionHandler>) -> Self {
        let AuthenticatedLink { link, peer, is_client } = authenticated;
        if let Some(on_start) = link.on_session_start {
            on_start();
        }
        let shared = Arc::new(Shared::new(peer, is_client, options));
        shared.announce_stream_limits();
        let session = Self::new(&shared);
        driver::start(shared, link.io, handler);
        session
    }

    fn new(shared: &Arc<Shared>) -> Self {
        shared.handles.fetch_add(1, Relaxed);
        Self(Arc::clone(shared))
    }

    pub fn peer(&self) -> &Peer {
        &self.0.peer
    }

    /// Sends a request and waits for the reply. Dropping the future cancels the request.
    ///
    /// # Errors
    /// Returns the peer's failure, `timeout`, `too_large`, or `unavailable` if the session has closed. The outcome is
    /// `not_done` only if the request was certainly never sent, or the peer reports that outcome.
    pub async fn request(
        &self,
        head: impl Into<Head<'_>>,
        body: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        self.0.request(head.into(), body.into(), timeout).await
    }

    /// Sends a notification. Returns as soon as it is queued.
    ///
    /// # Errors
    /// Returns `too_large`, or `unavailable` if the session has closed.
    pub async fn notify(&self, head: impl Into<Head<'_>>, body: impl Into<Bytes>) -> Result<(), Failure> {
        self.0.notify(head.into(), body.into()).await
    }

    /// Opens a stream. If the peer rejects the stream, it resets it.
    ///
    /// # Errors
    /// Returns `too_large`, `busy` if too many streams are open or their budget is full, or `unavailable` if the
    /// session has closed.
    pub async fn open(&self, head: impl Into<Head<'_>>, body: impl Into<Bytes>) -> Result<Stream, Failure> {
        self.0.open(head.into(), body.into()).await
    }

    /// Closes the session gracefully: flushes queued messages for up to 2 s and sends a goodbye. Unfinished streams are
    /// aborted. Accepts a [`Failure`], or a [`CloseInfo`] that tells the dialer when or where to reconnect.
    pub fn close(&self, close_info: impl Into<CloseInfo>) {
        self.0.close(close_info.into(), CloseMode::Graceful);
    }

    /// Closes the connection immediately, without a goodbye.
    pub fn abort(&self) {
        let reason = Failure::new(Code::Unavailable, "the session was aborted by this node");
        self.0.close(reason.into(), CloseMode::Abort);
    }

    /// Resolves when the session has closed and its link is released.
    pub async fn closed(&self) -> CloseInfo {
        self.0.closed().await
    }

    /// Returns why the session is closing or closed, or `None` while it is open.
    pub fn close_info(&self) -> Option<CloseInfo> {
        self.0.with_state(|state| state.close_info.clone())
    }

    /// Whether the session is closing or closed. If so, nothing more can be sent.
    pub fn is_closed(&self) -> bool {
        self.0.with_state(|state| state.close_info.is_some())
    }

    /// Declares that a heartbeat request and its reply cross this session at the given interval, so that pings are
    /// needed only when it is otherwise idle. The liveness timeout scales with the interval.
    pub fn expect_heartbeats(&self, interval: Duration) {
        self.0.with_state(|state| {
            state.heartbeat = Some(keep_alive::clamp_heartbeat(interval));
            // Restart the idle timers, because the time so far was measured against a different timeout.
            state.last_received = Instant::now();
            if state.last_write_progress.is_some() {
                state.last_write_progress = Some(state.last_received);
            }
        });
        self.0.driver_notify.notify_one();
    }

    /// Returns when data was last received from the peer.
    pub fn last_received_at(&self) -> Instant {
        self.0.with_state(|state| state.last_received)
    }

    /// Returns the number of bytes read from and written to the link, which grows while a large message is in transit.
    /// It wraps around at 2³².
    pub fn link_bytes(&self) -> u32 {
        self.0.link_bytes.load(Relaxed)
    }

    /// Returns the smoothed round-trip time of pings, or `None` before the first pong.
    pub fn rtt(&self) -> Option<Duration> {
        self.0.with_state(|state| state.rtt)
    }

    /// Returns the number of outbound requests, including forwarded ones, that are waiting for a reply.
    pub fn pending_calls(&self) -> usize {
        self.0.with_state(|state| state.calls.len())
    }

    /// Returns the number of inbound requests that have not been replied to yet.
    pub fn inbound_request_count(&self) -> usize {
        self.0.with_state(|state| state.inbound_requests.len())
    }

    /// Returns the number of open streams, whichever side opened them.
    pub fn stream_count(&self) -> usize {
        self.0.with_state(|state| state.streams.len())
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("peer", &self.0.peer.node).field("closed", &self.is_closed()).finish()
    }
}
