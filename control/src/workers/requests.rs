//! Requests to workers, on their way through this node.
//!
//! ```text
//! request of a client or a control node ─▶ route ─▶ forward over the session that leads to the worker ─▶ reply
//!                                            │ no session, or it ended before the reply
//!                                            └─▶ certainly not carried out: wait for the worker, and send it again
//! ```
//!
//! A request that may have been carried out is not sent again: the caller gets *unknown*. The `fanout` then asks the worker.

use super::route::{Hop, LOOK_AGAIN, Route, WorkerRouter};
use bytes::Bytes;
use longshore_transport::{Head, Request, Session};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId, Role, class};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Longest time that a request waits for a worker that will be back soon.
const WAIT: Duration = Duration::from_secs(15);
/// The reply leaves this long before the caller's deadline.
const MARGIN: Duration = Duration::from_millis(50);
/// Bytes of a request that is not long.
const SHORT: usize = 4 * 1024;

/// A request to a worker, kept so that it can be sent again.
#[derive(Debug, Clone)]
pub(crate) struct WorkerRequest {
    pub(crate) worker: NodeId,
    /// Names what is asked for, where the worker must know a repeat.
    pub(crate) id: RequestId,
    pub(crate) class: String,
    pub(crate) body: Bytes,
    pub(crate) hop: Hop,
    pub(crate) deadline: Instant,
}

/// Carries requests to workers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct WorkerRequests(WorkerRouter);

impl WorkerRequests {
    pub(crate) fn new(router: WorkerRouter) -> Self {
        Self(router)
    }

    /// Passes a request of a session on to the worker that it names.
    pub(crate) fn forward(&self, request: Request, hop: Hop) {
        let Some(worker) = request.worker else {
            return request.reply(Err(Failure::new(Code::Invalid, "this request names no worker")));
        };
        let requests = self.clone();
        match self.0.route(worker, hop) {
            Route::Found(session) if !must_wait(&request, &session) => {
                let used = session.clone();
                request.forward(&session, move |request, failure| match was_lost(&used, &failure) {
                    true => {
                        let again = WorkerRequest::of(&request, worker, hop);
                        request.spawn(async move { requests.retry(&again, Some(failure)).await });
                    }
                    false => request.reply(Err(failure)),
                });
            }
            Route::Found(_) | Route::Soon(_) => {
                let waiting = WorkerRequest::of(&request, worker, hop);
                request.spawn(async move { requests.send(&waiting).await });
            }
            Route::None(failure) => request.reply(Err(failure)),
        }
    }

    /// Sends a request to a worker; waits for a worker that will be back soon, within the deadline.
    ///
    /// # Errors
    /// [`Code::NotFound`] for an unknown worker, [`Code::NotConnected`] without session, [`Code::Timeout`], or the worker's own
    /// failure.
    pub(crate) async fn send(&self, request: &WorkerRequest) -> Result<Bytes, Failure> {
        self.retry(request, None).await
    }

    /// The boot of a worker, as far as known.
    pub(super) fn boot(&self, worker: NodeId) -> Option<RequestId> {
        self.0.boot(worker)
    }

    /// Sends a request, and again when it was lost on its way; `lost` says how that happened before.
    async fn retry(&self, request: &WorkerRequest, mut lost: Option<Failure>) -> Result<Bytes, Failure> {
        let mut until = request.deadline.min(Instant::now() + WAIT);
        loop {
            if let Some(failure) = lost {
                if failure.outcome != Outcome::NotDone && !may_repeat(&request.class) {
                    return Err(failure);
                }
                timeout_at(until, sleep(LOOK_AGAIN)).await.map_err(|_| failure)?;
            }
            let session = self.session(request, until).await?;
            let sent = Instant::now();
            let left = request.deadline.saturating_duration_since(sent);
            match session.request(request.head(), request.body.clone(), left).await {
                Err(failure) if was_lost(&session, &failure) => lost = Some(failure),
                answer => return answer,
            }
            // Only the time without a way counts: some answers take long.
            until = request.deadline.min(until + sent.elapsed());
        }
    }

    /// The session that leads to the worker; waits for one that should come soon.
    async fn session(&self, request: &WorkerRequest, until: Instant) -> Result<Session, Failure> {
        let begun = Instant::now();
        loop {
            // Ever more seldom: the thousands that wait must leave the processor to the workers that come back.
            let pause = (begun.elapsed() / 4).clamp(LOOK_AGAIN, 10 * LOOK_AGAIN);
            match self.0.route(request.worker, request.hop) {
                Route::Found(session) => return Ok(session),
                Route::None(failure) => return Err(failure),
                Route::Soon(failure) => timeout_at(until, sleep(pause)).await.map_err(|_| failure)?,
            }
        }
    }
}

impl WorkerRequest {
    fn of(request: &Request, worker: NodeId, hop: Hop) -> Self {
        let (class, body) = (request.class.clone(), request.body.clone());
        Self { worker, id: request.id, class, body, hop, deadline: request.deadline - MARGIN }
    }

    fn head(&self) -> Head<'_> {
        Head { class: &self.class, worker: Some(self.worker), id: self.id }
    }
}

/// Whether a request of this class may be sent again though it may have arrived: that does no harm.
fn may_repeat(class: &str) -> bool {
    [class::MORE, class::STOP, class::LOGS].contains(&class)
}

/// Whether a request waits until the session has room for it. Long ones do between control nodes: Raft's messages, which use the
/// same session, must not be held up by many of them.
fn must_wait(request: &Request, session: &Session) -> bool {
    session.peer().role == Role::Control && request.body.len() > SHORT
}

/// Whether a request failed with its session, or reached a node that does not own the worker; not by the worker itself.
fn was_lost(session: &Session, failure: &Failure) -> bool {
    let other_owner = failure.outcome == Outcome::NotDone && failure.code == Code::NotOwner;
    session.is_closed() || other_owner
}
