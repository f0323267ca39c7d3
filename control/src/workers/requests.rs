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

use super::route::{Hop, ROUTE_POLL_INTERVAL, Route, WorkerRouter};
use bytes::Bytes;
use longshore_transport::{Head, Request, Session};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId, Role, class};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The maximum time that a request waits for a worker that is expected to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The reply is sent this long before the caller's deadline.
const DEADLINE_MARGIN: Duration = Duration::from_millis(50);
/// Larger requests between control nodes wait for capacity. See [`must_wait_for_capacity`].
const MAX_SMALL_REQUEST_BYTES: usize = 4 * 1024;

/// A request to a worker, in an owned form that can be sent again.
#[derive(Debug, Clone)]
pub(crate) struct WorkerRequest {
    pub(crate) worker: NodeId,
    /// Identifies the request, for classes in which the worker must recognize a retry.
    pub(crate) id: RequestId,
    /// The message class, which selects the worker's handler.
    pub(crate) class: String,
    pub(crate) body: Bytes,
    /// Whether the request may be forwarded to another control node.
    pub(crate) hop: Hop,
    pub(crate) deadline: Instant,
}

/// Sends requests to workers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct WorkerRequests(Arc<WorkerRouter>);

impl WorkerRequests {
    pub(crate) fn new(router: WorkerRouter) -> Self {
        Self(Arc::new(router))
    }

    /// Forwards a request that arrived over the session `from` to the worker that it is addressed to.
    pub(crate) fn forward(&self, from: &Session, request: Request, hop: Hop) {
        let Some(worker) = request.worker else {
            return request.reply(Err(Failure::new(Code::Invalid, "this request is not addressed to a worker")));
        };
        let requests = self.clone();
        if class::has_sealed_reply(&request.class) {
            let (queued, key) = (WorkerRequest::from_request(&request, worker, hop), from.peer().key.clone());
            return request.spawn(async move { Ok(key.seal(&requests.send(&queued).await?).into()) });
        }
        match self.0.route(worker, hop) {
            Route::Found(session) if !must_wait_for_capacity(&request, &session) => {
                let used_session = session.clone();
                request.forward(&session, move |request, failure| {
                    if was_lost(&used_session, &failure) {
                        let retry = WorkerRequest::from_request(&request, worker, hop);
                        request.spawn(async move { requests.send_with_retries(&retry, Some(failure)).await });
                    } else {
                        request.reply(Err(failure));
                    }
                });
            }
            Route::Found(_) | Route::Pending(_) => {
                let queued = WorkerRequest::from_request(&request, worker, hop);
                request.spawn(async move { requests.send(&queued).await });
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
        // A job is checked by its handler, because an upgrade is one too. Every release answers a ping.
        if ![class::ASK, class::MORE, class::STOP, class::ECHO].contains(&request.class.as_str()) {
            self.check_floor(request.worker)?;
        }
        self.send_with_retries(request, None).await
    }

    /// Refuses a worker that can only be upgraded.
    pub(crate) fn check_floor(&self, worker: NodeId) -> Result<(), Failure> {
        self.0.check_floor(worker)
    }

    /// The worker's boot id, if the state has one.
    pub(super) fn boot_id(&self, worker: NodeId) -> Option<RequestId> {
        self.0.boot_id(worker)
    }

    /// Sends a request, and retries it if it is lost in transit. `last_failure` is how an earlier attempt was lost.
    async fn send_with_retries(
        &self,
        request: &WorkerRequest,
        mut last_failure: Option<Failure>,
    ) -> Result<Bytes, Failure> {
        let mut route_deadline = request.deadline.min(Instant::now() + RECONNECT_TIMEOUT);
        loop {
            if let Some(failure) = last_failure {
                if failure.outcome != Outcome::NotDone && !is_idempotent(&request.class) {
                    return Err(failure);
                }
                timeout_at(route_deadline, sleep(ROUTE_POLL_INTERVAL)).await.map_err(|_| failure)?;
            }
            let session = self.wait_for_session(request, route_deadline).await?;
            let sent_at = Instant::now();
            let remaining = request.deadline.saturating_duration_since(sent_at);
            match session.request(request.head(), request.body.clone(), remaining).await {
                Err(failure) if was_lost(&session, &failure) => last_failure = Some(failure),
                Ok(sealed) if class::has_sealed_reply(&request.class) => {
                    let opened = session.peer().key.open(&sealed).map(|reply| Bytes::copy_from_slice(&reply));
                    return opened.ok_or_else(|| Failure::new(Code::Corrupt, "cannot decrypt the worker's response"));
                }
                result => return result,
            }
            // Only the time without a route counts against the timeout, because some responses take long.
            route_deadline = request.deadline.min(route_deadline + sent_at.elapsed());
        }
    }

    /// Returns the session that leads to the worker, waiting for one if it is expected soon.
    async fn wait_for_session(&self, request: &WorkerRequest, route_deadline: Instant) -> Result<Session, Failure> {
        let started_at = Instant::now();
        loop {
            // Back off, so that thousands of waiting requests leave CPU time for the workers that reconnect.
            let delay = (started_at.elapsed() / 4).clamp(ROUTE_POLL_INTERVAL, 10 * ROUTE_POLL_INTERVAL);
            match self.0.route(request.worker, request.hop) {
                Route::Found(session) => return Ok(session),
                Route::None(failure) => return Err(failure),
                Route::Pending(failure) => timeout_at(route_deadline, sleep(delay)).await.map_err(|_| failure)?,
            }
        }
    }
}

impl WorkerRequest {
    fn from_request(request: &Request, worker: NodeId, hop: Hop) -> Self {
        let class = request.class.clone();
        let body = request.body.clone();
        Self { worker, id: request.id, class, body, hop, deadline: request.deadline - DEADLINE_MARGIN }
    }

    /// Returns the message header with which this request is sent.
    fn head(&self) -> Head<'_> {
        Head { class: &self.class, worker: Some(self.worker), id: self.id }
    }
}

/// Whether requests of this class can safely be sent again even if they may have arrived.
fn is_idempotent(class: &str) -> bool {
    [class::MORE, class::STOP, class::LOGS, class::USAGE, class::PROJECTS, class::IMPORT].contains(&class)
}

/// Whether a request must wait until the session has capacity for it. Large requests between control nodes do, so that
/// they cannot delay the Raft messages that share the session.
fn must_wait_for_capacity(request: &Request, session: &Session) -> bool {
    session.peer().role == Role::Control && request.body.len() > MAX_SMALL_REQUEST_BYTES
}

/// Whether a request failed because its session closed or it reached a node that does not own the worker, as opposed to
/// failing on the worker.
fn was_lost(session: &Session, failure: &Failure) -> bool {
    let is_wrong_owner = failure.outcome == Outcome::NotDone && failure.code == Code::NotOwner;
    session.is_closed() || is_wrong_owner
}
