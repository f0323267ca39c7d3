//! Requests of the peer: answered here, or forwarded to the peer of another session.
//!
//! ```text
//! caller ═▶ session A: served ── Forwarded ─▶ session B: calls ═▶ worker
//!        ◀═ reply ◀───────────── callback ──────────────────── ◀═ reply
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

/// Bytes of bodies for each request that may be in work. Control nodes allow each other more requests than a client has. So a
/// client whose worker hangs does not use up their limit, and the Raft group goes on.
const AVERAGE_BODY: usize = 64 * 1024;

/// A request of the peer that waits for its answer.
pub(super) struct Served {
    /// Tells it from an earlier one with the same id.
    number: u64,
    /// Bytes of its body.
    size: usize,
    work: Work,
    /// Which step `work` is: a request may be forwarded or spawned several times.
    step: u32,
}

/// Who works on a request, and must be stopped when the peer no longer waits.
enum Work {
    /// The holder of the [`Request`], who is not stopped.
    Holder,
    /// The same, and the peer no longer waits. The request counts until its holder is done, so that a peer that cancels its
    /// requests has no more of them in work.
    Cancelled,
    Task(AbortHandle),
    /// The peer of another session, as this call.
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
    /// The peer no longer waits.
    pub(super) fn stop(self) {
        self.work.stop();
    }
}

impl Shared {
    /// Takes in a request of the peer, or refuses it when there are too many. `None` after the end of the session.
    ///
    /// # Errors
    /// When the peer breaks the rules for ids.
    pub(super) fn on_request(self: &Arc<Self>, id: u32, size: usize) -> Result<Option<Answer>, String> {
        let limit = self.options.max_requests;
        self.with(|state| {
            if state.ending.is_some() {
                return Ok(None);
            }
            state.introduce(id)?;
            let full = if state.is_busy() {
                "too many replies wait to be sent; try again later".to_owned()
            } else if state.served.len() >= limit {
                format!("{limit} requests are in work; try again later")
            } else if state.bodies >= limit * AVERAGE_BODY {
                format!("requests of {} bytes are in work; try again later", state.bodies)
            } else if !state.count(&self.options.memory, self.peer.node, size) {
                "this node keeps too much for its peers; try again later".to_owned()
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

    /// The peer no longer waits for the answer to one of its requests.
    ///
    /// # Errors
    /// When there never was a request with this id.
    pub(super) fn on_cancel(&self, id: u32) -> Result<(), String> {
        let served = self.with(|state| match state.served.get_mut(&id) {
            None => state.check_ended(id).map(|()| None),
            Some(Served { work: work @ (Work::Holder | Work::Cancelled), .. }) => {
                *work = Work::Cancelled;
                Ok(None)
            }
            Some(_) => Ok(state.take_served(id, None)),
        })?;
        served.into_iter().for_each(Served::stop);
        Ok(())
    }
}

impl State {
    /// Takes a request of the peer out of the table; with a number, only that very one.
    fn take_served(&mut self, id: u32, number: Option<u64>) -> Option<Served> {
        let found = self.served.get(&id)?;
        if number.is_some_and(|number| number != found.number) {
            return None;
        }
        self.bodies -= found.size;
        self.served.remove(&id)
    }
}

/// A request of the peer. Dropped without a reply, it is answered as `internal`, outcome unknown.
pub struct Request {
    /// What kind of request.
    pub class: String,
    /// The worker whose apps shall answer; `None` for this node itself.
    pub worker: Option<NodeId>,
    /// Names the request in all its repeats; zero where its outcome is not asked for later.
    pub id: RequestId,
    /// What is asked.
    pub body: Bytes,
    /// Until when the peer waits, on this side's clock.
    pub deadline: Instant,
    pub(super) answer: Answer,
}

/// The duty to answer once.
pub(super) struct Answer {
    shared: Arc<Shared>,
    id: u32,
    number: u64,
    /// How often the request was forwarded or spawned.
    step: u32,
    open: bool,
}

impl Answer {
    fn give(&mut self, reply: Result<Bytes, Failure>) {
        self.open = false;
        let failed = |code, message: String| Failure { code, message, outcome: Outcome::Done };
        let reply = match reply {
            Ok(body) if body.len() > MAX_MESSAGE => {
                let message = format!("the reply has {} bytes; the limit is {MAX_MESSAGE}", body.len());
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
                    Err(failed(Code::Busy, "the reply was dropped: too many wait to be sent".to_owned()))
                }
                other => other,
            };
            match reply {
                Ok(body) => state.push_reply(self.id, body),
                Err(failure) => state.push(Kind::Failed, self.id, &encode(&shortened(&failure))),
            }
            Some(served)
        });
        // Outside of the lock: it may be the last that holds another session.
        drop(served);
    }

    /// Begins another step of the work. The result takes who works on it.
    fn next_step(&mut self) -> Step {
        self.step += 1;
        Step { shared: Arc::clone(&self.shared), id: self.id, number: self.number, step: self.step }
    }
}

/// One forwarding or one task of a request.
struct Step {
    shared: Arc<Shared>,
    id: u32,
    number: u64,
    step: u32,
}

impl Step {
    /// Notes who works on the request now, or stops them if the peer no longer waits. If this step has failed already and the
    /// next one has begun, the next one stays.
    fn worked_on_by(&self, work: Work) {
        // What is replaced is dropped outside of the lock.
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
        unwanted.into_iter().for_each(Work::stop);
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if self.open {
            let message = "the request was dropped without an answer; its outcome is unknown";
            self.give(Err(Failure::unknown(Code::Internal, message)));
        }
    }
}

impl Request {
    /// What the request is for.
    pub fn head(&self) -> Head<'_> {
        Head { class: &self.class, worker: self.worker, id: self.id }
    }

    /// Answers. Nothing happens when the peer no longer waits.
    pub fn reply(mut self, reply: Result<Bytes, Failure>) {
        self.answer.give(reply);
    }

    /// Answers with what `work` gives. It runs as a task, which is aborted when the peer no longer waits.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn spawn(mut self, work: impl Future<Output = Result<Bytes, Failure>> + Send + 'static) {
        let step = self.answer.next_step();
        // An async block would hold `work` twice, and a task is copied several times before it runs.
        let task = TASKS.spawn(work.map(move |reply| self.reply(reply)));
        step.worked_on_by(Work::Task(task.abort_handle()));
    }

    /// Passes the request on to the peer of `to`, with the time that is left, and its reply back. This takes no task and no
    /// timer. Every failure goes to `on_failure` with the request, be it of the session or of that peer; it must not block.
    pub fn forward(mut self, to: &Session, on_failure: impl FnOnce(Self, Failure) + Send + 'static) {
        let step = self.answer.next_step();
        let (class, worker, id, body) = (self.class.clone(), self.worker, self.id, self.body.clone());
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
