//! Inbound requests, which are either handled locally or forwarded to the peer of another session.
//!
//! ```text
//! caller ═▶ session A: inbound ── Forwarded ─▶ session B: calls ═▶ worker
//!        ◀═ reply ◀───────────── callback ───────────────────── ◀═ reply
//! ```

use super::call::ForwardedRequest;
use super::close_info::truncate_failure;
use super::shared::{Shared, TASKS};
use super::state::State;
use super::violation::Violation;
use super::{Head, Session};
use bytes::Bytes;
use futures_util::FutureExt as _;
use longshore_wire::frame::{Kind, MAX_MESSAGE_BYTES};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId, encode};
use std::fmt;
use std::sync::Arc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The body bytes allowed per request on average. Times the request limit, this caps the total size of the bodies in
/// progress. Control nodes allow each other more requests than a client, so a client whose worker hangs cannot use up
/// their limit and stall the Raft group.
const AVERAGE_BODY_BYTES: usize = 64 * 1024;

/// An inbound request that has not been replied to yet.
pub(super) struct InboundRequest {
    /// Distinguishes this request from an earlier one that had the same id.
    sequence: u64,
    body_len: usize,
    /// What is currently handling the request, so that it can be cancelled.
    execution: Execution,
    /// The number of the attempt that is executing. A request may be forwarded or spawned several times.
    attempt: u32,
}

/// What is executing a request, and must be cancelled when the peer stops waiting.
enum Execution {
    /// The handler holds the [`Request`], and cannot be interrupted.
    Held,
    /// The peer has cancelled a request that the handler still holds. It counts against the limit until the handler is
    /// done, so that a peer cannot exceed the limit by cancelling.
    Cancelled,
    /// A spawned task is handling the request.
    Task(AbortHandle),
    /// The request was forwarded over this session, with this call id.
    Forwarded(Arc<Shared>, u32),
}

impl Execution {
    fn cancel(self) {
        match self {
            Self::Held | Self::Cancelled => {}
            Self::Task(task) => task.abort(),
            Self::Forwarded(target, call) => target.cancel(call),
        }
    }
}

impl InboundRequest {
    /// Cancels the execution, because the peer is no longer waiting.
    pub(super) fn cancel(self) {
        self.execution.cancel();
    }
}

impl Shared {
    /// Registers an inbound request and returns its sequence number, for which the caller must create a [`Responder`].
    /// Returns `None` if it was rejected as `busy` or the session is closing.
    ///
    /// # Errors
    /// Fails if the peer used an invalid id.
    pub(super) fn on_request(&self, id: u32, body_len: usize) -> Result<Option<u64>, Violation> {
        let limit = self.options.max_requests as usize;
        self.with_state(|state| {
            if state.close_info.is_some() {
                return Ok(None);
            }
            state.register_peer_id(id)?;
            let reason = if state.is_busy() {
                "request rejected: too many replies are queued for sending; try again later".to_owned()
            } else if state.inbound_requests.len() >= limit {
                format!("{limit} requests are already in progress on this session; try again later")
            } else if state.inbound_body_bytes >= limit * AVERAGE_BODY_BYTES {
                format!(
                    "requests totalling {} bytes are already in progress on this session; try again later",
                    state.inbound_body_bytes
                )
            } else if !state.update_memory_charge(&self.options.memory, self.peer.node, body_len) {
                "this node's memory budget for peers is exhausted; try again later".to_owned()
            } else {
                let sequence = state.next_request_sequence;
                state.next_request_sequence += 1;
                state.inbound_body_bytes += body_len;
                state
                    .inbound_requests
                    .insert(id, InboundRequest { sequence, body_len, execution: Execution::Held, attempt: 0 });
                return Ok(Some(sequence));
            };
            state.push(Kind::Failed, id, &encode(&Failure::new(Code::Busy, reason)));
            Ok(None)
        })
    }

    /// Handles the peer's cancellation of one of its requests.
    ///
    /// # Errors
    /// Fails if no request ever had this id.
    pub(super) fn on_cancel(&self, id: u32) -> Result<(), Violation> {
        let inbound = self.with_state(|state| match state.inbound_requests.get_mut(&id) {
            None => state.check_id_was_used(id).map(|()| None),
            Some(InboundRequest { execution: execution @ (Execution::Held | Execution::Cancelled), .. }) => {
                *execution = Execution::Cancelled;
                Ok(None)
            }
            Some(_) => Ok(state.take_inbound_request(id, None)),
        })?;
        if let Some(inbound) = inbound {
            inbound.cancel();
        }
        Ok(())
    }
}

impl State {
    /// Removes an inbound request from the table. If a sequence number is given, it must match.
    fn take_inbound_request(&mut self, id: u32, sequence: Option<u64>) -> Option<InboundRequest> {
        let request = self.inbound_requests.get(&id)?;
        if sequence.is_some_and(|sequence| sequence != request.sequence) {
            return None;
        }
        self.inbound_body_bytes -= request.body_len;
        self.inbound_requests.remove(&id)
    }
}

/// A request from the peer. Dropping it without a reply sends an `internal` failure with an unknown outcome.
pub struct Request {
    /// The message class, which identifies the type of the request.
    pub class: String,
    /// The worker whose apps the request is addressed to, or `None` for this node itself.
    pub worker: Option<NodeId>,
    /// The idempotency id, which is the same in all retries. Zero if the outcome is never looked up later.
    pub id: RequestId,
    pub body: Bytes,
    /// When the peer stops waiting, by the local clock.
    pub deadline: Instant,
    pub(super) responder: Responder,
}

/// Ensures that a request gets exactly one reply.
pub(super) struct Responder {
    shared: Arc<Shared>,
    /// The frame id of the request.
    id: u32,
    /// Distinguishes this request from an earlier one that had the same id.
    sequence: u64,
    /// How many times the request has been forwarded or spawned.
    attempt: u32,
    /// Whether the reply has not been sent yet.
    is_pending: bool,
}

impl Responder {
    pub(super) fn new(shared: &Arc<Shared>, id: u32, sequence: u64) -> Self {
        Self { shared: Arc::clone(shared), id, sequence, attempt: 0, is_pending: true }
    }

    fn respond(&mut self, reply: Result<Bytes, Failure>) {
        self.is_pending = false;
        let done_failure = |code, message: String| Failure { code, message, outcome: Outcome::Done };
        let reply = match reply {
            Ok(body) if body.len() > MAX_MESSAGE_BYTES => {
                let message = format!("the reply is {} bytes long; the limit is {MAX_MESSAGE_BYTES} bytes", body.len());
                Err(done_failure(Code::TooLarge, message))
            }
            other => other,
        };
        let inbound = self.shared.with_state(|state| {
            let inbound = state.take_inbound_request(self.id, Some(self.sequence))?;
            if matches!(inbound.execution, Execution::Cancelled) {
                return None;
            }
            let reply = match reply {
                Ok(_) if state.is_busy() => Err(done_failure(
                    Code::Busy,
                    "the reply was dropped: too many replies are queued for sending".to_owned(),
                )),
                other => other,
            };
            match reply {
                Ok(body) => state.push_reply(self.id, body),
                Err(failure) => state.push(Kind::Failed, self.id, &encode(&truncate_failure(&failure))),
            }
            Some(inbound)
        });
        // Drop the entry outside the lock, because it may hold the last reference to another session.
        drop(inbound);
    }

    /// Starts the next attempt. The caller then registers what executes it.
    fn next_attempt(&mut self) -> Attempt {
        self.attempt += 1;
        Attempt { shared: Arc::clone(&self.shared), id: self.id, sequence: self.sequence, attempt: self.attempt }
    }
}

/// One attempt to execute a request, by forwarding it or by spawning a task.
struct Attempt {
    shared: Arc<Shared>,
    /// The frame id of the request.
    id: u32,
    /// Distinguishes this request from an earlier one that had the same id.
    sequence: u64,
    /// The number of this attempt among those of the request.
    attempt: u32,
}

impl Attempt {
    /// Records what executes the request, or cancels the execution if the peer is no longer waiting. If this attempt
    /// has already failed and a later one has been recorded, the later one is kept.
    fn set_execution(&self, execution: Execution) {
        // The replaced value is returned so that it is dropped outside the lock.
        let (to_cancel, _replaced) = self.shared.with_state(|state| {
            let inbound = state.inbound_requests.get_mut(&self.id).filter(|inbound| inbound.sequence == self.sequence);
            match inbound {
                Some(InboundRequest { execution: Execution::Cancelled, .. }) => {
                    (Some(execution), state.take_inbound_request(self.id, None).map(|inbound| inbound.execution))
                }
                None => (Some(execution), None),
                Some(inbound) if inbound.attempt < self.attempt => {
                    inbound.attempt = self.attempt;
                    (None, Some(std::mem::replace(&mut inbound.execution, execution)))
                }
                Some(_) => (None, Some(execution)),
            }
        });
        if let Some(to_cancel) = to_cancel {
            to_cancel.cancel();
        }
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if self.is_pending {
            let message = "the request was dropped without a reply; its outcome is unknown";
            self.respond(Err(Failure::unknown(Code::Internal, message)));
        }
    }
}

impl Request {
    /// Returns the class, worker and id of the request.
    pub fn head(&self) -> Head<'_> {
        Head { class: &self.class, worker: self.worker, id: self.id }
    }

    /// Sends the reply. Does nothing if the peer is no longer waiting.
    pub fn reply(mut self, reply: Result<Bytes, Failure>) {
        self.responder.respond(reply);
    }

    /// Spawns `work` as a task and replies with its result. The task is aborted if the peer stops waiting.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn spawn(mut self, work: impl Future<Output = Result<Bytes, Failure>> + Send + 'static) {
        let attempt = self.responder.next_attempt();
        // An async block would store `work` twice, and the future is moved several times before it runs.
        let task = TASKS.spawn(work.map(move |reply| self.reply(reply)));
        attempt.set_execution(Execution::Task(task.abort_handle()));
    }

    /// Forwards the request over another session with its remaining timeout, and relays the reply. Needs no task or
    /// timer. On any failure, of that session or its peer, `on_failure` gets the request back. It must not block.
    pub fn forward(mut self, target: &Session, on_failure: impl FnOnce(Self, Failure) + Send + 'static) {
        let attempt = self.responder.next_attempt();
        if let Some(call) = target.0.forward(Box::new((self, on_failure))) {
            attempt.set_execution(Execution::Forwarded(Arc::clone(&target.0), call));
        }
    }
}

impl<F: FnOnce(Request, Failure) + Send> ForwardedRequest for (Request, F) {
    fn request(&self) -> &Request {
        &self.0
    }

    fn complete(mut self: Box<Self>, reply: Result<Bytes, Failure>) {
        match reply {
            Ok(_) => self.0.responder.respond(reply),
            Err(failure) => {
                let (request, on_failure) = *self;
                on_failure(request, failure);
            }
        }
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { class, worker, id, body, .. } = self;
        let mut debug = f.debug_struct("Request");
        debug.field("class", class).field("worker", worker).field("id", id).field("bytes", &body.len());
        debug.finish_non_exhaustive()
    }
}
