//! Requests, notices and byte streams over one authenticated connection.
//!
//! ```text
//!  request  forward  reply ──┐                       ┌─▶ Service::request   on the reader's task
//!                            ▼                       ├─▶ callback of a call
//!          ┌─ State: one lock ────────────┐          ├─▶ Stream: read
//!          │ control bytes │ data frames  │─▶ writer ═ link ═ reader
//!          │ calls │ served │ streams     │        ▲        ▲
//!          └──────────────────▲───────────┘        └ keeper ┘  pings, deadlines; starts and ends both
//!  Stream: write ─────────────┘ waits for credit, then for its turn
//! ```
//!
//! The lock is held to copy bytes and to move table entries: never across `.await`, IO, a callback, or another session's
//! lock. Every queue has a limit in bytes: no peer can make a session panic, hang, or hold more memory than that.
//!
//! | what waits | limit |
//! |---|---|
//! | requests, replies and other short frames to be sent | callers wait above 1 MiB; `busy` above 32 MiB; the session ends above 36 MiB. Long replies wait for short messages |
//! | stream data to be sent | 256 KiB, then writers wait for their turn |
//! | stream data not yet read | a window of 1 MiB a stream; it grows to 16 MiB, by 64 MiB in all streams together |
//! | requests of the peer in work | 1,024, with 64 MiB of bodies |
//! | all of it, in all sessions with the same options | [`SessionOptions::memory`] |

mod call;
mod ending;
mod keep_alive;
mod keeper;
mod memory;
mod reader;
mod request;
mod shared;
mod splice;
mod state;
mod stream;
mod stream_state;
mod traffic;
mod writer;

pub use ending::Ending;
pub use longshore_wire::frame::Head;
pub use request::Request;
pub use splice::{join, splice};
pub use stream::{Stream, failure_of};
pub use traffic::Traffic;

use crate::budget::Budget;
use crate::handshake::{AuthenticatedLink, Peer};
use bytes::Bytes;
use longshore_wire::{Code, Failure};
use shared::{Farewell, Shared};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Limits and clocks of a session.
#[derive(Debug, Clone)]
pub struct SessionOptions {
    /// Time between two pings; both sides send them. See also [`Session::expect_heartbeats`].
    pub ping_every: Duration,
    /// The session ends when nothing has arrived, or nothing that waits could be written, for this long.
    pub lost_after: Duration,
    /// Requests of the peer that may be in work at once; more are refused as `busy`.
    pub max_requests: usize,
    /// Streams that each side may have open at once; more are refused as `busy`.
    pub max_streams: usize,
    /// Counts the bytes of all sessions that are started with clones of these options.
    pub traffic: Arc<Traffic>,
    /// What may be kept for the peers of all these sessions together. When it is full, a peer that has much already is told
    /// `busy`.
    pub memory: Budget,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            ping_every: Duration::from_secs(5),
            lost_after: Duration::from_secs(10),
            max_requests: 1024,
            max_streams: 128,
            traffic: Arc::default(),
            memory: Budget::new("sessions", 48 * 1024 * 1024),
        }
    }
}

/// Answers the peer of a session.
///
/// The methods are called on the reader's task, in the order in which the messages arrived. They must not block: while one
/// works, nothing else of the session is read. One that needs an order across waits keeps a bounded channel of its own. A
/// panic ends the session. The service is dropped when its session has ended; so it must not hold the session.
pub trait Service: Send + Sync + 'static {
    /// The peer asks. Reply at once, forward the request, or spawn its work.
    fn request(&self, _session: &Session, request: Request) {
        let failure = unsupported(&request.head());
        request.reply(Err(failure));
    }

    /// A message without reply.
    fn notify(&self, session: &Session, head: Head<'_>, _body: Bytes) {
        tracing::debug!(peer = %session.peer().node, class = head.class, "an unknown notice was ignored");
    }

    /// The peer has opened a stream. Reset it to decline.
    fn open(&self, _session: &Session, head: Head<'_>, _body: Bytes, stream: Stream) {
        stream.reset(unsupported(&head));
    }
}

/// Refuses every request and stream, as unknown.
#[derive(Debug)]
pub struct RefuseAll;

impl Service for RefuseAll {}

fn unsupported(head: &Head<'_>) -> Failure {
    let message = format!("this node does not know '{}'; it may run another release", head.class);
    Failure::new(Code::Unsupported, message)
}

/// A handle of one authenticated connection. Cheap to clone. The session ends when its last handle is dropped; requests
/// and streams that are still held do not keep it.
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
    /// Starts the conversation over a proven link. `service` answers the peer.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn start(proven: AuthenticatedLink, options: SessionOptions, service: Arc<dyn Service>) -> Self {
        let AuthenticatedLink { link, peer, client } = proven;
        if let Some(started) = link.on_session {
            started();
        }
        let shared = Arc::new(Shared::new(peer, client, options));
        let session = Self::new(&shared);
        keeper::start(shared, link.io, service);
        session
    }

    fn new(shared: &Arc<Shared>) -> Self {
        shared.handles.fetch_add(1, Relaxed);
        Self(Arc::clone(shared))
    }

    /// Who is at the other end.
    pub fn peer(&self) -> &Peer {
        &self.0.peer
    }

    /// Asks the peer and waits for its answer. Dropping the future cancels the request.
    ///
    /// # Errors
    /// The peer's own failure; `timeout`, `too_large`, `unavailable` when the session has ended. The outcome is `not_done`
    /// only when the request certainly never left, or the peer says so.
    pub async fn request(
        &self,
        head: impl Into<Head<'_>>,
        body: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        self.0.request(head.into(), body.into(), timeout).await
    }

    /// Sends a message without reply; returns when it is queued.
    ///
    /// # Errors
    /// `unavailable` when the session has ended, `too_large`.
    pub async fn notify(&self, head: impl Into<Head<'_>>, body: impl Into<Bytes>) -> Result<(), Failure> {
        self.0.notify(head.into(), body.into()).await
    }

    /// Opens a stream. A peer that declines resets it.
    ///
    /// # Errors
    /// `unavailable` when the session has ended, `busy` when too many streams are open, `too_large`.
    pub async fn open(&self, head: impl Into<Head<'_>>, body: impl Into<Bytes>) -> Result<Stream, Failure> {
        self.0.open(head.into(), body.into()).await
    }

    /// Sends the messages that wait, for 2 s at most, says goodbye, and ends. Unfinished streams are cut off. Takes a
    /// [`Failure`], or an [`Ending`] that tells the dialler when to come back or where to go instead.
    pub fn close(&self, ending: impl Into<Ending>) {
        self.0.end(ending.into(), Farewell::Say);
    }

    /// Cuts the connection at once.
    pub fn abort(&self) {
        let reason = Failure::new(Code::Unavailable, "the session was aborted on this side");
        self.0.end(reason.into(), Farewell::Cut);
    }

    /// Resolves when the session has ended and its link is closed.
    pub async fn closed(&self) -> Ending {
        self.0.closed().await
    }

    /// How the session has ended or is about to end; `None` while it lives.
    pub fn ending(&self) -> Option<Ending> {
        self.0.with(|state| state.ending.clone())
    }

    /// Whether the session has ended or is about to end: nothing more can be sent.
    pub fn is_closed(&self) -> bool {
        self.0.with(|state| state.ending.is_some())
    }

    /// From now on a request and its reply cross this session at this interval, so pings only fill silence. A faster heartbeat
    /// than the usual one shortens the time until the session is lost, and a slower one lengthens it.
    pub fn expect_heartbeats(&self, every: Duration) {
        self.0.with(|state| {
            state.heartbeat = Some(keep_alive::allowed(every));
            // The silence so far was measured against another limit.
            state.last_received = Instant::now();
            state.last_sent = state.last_sent.map(|_| state.last_received);
        });
        self.0.keep.notify_one();
    }

    /// When anything last arrived from the peer.
    pub fn last_heard(&self) -> Instant {
        self.0.with(|state| state.last_received)
    }

    /// Smoothed round-trip time of the pings; `None` before the first answer.
    pub fn rtt(&self) -> Option<Duration> {
        self.0.with(|state| state.rtt)
    }

    /// Requests of this side, forwarded ones included, that wait for the peer's answer.
    pub fn calls(&self) -> usize {
        self.0.with(|state| state.calls.len())
    }

    /// Requests of the peer that wait for an answer of this side.
    pub fn served(&self) -> usize {
        self.0.with(|state| state.served.len())
    }

    /// Open streams of both sides.
    pub fn streams(&self) -> usize {
        self.0.with(|state| state.streams.len())
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("peer", &self.0.peer.node).field("closed", &self.is_closed()).finish()
    }
}
