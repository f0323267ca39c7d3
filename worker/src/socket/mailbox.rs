//! Queues requests for the running tasks of an app, and provides the routes through which tasks receive and reply to
//! them.
//!
//! ```text
//! request ─▶ queue ─▶ GET /v1/requests ─▶ task ─▶ POST /v1/requests/ID/reply ─▶ response
//! ```
//!
//! A task that is being replaced receives no more requests. They stay queued for its successor.

use super::App;
use axum::extract::State;
use bytes::Bytes;
use longshore_api::kv::Encoding;
use longshore_api::socket::{self, IncomingRequest, ReplyQuery};
use longshore_api::{Json, Raw};
use longshore_http::{Input, Problem, Reply, Routes};
use longshore_wire::ask::AppRequest;
use longshore_wire::{Code, Failure, Outcome, RequestId, TaskId};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use ulid::Ulid;

/// A task's long poll returns an empty response after this time, and the task polls again.
const POLL: Duration = Duration::from_secs(30);
/// A task that has been ready for this long without ever polling is assumed not to handle requests.
const FIRST_POLL: Duration = Duration::from_secs(3);
/// How often a queued request checks whether any task can still receive it. Also the long poll timeout for a task that
/// is not accepting requests.
const LOOK: Duration = Duration::from_millis(250);
/// An undelivered request fails this long before its timeout, while its outcome is still certain to be *not done*.
const MARGIN: Duration = Duration::from_millis(50);
/// Limits for one app's queued and in-progress requests, and for the total size of their bodies. This is half of the
/// worker's job capacity, so that a paused app cannot starve the others.
const MAX_WAITING: usize = 256;
const MAX_BYTES: usize = 8 * 1024 * 1024;
const MAX_REPLY: usize = 1024 * 1024;

/// The request queue for all tasks on this worker. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Mailbox(Arc<Inner>);

/// Whether a task accepts requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intake {
    /// The task accepts requests, although it is not ready yet.
    Starting,
    Ready,
    /// Requests stay queued, because the task is paused or its next run will receive them.
    Later,
    /// The task will not accept requests again.
    Never,
}

struct Inner {
    state: Mutex<Waiting>,
    /// Notified when a request is queued or a task's intake state changes.
    arrived: Notify,
    /// Notified when a task may have finished draining.
    news: Arc<Notify>,
}

#[derive(Default)]
struct Waiting {
    tasks: BTreeMap<TaskId, Taker>,
    requests: VecDeque<Pending>,
}

struct Taker {
    app: String,
    intake: Intake,
    since: Instant,
    /// Whether any run of the task has polled for a request.
    has_polled: bool,
}

struct Pending {
    id: RequestId,
    request: AppRequest,
    taken_by: Option<TaskId>,
    answer: oneshot::Sender<Result<Bytes, Failure>>,
}

/// Registers a task as a recipient of requests until it is dropped.
pub(crate) struct Reachable {
    mailbox: Mailbox,
    task: TaskId,
}

impl Reachable {
    pub(crate) fn set(&self, app: &str, intake: Intake) {
        let mut waiting = self.mailbox.waiting();
        let Some(taker) = waiting.tasks.get_mut(&self.task) else { return };
        if taker.intake != intake || taker.app != app {
            taker.app = app.to_owned();
            taker.intake = intake;
            taker.since = Instant::now();
            self.mailbox.0.arrived.notify_waiters();
            self.mailbox.0.news.notify_one();
        }
    }

    /// Whether the task is not accepting requests and has replied to all that it received.
    pub(crate) fn is_drained(&self) -> bool {
        self.mailbox.waiting().is_drained(&self.task)
    }

    /// Fails the requests that the task has received, because the run that would reply to them has exited.
    pub(crate) fn run_ended(&self) {
        self.mailbox.waiting().requests.retain(|pending| pending.taken_by.as_ref() != Some(&self.task));
    }
}

impl Drop for Reachable {
    fn drop(&mut self) {
        self.mailbox.waiting().tasks.remove(&self.task);
        self.run_ended();
    }
}

/// Removes a request from the queue when its caller stops waiting.
struct Asking<'a>(&'a Mailbox, RequestId);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.remove(&mut self.0.waiting(), |pending| pending.id == self.1);
    }
}

impl Mailbox {
    pub(super) fn new(news: Arc<Notify>) -> Self {
        Self(Arc::new(Inner { state: Mutex::default(), arrived: Notify::new(), news }))
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a task, which does not accept requests yet.
    pub(crate) fn open(&self, task: &TaskId) -> Reachable {
        let taker = Taker { app: String::new(), intake: Intake::Never, since: Instant::now(), has_polled: false };
        self.waiting().tasks.insert(task.clone(), taker);
        Reachable { mailbox: self.clone(), task: task.clone() }
    }

    /// Queues a request, which a task must receive within `delivery_timeout`, and waits for the reply.
    ///
    /// # Errors
    /// [`Code::NotFound`] if no task can receive it, [`Code::Timeout`] if none did in time, or the task's own error.
    pub(crate) async fn ask(&self, request: AppRequest, time: Duration) -> Result<Bytes, Failure> {
        let id = RequestId::from(Ulid::generate());
        let begun = Instant::now();
        let (reply_sender, mut reply_receiver) = oneshot::channel();
        self.waiting().add(Pending { id, request, taken_by: None, answer: reply_sender })?;
        let _remove_on_drop = Asking(self, id);
        self.0.arrived.notify_waiters();
        loop {
            let left = (time - MARGIN.min(time / 10)).saturating_sub(begun.elapsed());
            self.waiting().withdraw_if_hopeless(id, left)?;
            let wait = if left.is_zero() { POLL } else { left.min(LOOK) };
            if let Ok(reply) = timeout(wait, &mut reply_receiver).await {
                let message = "the task that received the request exited without replying";
                return reply.unwrap_or_else(|_| Err(Failure::unknown(Code::Unavailable, message)));
            }
        }
    }

    /// Waits for a task's next request. A task that is being stopped waits only briefly, so that it can exit.
    async fn next(&self, task: &TaskId) -> Option<(RequestId, AppRequest)> {
        let begun = Instant::now();
        loop {
            let mut arrived = pin!(self.0.arrived.notified());
            arrived.as_mut().enable();
            if let Some(next) = self.waiting().take(task) {
                return Some(next);
            }
            let patience = if self.waiting().is_open(task) { POLL } else { LOOK };
            timeout_at(begun + patience, arrived).await.ok()?;
        }
    }

    fn remove(&self, waiting: &mut Waiting, is_it: impl Fn(&Pending) -> bool) -> Option<Pending> {
        let pending = waiting.requests.remove(waiting.requests.iter().position(is_it)?)?;
        if pending.taken_by.as_ref().is_some_and(|task| waiting.is_drained(task)) {
            self.0.news.notify_one();
        }
        Some(pending)
    }

    fn answer(&self, id: RequestId, task: &TaskId, reply: Result<Bytes, Failure>) -> Result<(), Failure> {
        let is_it = |pending: &Pending| pending.id == id && pending.taken_by.as_ref() == Some(task);
        let Some(pending) = self.remove(&mut self.waiting(), is_it) else {
            let message = "this task has no such request; its caller is no longer waiting";
            return Err(Failure::new(Code::NotFound, message));
        };
        // The caller may have just disconnected.
        let _ = pending.answer.send(reply);
        Ok(())
    }
}

impl Pending {
    fn is_for(&self, task: &TaskId, taker: &Taker) -> bool {
        self.request.app == taker.app && self.request.task.as_ref().is_none_or(|target| target == task)
    }
}

impl Waiting {
    fn is_open(&self, task: &TaskId) -> bool {
        self.tasks.get(task).is_some_and(|taker| matches!(taker.intake, Intake::Starting | Intake::Ready))
    }

    fn is_drained(&self, task: &TaskId) -> bool {
        !self.is_open(task) && self.requests.iter().all(|pending| pending.taken_by.as_ref() != Some(task))
    }

    /// Removes and fails an undelivered request if no task can receive it in the remaining time.
    fn withdraw_if_hopeless(&mut self, id: RequestId, left: Duration) -> Result<(), Failure> {
        let found = self.requests.iter().find(|pending| pending.id == id && pending.taken_by.is_none());
        let Some(pending) = found else { return Ok(()) };
        let AppRequest { app, task, name, .. } = &pending.request;
        let mut takers = self
            .tasks
            .iter()
            .filter(|(task, taker)| taker.intake != Intake::Never && pending.is_for(task, taker))
            .peekable();
        let may_poll =
            |taker: &Taker| taker.has_polled || taker.intake != Intake::Ready || taker.since.elapsed() < FIRST_POLL;
        let failure = if takers.peek().is_none() {
            let message = match task {
                Some(task) => format!("task '{task}' of app '{app}' is not running on this worker"),
                None => format!(
                    "no task of app '{app}' is running on this worker, and request '{name}' has no command of its own; see `longshore app show {app}` and `longshore task list`"
                ),
            };
            Failure::new(Code::NotFound, message)
        } else if !pending.request.declared && !takers.any(|(_, taker)| may_poll(taker)) {
            let message = format!(
                "app '{app}' has no command for request '{name}', and its task on this worker does not poll for requests (GET /v1/requests); see `longshore app show {app}`"
            );
            Failure::new(Code::NotFound, message)
        } else if left.is_zero() {
            let message = format!(
                "no task of app '{app}' accepted the request in time: the task is busy, paused or not started yet"
            );
            Failure::new(Code::Timeout, message)
        } else {
            return Ok(());
        };
        self.requests.retain(|pending| pending.id != id);
        Err(failure)
    }

    fn add(&mut self, pending: Pending) -> Result<(), Failure> {
        let of_app = || self.requests.iter().filter(|other| other.request.app == pending.request.app);
        let bytes: usize = of_app().map(|other| other.request.body.len()).sum();
        if of_app().count() >= MAX_WAITING || bytes + pending.request.body.len() > MAX_BYTES {
            return Err(Failure::new(
                Code::Busy,
                "too many requests are queued for this app on this worker; try again later",
            ));
        }
        self.requests.push_back(pending);
        Ok(())
    }

    fn take(&mut self, task: &TaskId) -> Option<(RequestId, AppRequest)> {
        self.tasks.get_mut(task)?.has_polled = true;
        if !self.is_open(task) {
            return None;
        }
        let taker = self.tasks.get(task)?;
        let pending =
            self.requests.iter_mut().find(|pending| pending.taken_by.is_none() && pending.is_for(task, taker))?;
        pending.taken_by = Some(task.clone());
        Some((pending.id, pending.request.clone()))
    }
}

/// Adds the request routes to a task's socket.
pub(super) fn routes(routes: Routes<App>) -> Routes<App> {
    routes.add(socket::NEXT_REQUEST, next).add_limited(socket::REPLY, MAX_REPLY, reply)
}

async fn next(State(app): State<App>, _: Input<0>) -> Result<Reply<Json<Option<IncomingRequest>>>, Problem> {
    // A connection left over from a finished run must not receive requests meant for its successor.
    let next = tokio::select! {
        biased;
        () = app.stop.cancelled() => None,
        next = app.mailbox.next(&app.spec.task) => next,
    };
    let Some((id, request)) = next else { return Ok(Reply::none()) };
    let (body, body_base64) = match Encoding::encode(request.body) {
        (text, Encoding::Utf8) => (Some(text), None),
        (text, Encoding::Base64) => (None, Some(text)),
    };
    Ok(Reply::json(&Some(IncomingRequest { id: id.to_string(), name: request.name, body, body_base64 })))
}

async fn reply(State(app): State<App>, input: Input<1, ReplyQuery, Bytes>) -> Result<Reply<Raw>, Problem> {
    let Input { path: [id], query: ReplyQuery { failed }, body, .. } = input;
    let id = id.parse().map_err(|error| Problem::invalid(format!("invalid request id: {error}")))?;
    let reply = if failed {
        let message = String::from_utf8_lossy(&body).into_owned();
        Err(Failure { code: Code::Internal, message, outcome: Outcome::Done })
    } else {
        Ok(body)
    };
    app.mailbox.answer(id, &app.spec.task, reply)?;
    Ok(Reply::stream(()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::Digest;

    fn request(task: Option<&str>) -> AppRequest {
        AppRequest {
            size: None,
            declared: false,
            app_removed: 0,
            app: "a".into(),
            version: 1,
            digest: Digest([0; 32]),
            runtime: "exec".into(),
            name: "state".into(),
            entry: Vec::new(),
            task: task.map(|task| TaskId(task.into())),
            body: b"request body".to_vec(),
        }
    }

    fn ready(mailbox: &Mailbox, task: &str) -> Reachable {
        let registration = mailbox.open(&TaskId(task.into()));
        registration.set(&task[..1], Intake::Ready);
        registration
    }

    #[tokio::test]
    async fn request_reaches_only_the_addressed_task_and_only_it_can_reply() {
        let mailbox = Mailbox::new(Arc::default());
        let [one, two, _other] = ["a-1", "a-2", "b-1"].map(|task| ready(&mailbox, task));
        let working = async {
            assert!(timeout(Duration::from_millis(20), mailbox.next(&one.task)).await.is_err());
            let (id, received) = mailbox.next(&two.task).await.unwrap();
            assert_eq!(received.body, b"request body");
            assert!(mailbox.answer(id, &one.task, Ok(Bytes::new())).is_err());
            mailbox.answer(id, &two.task, Ok("reply".into())).unwrap();
        };
        let (reply, ()) = tokio::join!(mailbox.ask(request(Some("a-2")), POLL), working);
        assert_eq!(reply.unwrap(), "reply");
    }

    #[tokio::test]
    async fn request_waits_for_the_next_run_and_fails_if_it_exits_without_replying() {
        let mailbox = Mailbox::new(Arc::default());
        let open = ready(&mailbox, "a-1");
        let working = async {
            let (id, _) = mailbox.next(&open.task).await.unwrap();
            open.set("a", Intake::Later);
            assert!(mailbox.next(&open.task).await.is_none() && !open.is_drained());
            mailbox.answer(id, &open.task, Ok("old".into())).unwrap();
            assert!(open.is_drained());
            open.run_ended();
            open.set("a", Intake::Starting);
            mailbox.next(&open.task).await.unwrap();
            open.run_ended();
        };
        let (first, second, ()) =
            tokio::join!(mailbox.ask(request(None), POLL), mailbox.ask(request(None), POLL), working);
        assert_eq!(first.unwrap(), "old");
        assert_eq!(second.unwrap_err().outcome, Outcome::Unknown);
        assert!(mailbox.waiting().requests.is_empty());
    }

    #[tokio::test]
    async fn undelivered_request_is_reported_as_not_done() {
        let mailbox = Mailbox::new(Arc::default());
        let failure =
            async |limit| mailbox.ask(request(None), limit).await.map_err(|error| (error.code, error.outcome));
        assert_eq!(failure(POLL).await, Err((Code::NotFound, Outcome::NotDone)));
        let open = ready(&mailbox, "a-1");
        mailbox.waiting().tasks.get_mut(&open.task).unwrap().since -= FIRST_POLL;
        assert_eq!(failure(POLL).await, Err((Code::NotFound, Outcome::NotDone)));
        open.set("a", Intake::Later);
        assert_eq!(failure(MARGIN).await, Err((Code::Timeout, Outcome::NotDone)));
    }
}
