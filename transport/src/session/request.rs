//! Inbound requests, which are either handled locally or forwarded to the peer of another session.
//!
//! ```text
//! caller ═▶ session A: inbound ── Forwarded ─▶ session B: calls ═▶ worker
//!        ◀═ reply ◀───────────── callback ───────────────────── ◀═ reply
//! ```

use super::ending::shortened;
use super::shared::{Shared, TASKS};
use super::state::State;
use super::{Head, Session};
use bytes::Bytes;
use futures_util::FutureExt as _;
use longshore_wire::frame::{Kind, MAX_MESSAGE};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId, encode};
use std::fmt;
use std::sync::Arc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The body bytes in progress are limited to this many times the request limit. Control nodes allow each other more
/// requests than a client, so a client whose worker hangs cannot use up their limit and stall the Raft group.
const AVERAGE_BODY: usize = 64 * 1024;

/// An inbound request that has not been replied to yet.
pub(super) struct Served {
    /// Distinguishes this request from an earlier one that had the same id.
    number: u64,
    size: usize,
    work: Work,
    /// The number of the attempt that is executing. A request may be forwarded or spawned several times.
    step: u32,
}

/// What is executing a request, and must be cancelled when the peer stops waiting.
enum Work {
    /// The handler holds the [`Request`], and cannot be interrupted.
    Holder,
    /// The peer has cancelled a request that the handler still holds. It counts against the limit until the handler is
    /// done, so that a peer cannot exceed the limit by cancelling.
    Cancelled,
    Task(AbortHandle),
    /// The request was forwarded over this session, with this call id.
    Forwarded(Arc<Shared>, u32),
}

impl Work {
    fn stop(self) {
        match self {
            Self::Holder | Self::Cancelled => {}
            Self::Task(task) => task.abort(),
            Self::Forwarded(to, call) => to.cancel(call),
        }
    }
}

impl Served {
    /// Cancels the execution, because the peer is no longer waiting.
    pub(super) fn stop(self) {
        self.work.stop();
    }
}

impl Shared {
    /// Registers an inbound request. Returns `None` if it was rejected as `busy` or the session is closing.
    ///
    /// # Errors
    /// Fails if the peer used an invalid id.
    pub(super) fn on_request(self: &Arc<Self>, id: u32, size: usize) -> Result<Option<Answer>, String> {
        let limit = self.options.max_requests;
        self.with(|state| {
            if state.ending.is_some() {
                return Ok(None);
            }
            state.introduce(id)?;
            let full = if state.is_busy() {
                "too many replies are queued for sending; try again later".to_owned()
            } else if state.served.len() >= limit {
                format!("{limit} requests are already in progress; try again later")
            } else if state.bodies >= limit * AVERAGE_BODY {
                format!("requests totalling {} bytes are already in progress; try again later", state.bodies)
            } else if !state.count(&self.options.memory, self.peer.node, size) {
                "this node's memory budget for peers is exhausted; try again later".to_owned()
            } else {
                let number = state.requests;
                state.requests += 1;
                state.bodies += size;
                state.served.insert(id, Served { number, size, work: Work::Holder, step: 0 });
                return Ok(Some(Answer { shared: Arc::clone(self), id, number, step: 0, open: true }));
            };
            state.push(Kind::Failed, id, &encode(&Failure::new(Code::Busy, full)));
            Ok(None)
        })
    }

    /// Handles the peer's cancellation of one of its requests.
    ///
    /// # Errors
    /// Fails if no request ever had this id.
    pub(super) fn on_cancel(&self, id: u32) -> Result<(), String> {
        let served = self.with(|state| match state.served.get_mut(&id) {
            None => state.check_ended(id).map(|()| None),
            Some(Served { work: execution @ (Work::Holder | Work::Cancelled), .. }) => {
                *execution = Work::Cancelled;
                Ok(None)
            }
            Some(_) => Ok(state.take_served(id, None)),
        })?;
        if let Some(served) = served {
            served.stop();
        }
        Ok(())
    }
}

impl State {
    /// Removes an inbound request from the table. If a sequence number is given, it must match.
    fn take_served(&mut self, id: u32, number: Option<u64>) -> Option<Served> {
        let found = self.served.get(&id)?;
        if number.is_some_and(|number| number != found.number) {
            return None;
        }
        self.bodies -= found.size;
        self.served.remove(&id)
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
    pub(super) answer: Answer,
}

/// Ensures that a request gets exactly one reply.
pub(super) struct Answer {
    shared: Arc<Shared>,
    id: u32,
    number: u64,
    /// How many times the request has been forwarded or spawned.
    step: u32,
    open: bool,
}

impl Answer {
    fn give(&mut self, reply: Result<Bytes, Failure>) {
        self.open = false;
        let failed = |code, message: String| Failure { code, message, outcome: Outcome::Done };
        let reply = match reply {
            Ok(body) if body.len() > MAX_MESSAGE => {
                let message = format!("the reply is {} bytes long; the limit is {MAX_MESSAGE}", body.len());
                Err(failed(Code::TooLarge, message))
            }
            other => other,
        };
        let served = self.shared.with(|state| {
            let served = state.take_served(self.id, Some(self.number))?;
            if matches!(served.work, Work::Cancelled) {
                return None;
            }
            let reply = match reply {
                Ok(_) if state.is_busy() => {
                    Err(failed(Code::Busy, "the reply was dropped: too many replies are queued for sending".to_owned()))
                }
                other => other,
            };
            match reply {
                Ok(body) => state.push_reply(self.id, body),
                Err(failure) => state.push(Kind::Failed, self.id, &encode(&shortened(&failure))),
            }
            Some(served)
        });
        // Drop the entry outside the lock, because it may hold the last reference to another session.
        drop(served);
    }

    /// Starts the next attempt. The caller then registers what executes it.
    fn next_step(&mut self) -> Step {
        self.step += 1;
        Step { shared: Arc::clone(&self.shared), id: self.id, number: self.number, step: self.step }
    }
}

/// One attempt to execute a request, by forwarding it or by spawning a task.
struct Step {
    shared: Arc<Shared>,
    id: u32,
    number: u64,
    step: u32,
}

impl Step {
    /// Records what executes the request, or cancels the execution if the peer is no longer waiting. If this attempt
    /// has already failed and a later one has been recorded, the later one is kept.
    fn worked_on_by(&self, work: Work) {
        // The replaced value is returned so that it is dropped outside the lock.
        let (unwanted, _replaced) = self.shared.with(|state| {
            let served = state.served.get_mut(&self.id).filter(|served| served.number == self.number);
            match served {
                Some(Served { work: Work::Cancelled, .. }) => {
                    (Some(work), state.take_served(self.id, None).map(|served| served.work))
                }
                None => (Some(work), None),
                Some(served) if served.step < self.step => {
                    served.step = self.step;
                    (None, Some(std::mem::replace(&mut served.work, work)))
                }
                Some(_) => (None, Some(work)),
            }
        });
        if let Some(unwanted) = unwanted {
            unwanted.stop();
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if self.open {
            let message = "the request was dropped without a reply; its outcome is unknown";
            self.give(Err(Failure::unknown(Code::Internal, message)));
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
        self.answer.give(reply);
    }

    /// Spawns `work` as a task and replies with its result. The task is aborted if the peer stops waiting.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn spawn(mut self, work: impl Future<Output = Result<Bytes, Failure>> + Send + 'static) {
        let step = self.answer.next_step();
        // An async block would store `work` twice, and the future is moved several times before it runs.
        let task = TASKS.spawn(work.map(move |reply| self.reply(reply)));
        step.worked_on_by(Work::Task(task.abort_handle()));
    }

    /// Forwards the request over another session with its remaining timeout, and relays the reply. Needs no task or
    /// timer. On any failure, of that session or its peer, `on_failure` gets the request back. It must not block.
    pub fn forward(mut self, to: &Session, on_failure: impl FnOnce(Self, Failure) + Send + 'static) {
        let step = self.answer.next_step();
        let class = self.class.clone();
        let worker = self.worker;
        let id = self.id;
        let body = self.body.clone();
        let left = self.deadline.saturating_duration_since(Instant::now());
        let done = move |reply: Result<Bytes, Failure>| match reply {
            Ok(reply) => self.reply(Ok(reply)),
            Err(failure) => on_failure(self, failure),
        };
        if let Some(call) = to.0.call(Head { class: &class, worker, id }, &body, left, Box::new(done)) {
            step.worked_on_by(Work::Forwarded(Arc::clone(&to.0), call));
        }
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { class, worker, id, body, .. } = self;
        let mut shown = f.debug_struct("Request");
        shown.field("class", class).field("worker", worker).field("id", id).field("bytes", &body.len());
        shown.finish_non_exhaustive()
    }
}
