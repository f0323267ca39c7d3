//! Queues requests for the running tasks of an app.
//!
//! ```text
//! request ─▶ queue ─▶ GET /v1/requests ─▶ task ─▶ POST /v1/requests/ID/reply ─▶ response
//! ```
//!
//! A task that is being replaced receives no more requests. They stay queued for its successor.

mod routes;

pub(super) use routes::routes;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use longshore_wire::job::AppRequest;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure, RequestId, TaskId};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use ulid::Ulid;

/// A task's long poll returns an empty response after this time, and the task polls again.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// A task that has been ready for this long without ever polling is assumed not to handle requests.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a queued request checks whether any task can still receive it. Also the long poll timeout for a task that
/// is not accepting requests.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// An undispatched request fails this long before its timeout, while its outcome is still certain to be *not done*.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(50);
/// The maximum number of queued and in-progress requests of one app. This is half of the worker's job capacity, so that
/// a paused app cannot starve the others.
const MAX_REQUESTS_PER_APP: usize = 256;
/// The maximum total size of the bodies of one app's queued requests.
const MAX_BODY_BYTES_PER_APP: usize = 8 * 1024 * 1024;
/// The chunks of a reply that wait for its caller.
const REPLY_QUEUE_CAPACITY: usize = 2;

/// A chunk of a reply, its end, or the task's error.
type ReplyChunk = Result<Option<Bytes>, Failure>;

/// The body of a request.
pub(crate) struct RequestBody {
    pub(crate) first: Bytes,
    /// The further chunks of a long body. An error means that the request was cancelled.
    pub(crate) rest: Option<BoxStream<'static, io::Result<Bytes>>>,
}

impl RequestBody {
    pub(crate) fn into_stream(self) -> BoxStream<'static, io::Result<Bytes>> {
        stream::iter([Ok(self.first)]).chain(stream::iter(self.rest).flatten()).boxed()
    }
}

/// The request queue for all tasks on this worker. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Mailbox(Arc<Inner>);

/// Whether a task accepts requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IntakeState {
    /// The task accepts requests, although it is not ready yet.
    Starting,
    /// The task is ready and accepts requests.
    Ready,
    /// Requests stay queued, because the task is paused or its next run will receive them.
    Deferred,
    /// The task will not accept requests again.
    Closed,
}

/// The state that all clones of a `Mailbox` share.
struct Inner {
    state: Mutex<MailboxState>,
    /// Wakes the tasks' long polls when a request is queued, or when a task starts or stops accepting requests.
    poll_wakeup: Notify,
    /// Wakes the lanes that wait for a poll.
    lane_wakeup: Notify,
    /// Notified when a task may have finished draining.
    supervisor_wakeup: Arc<Notify>,
}

/// The tasks that can receive requests, and the requests that await a reply.
#[derive(Default)]
struct MailboxState {
    tasks: BTreeMap<TaskId, Recipient>,
    requests: VecDeque<PendingRequest>,
}

/// A task that is registered to receive its app's requests.
struct Recipient {
    app: String,
    flow: String,
    partitions: Vec<u32>,
    /// The number of its polls that are waiting.
    polls: usize,
    /// Whether the task currently accepts requests.
    intake: IntakeState,
    /// When the task's `IntakeState`, which says whether it accepts requests, last changed.
    intake_changed_at: Instant,
    /// Whether any run of the task has polled for a request.
    has_polled: bool,
}

/// A request to an app that is queued or being handled by a task.
struct PendingRequest {
    id: RequestId,
    request: Arc<AppRequest>,
    /// Set until the task has taken it.
    body: Option<RequestBody>,
    /// The task that is handling the request. `None` while the request is queued.
    dispatched_to: Option<TaskId>,
    /// Set until the task starts to reply.
    reply: Option<mpsc::Sender<ReplyChunk>>,
    /// Tells the task when the caller no longer waits.
    ended: DropGuard,
}

/// Registers a task as a recipient of requests until it is dropped.
pub(crate) struct MailboxRegistration {
    mailbox: Mailbox,
    task: TaskId,
}

impl MailboxRegistration {
    /// Sets which requests the task gets, and whether it currently accepts any. `partitions` are those that its
    /// process knows of.
    pub(crate) fn set_intake(&self, spec: &TaskSpec, partitions: &BTreeMap<u32, u64>, intake: IntakeState) {
        let mut state = self.mailbox.state();
        let Some(recipient) = state.tasks.get_mut(&self.task) else { return };
        let is_same_task = (&recipient.app, &recipient.flow) == (&spec.app, &spec.flow)
            && recipient.partitions.iter().eq(partitions.keys());
        if recipient.intake != intake || !is_same_task {
            recipient.app.clone_from(&spec.app);
            recipient.flow.clone_from(&spec.flow);
            recipient.partitions = partitions.keys().copied().collect();
            recipient.intake = intake;
            recipient.intake_changed_at = Instant::now();
            self.mailbox.0.poll_wakeup.notify_waiters();
            self.mailbox.0.supervisor_wakeup.notify_one();
        }
    }

    /// Whether the task is not accepting requests and has replied to all that it received.
    pub(crate) fn is_drained(&self) -> bool {
        self.mailbox.state().is_drained(&self.task)
    }

    /// Fails the requests that the task has received, because the run that would reply to them has exited.
    pub(crate) fn fail_in_flight(&self) {
        self.mailbox.state().requests.retain(|pending| pending.dispatched_to.as_ref() != Some(&self.task));
    }
}

impl Drop for MailboxRegistration {
    fn drop(&mut self) {
        self.mailbox.state().tasks.remove(&self.task);
        self.fail_in_flight();
    }
}

/// The reply to a request that a task has received. Dropping it cancels the request.
pub(crate) struct PendingReply<'a> {
    mailbox: &'a Mailbox,
    id: RequestId,
    chunks: mpsc::Receiver<ReplyChunk>,
    first: Option<ReplyChunk>,
}

impl PendingReply<'_> {
    /// Returns the next chunk, or `None` at the end.
    pub(crate) async fn next_chunk(&mut self) -> ReplyChunk {
        if let Some(first) = self.first.take() {
            return first;
        }
        let message = "the task that received the request exited without replying";
        self.chunks.recv().await.unwrap_or_else(|| Err(Failure::unknown(Code::Unavailable, message)))
    }
}

impl Drop for PendingReply<'_> {
    fn drop(&mut self) {
        self.mailbox.remove(self.id);
    }
}

/// Counts a task's poll as waiting until it is dropped.
struct WaitingPoll<'a>(&'a Mailbox, &'a TaskId);

impl Drop for WaitingPoll<'_> {
    fn drop(&mut self) {
        if let Some(recipient) = self.0.state().tasks.get_mut(self.1) {
            recipient.polls = recipient.polls.saturating_sub(1);
        }
    }
}

impl Mailbox {
    pub(super) fn new(supervisor_wakeup: Arc<Notify>) -> Self {
        Self(Arc::new(Inner {
            state: Mutex::default(),
            poll_wakeup: Notify::new(),
            lane_wakeup: Notify::new(),
            supervisor_wakeup,
        }))
    }

    fn state(&self) -> MutexGuard<'_, MailboxState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a task, which does not accept requests yet.
    pub(crate) fn register(&self, task: &TaskId) -> MailboxRegistration {
        let recipient = Recipient {
            app: String::new(),
            flow: String::new(),
            partitions: Vec::new(),
            polls: 0,
            intake: IntakeState::Closed,
            intake_changed_at: Instant::now(),
            has_polled: false,
        };
        self.state().tasks.insert(task.clone(), recipient);
        MailboxRegistration { mailbox: self.clone(), task: task.clone() }
    }

    /// Queues a request, and waits until a task has received it, which must be within `dispatch_timeout`.
    ///
    /// # Errors
    /// [`Code::NotFound`] if no task can receive it, or [`Code::Timeout`] if none did in time.
    pub(crate) async fn send_request(
        &self,
        request: &Arc<AppRequest>,
        body: RequestBody,
        dispatch_timeout: Duration,
    ) -> Result<PendingReply<'_>, Failure> {
        let id = RequestId::from(Ulid::generate());
        let deadline = Instant::now() + dispatch_timeout - TIMEOUT_MARGIN.min(dispatch_timeout / 10);
        let (sender, chunks) = mpsc::channel(REPLY_QUEUE_CAPACITY);
        let (request, ended) = (Arc::clone(request), CancellationToken::new().drop_guard());
        self.state().add(PendingRequest {
            id,
            request,
            body: Some(body),
            dispatched_to: None,
            reply: Some(sender),
            ended,
        })?;
        let mut reply = PendingReply { mailbox: self, id, chunks, first: None };
        self.0.poll_wakeup.notify_waiters();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if !self.state().check_queued(id, remaining)? {
                return Ok(reply);
            }
            if let Ok(first) = timeout(remaining.min(RECHECK_INTERVAL), reply.next_chunk()).await {
                reply.first = Some(first);
                return Ok(reply);
            }
        }
    }

    /// The number of waiting polls that would receive this request at once.
    pub(crate) fn free_polls(&self, request: &AppRequest) -> usize {
        let state = self.state();
        if state.of_app(&request.app).count() >= MAX_REQUESTS_PER_APP {
            return 0;
        }
        let recipients = state.tasks.iter().filter(|(task, it)| it.gets(task, request) && state.is_accepting(task));
        let free = |(task, recipient): (&TaskId, &Recipient)| {
            let queued =
                state.requests.iter().filter(|it| it.dispatched_to.is_none() && recipient.gets(task, &it.request));
            recipient.polls.saturating_sub(queued.count())
        };
        recipients.map(free).sum()
    }

    /// Waits until a task would receive this request at once.
    pub(crate) async fn wait_for_poll(&self, request: &AppRequest) {
        self.wait_until(|| self.free_polls(request) > 0).await;
    }

    /// Waits until a task for this request has polled at least once.
    pub(crate) async fn wait_for_recipient(&self, request: &AppRequest) {
        self.wait_until(|| self.state().tasks.iter().any(|(task, it)| it.has_polled && it.gets(task, request))).await;
    }

    async fn wait_until(&self, holds: impl Fn() -> bool) {
        loop {
            let wakeup = self.0.lane_wakeup.notified();
            if holds() {
                return;
            }
            wakeup.await;
        }
    }

    /// Waits for a task's next request, and returns its id, name and body. A task that is being stopped waits only
    /// briefly, so that it can exit.
    async fn next_request(&self, task: &TaskId) -> Option<(RequestId, String, RequestBody)> {
        let started_at = Instant::now();
        loop {
            let wakeup = self.0.poll_wakeup.notified();
            let poll_timeout = {
                let mut state = self.state();
                if let Some(next) = state.dispatch_next(task) {
                    return Some(next);
                }
                if let Some(recipient) = state.tasks.get_mut(task) {
                    recipient.polls += 1;
                }
                if state.is_accepting(task) { LONG_POLL_TIMEOUT } else { RECHECK_INTERVAL }
            };
            let _waiting = WaitingPoll(self, task);
            self.0.lane_wakeup.notify_waiters();
            timeout_at(started_at + poll_timeout, wakeup).await.ok()?;
        }
    }

    /// Removes a request. Wakes the supervisor if that completes a task's drain.
    fn remove(&self, id: RequestId) {
        let mut state = self.state();
        let position = state.requests.iter().position(|pending| pending.id == id);
        let task = position.and_then(|position| state.requests.remove(position)?.dispatched_to);
        if task.is_some_and(|task| state.is_drained(&task)) {
            self.0.supervisor_wakeup.notify_one();
        }
        self.0.lane_wakeup.notify_waiters();
    }

    /// Gives access to a request, if it was dispatched to this task and its caller still waits.
    fn with_request<T>(
        &self,
        id: RequestId,
        task: &TaskId,
        access: impl FnOnce(&mut PendingRequest) -> T,
    ) -> Option<T> {
        let mut state = self.state();
        state.requests.iter_mut().find(|it| it.id == id && it.dispatched_to.as_ref() == Some(task)).map(access)
    }
}

impl Recipient {
    /// Whether a request is addressed to this task.
    fn gets(&self, task: &TaskId, request: &AppRequest) -> bool {
        request.app == self.app
            && request.flow.as_ref().is_none_or(|flow| *flow == self.flow)
            && request.task.as_ref().is_none_or(|target| target == task)
            && request.partition.is_none_or(|partition| self.partitions.contains(&partition))
    }
}

impl MailboxState {
    fn is_accepting(&self, task: &TaskId) -> bool {
        self.tasks
            .get(task)
            .is_some_and(|recipient| matches!(recipient.intake, IntakeState::Starting | IntakeState::Ready))
    }

    /// Whether the task is not accepting requests and has replied to all that it received.
    fn is_drained(&self, task: &TaskId) -> bool {
        !self.is_accepting(task) && self.requests.iter().all(|pending| pending.dispatched_to.as_ref() != Some(task))
    }

    fn of_app(&self, app: &str) -> impl Iterator<Item = &PendingRequest> {
        self.requests.iter().filter(move |pending| pending.request.app == app)
    }

    /// Returns whether a request is still queued. Removes and fails it if no task can receive it in the remaining time.
    fn check_queued(&mut self, id: RequestId, remaining: Duration) -> Result<bool, Failure> {
        let undispatched = self.requests.iter().find(|pending| pending.id == id && pending.dispatched_to.is_none());
        let Some(pending) = undispatched else { return Ok(false) };
        let AppRequest { app, task, name, .. } = &*pending.request;
        let mut recipients = self
            .tasks
            .iter()
            .filter(|(task, recipient)| {
                recipient.intake != IntakeState::Closed && recipient.gets(task, &pending.request)
            })
            .peekable();
        let may_poll = |recipient: &Recipient| {
            recipient.has_polled
                || recipient.intake != IntakeState::Ready
                || recipient.intake_changed_at.elapsed() < FIRST_POLL_TIMEOUT
        };
        let failure = if recipients.peek().is_none() {
            let message = match task {
                Some(task) => format!("task '{task}' of app '{app}' is not running on this worker"),
                None => format!(
                    "no task of app '{app}' is running on this worker, and request '{name}' has no handler command; see `longshore app show {app}` and `longshore task list`"
                ),
            };
            Failure::new(Code::NotFound, message)
        } else if !pending.request.declared && !recipients.any(|(_, recipient)| may_poll(recipient)) {
            let message = format!(
                "app '{app}' has no command for request '{name}', and its task on this worker does not poll for requests (GET /v1/requests); see `longshore app show {app}`"
            );
            Failure::new(Code::NotFound, message)
        } else if remaining.is_zero() {
            let message = format!(
                "no task of app '{app}' accepted the request in time: the task is busy, paused or not started yet"
            );
            Failure::new(Code::Timeout, message)
        } else {
            return Ok(true);
        };
        self.requests.retain(|pending| pending.id != id);
        Err(failure)
    }

    /// Queues a request, unless its app has reached the limit for the number or size of pending requests.
    fn add(&mut self, pending: PendingRequest) -> Result<(), Failure> {
        let same_app = || self.of_app(&pending.request.app);
        let bodies = same_app().chain([&pending]).filter(|it| it.dispatched_to.is_none()).flat_map(|it| &it.body);
        let bytes: usize = bodies.map(|body| body.first.len()).sum();
        if same_app().count() >= MAX_REQUESTS_PER_APP || bytes > MAX_BODY_BYTES_PER_APP {
            return Err(Failure::new(
                Code::Busy,
                "too many requests are queued for this app on this worker; try again later",
            ));
        }
        self.requests.push_back(pending);
        Ok(())
    }

    /// Assigns the oldest matching queued request to a task, if the task accepts requests.
    fn dispatch_next(&mut self, task: &TaskId) -> Option<(RequestId, String, RequestBody)> {
        self.tasks.get_mut(task)?.has_polled = true;
        if !self.is_accepting(task) {
            return None;
        }
        let recipient = self.tasks.get(task)?;
        let pending = self
            .requests
            .iter_mut()
            .find(|pending| pending.dispatched_to.is_none() && recipient.gets(task, &pending.request))?;
        pending.dispatched_to = Some(task.clone());
        Some((pending.id, pending.request.name.clone(), pending.body.take()?))
    }
}

#[cfg(test)]
mod tests;
