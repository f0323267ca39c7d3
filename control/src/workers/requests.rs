//! Sends and forwards requests to workers, and retries them when that is safe.
//!
//! ```text
//! request of a client or a control node ─▶ route ─▶ forward over the session that leads to the worker ─▶ reply
//!                                            │ no session, or it closed before the reply
//!                                            └─▶ certainly not executed: wait for the worker, and send it again
//! ```
//!
//! A request that may have been executed is not sent again: the caller gets the outcome *unknown*. `fanout` then
//! queries the worker for the job.

use super::route::{Hop, LOOK_AGAIN, Route, WorkerRouter};
use bytes::Bytes;
use longshore_transport::{Head, Request, Session};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId, Role, class};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The maximum time that a request waits for a worker that is expected to reconnect.
const WAIT: Duration = Duration::from_secs(15);
/// The reply is sent this long before the caller's deadline.
const MARGIN: Duration = Duration::from_millis(50);
/// Larger requests between control nodes wait for capacity. See [`must_wait`].
const SHORT: usize = 4 * 1024;

/// A request to a worker, in an owned form that can be sent again.
#[derive(Debug, Clone)]
pub(crate) struct WorkerRequest {
    pub(crate) worker: NodeId,
    /// Identifies the request, for classes in which the worker must recognize a retry.
    pub(crate) id: RequestId,
    pub(crate) class: String,
    pub(crate) body: Bytes,
    pub(crate) hop: Hop,
    pub(crate) deadline: Instant,
}

/// Delivers requests to workers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct WorkerRequests(WorkerRouter);

impl WorkerRequests {
    pub(crate) fn new(router: WorkerRouter) -> Self {
        Self(router)
    }

    /// Forwards a request that arrived over a session to the worker that it is addressed to.
    pub(crate) fn forward(&self, request: Request, hop: Hop) {
        let Some(worker) = request.worker else {
            return request.reply(Err(Failure::new(Code::Invalid, "this request is not addressed to a worker")));
        };
        let requests = self.clone();
        match self.0.route(worker, hop) {
            Route::Found(session) if !must_wait(&request, &session) => {
                let used_session = session.clone();
                request.forward(&session, move |request, failure| {
                    if was_lost(&used_session, &failure) {
                        let retry = WorkerRequest::of(&request, worker, hop);
                        request.spawn(async move { requests.retry(&retry, Some(failure)).await });
                    } else {
                        request.reply(Err(failure));
                    }
                });
            }
            Route::Found(_) | Route::Soon(_) => {
                let waiting = WorkerRequest::of(&request, worker, hop);
                request.spawn(async move { requests.send(&waiting).await });
            }
            Route::None(failure) => request.reply(Err(failure)),
        }
    }

    /// Sends a request to a worker. If the worker is expected to reconnect, waits for it within the deadline.
    ///
    /// # Errors
    /// [`Code::NotFound`] for an unknown worker, [`Code::NotConnected`] if it has no session, [`Code::Timeout`], or the
    /// worker's own failure.
    pub(crate) async fn send(&self, request: &WorkerRequest) -> Result<Bytes, Failure> {
        self.retry(request, None).await
    }

    /// The worker's boot id, if the state has one.
    pub(super) fn boot(&self, worker: NodeId) -> Option<RequestId> {
        self.0.boot(worker)
    }

    /// Sends a request, and retries it if it is lost in transit. `last_failure` is how an earlier attempt was lost.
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
            // Only the time without a route counts against the timeout, because some responses take long.
            until = request.deadline.min(until + sent.elapsed());
        }
    }

    /// Returns the session that leads to the worker, waiting for one if it is expected soon.
    async fn session(&self, request: &WorkerRequest, until: Instant) -> Result<Session, Failure> {
        let begun = Instant::now();
        loop {
            // Back off, so that thousands of waiting requests leave CPU time for the workers that reconnect.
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
        let class = request.class.clone();
        let body = request.body.clone();
        Self { worker, id: request.id, class, body, hop, deadline: request.deadline - MARGIN }
    }

    fn head(&self) -> Head<'_> {
        Head { class: &self.class, worker: Some(self.worker), id: self.id }
    }
}

/// Whether requests of this class can safely be sent again even if they may have arrived.
fn may_repeat(class: &str) -> bool {
    [class::MORE, class::STOP, class::LOGS].contains(&class)
}

/// Whether a request must wait until the session has capacity for it. Large requests between control nodes do, so that
/// they cannot delay the Raft messages that share the session.
fn must_wait(request: &Request, session: &Session) -> bool {
    session.peer().role == Role::Control && request.body.len() > SHORT
}

/// Whether a request failed because its session closed or it reached a node that does not own the worker, as opposed to
/// failing on the worker.
fn was_lost(session: &Session, failure: &Failure) -> bool {
    let other_owner = failure.outcome == Outcome::NotDone && failure.code == Code::NotOwner;
    session.is_closed() || other_owner
}
