//! Requests that wait for a running task of their app, and the routes through which tasks take and answer them.
//!
//! ```text
//! ask ─▶ waits ─▶ GET /v1/requests ─▶ task ─▶ POST /v1/requests/ID/reply ─▶ answer
//! ```
//!
//! A task that is being replaced gets no more requests; they wait for its successor.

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

/// A task that asks for a request gets an empty answer after this time, and asks again.
const POLL: Duration = Duration::from_secs(30);
/// A task that has been ready for this long and has never asked for a request takes none.
const FIRST_POLL: Duration = Duration::from_secs(3);
/// How often a waiting request looks whether a task can still take it, and how long a task that gets none waits for that answer.
const LOOK: Duration = Duration::from_millis(250);
/// A request that no task has taken fails this long before its time is over, while it is still certain that nothing was done.
const MARGIN: Duration = Duration::from_millis(50);
/// Requests to one app that may wait, or be in work, and bytes of their bodies. Half of what the worker takes, so that a paused app
/// leaves room for the others.
const MAX_WAITING: usize = 256;
const MAX_BYTES: usize = 8 * 1024 * 1024;
/// Longest answer, in bytes.
const MAX_REPLY: usize = 1024 * 1024;

/// The requests of all tasks on this worker. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Mailbox(Arc<Inner>);

/// Whether a task gets requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intake {
    /// Yes, though it is not ready yet.
    Starting,
    Ready,
    /// They wait: it is paused, or its next run takes them.
    Later,
    /// It ends for good.
    Never,
}

struct Inner {
    state: Mutex<Waiting>,
    /// A request has come, or a task's intake has changed.
    arrived: Notify,
    /// A task may be drained.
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
    /// Whether any of its runs has asked for a request.
    has_polled: bool,
}

struct Pending {
    id: RequestId,
    request: AppRequest,
    taken_by: Option<TaskId>,
    answer: oneshot::Sender<Result<Bytes, Failure>>,
}

/// A task that requests can wait for, until this is dropped.
pub(crate) struct Reachable {
    mailbox: Mailbox,
    task: TaskId,
}

impl Reachable {
    pub(crate) fn set(&self, app: &str, intake: Intake) {
        let mut waiting = self.mailbox.waiting();
        let Some(taker) = waiting.tasks.get_mut(&self.task) else { return };
        if taker.intake != intake || taker.app != app {
            (taker.app, taker.intake, taker.since) = (app.to_owned(), intake, Instant::now());
            self.mailbox.0.arrived.notify_waiters();
            self.mailbox.0.news.notify_one();
        }
    }

    /// Whether it gets no requests now, and has answered all.
    pub(crate) fn is_drained(&self) -> bool {
        self.mailbox.waiting().is_drained(&self.task)
    }

    /// The requests that it has taken will get no answer.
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

/// A request whose caller waits, until this is dropped.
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

    /// Adds a task, which gets no requests yet.
    pub(crate) fn open(&self, task: &TaskId) -> Reachable {
        let taker = Taker { app: String::new(), intake: Intake::Never, since: Instant::now(), has_polled: false };
        self.waiting().tasks.insert(task.clone(), taker);
        Reachable { mailbox: self.clone(), task: task.clone() }
    }

    /// Asks a task, which must take the request within `time`, and waits for its answer.
    ///
    /// # Errors
    /// [`Code::NotFound`] when no task can take it, [`Code::Timeout`] when none has; or what the task answers.
    pub(crate) async fn ask(&self, request: AppRequest, time: Duration) -> Result<Bytes, Failure> {
        let (id, begun) = (RequestId::from(Ulid::generate()), Instant::now());
        let (answer, mut answered) = oneshot::channel();
        self.waiting().add(Pending { id, request, taken_by: None, answer })?;
        let _asking = Asking(self, id);
        self.0.arrived.notify_waiters();
        loop {
            let left = (time - MARGIN.min(time / 10)).saturating_sub(begun.elapsed());
            self.waiting().withdraw_if_hopeless(id, left)?;
            if let Ok(answer) = timeout(if left.is_zero() { POLL } else { left.min(LOOK) }, &mut answered).await {
                let ended = "the task that had taken the request has ended without an answer";
                return answer.unwrap_or_else(|_| Err(Failure::unknown(Code::Unavailable, ended)));
            }
        }
    }

    /// The next request for a task. One that is being stopped is not kept waiting, so that it can end.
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

    fn answer(&self, id: RequestId, task: &TaskId, answer: Result<Bytes, Failure>) -> Result<(), Failure> {
        let is_it = |pending: &Pending| pending.id == id && pending.taken_by.as_ref() == Some(task);
        let Some(pending) = self.remove(&mut self.waiting(), is_it) else {
            let message = "this task has no such request; its caller no longer waits";
            return Err(Failure::new(Code::NotFound, message));
        };
        // The caller may have gone just now.
        let _ = pending.answer.send(answer);
        Ok(())
    }
}

impl Pending {
    fn is_for(&self, task: &TaskId, taker: &Taker) -> bool {
        self.request.app == taker.app && self.request.task.as_ref().is_none_or(|wanted| wanted == task)
    }
}

impl Waiting {
    fn is_open(&self, task: &TaskId) -> bool {
        self.tasks.get(task).is_some_and(|taker| matches!(taker.intake, Intake::Starting | Intake::Ready))
    }

    fn is_drained(&self, task: &TaskId) -> bool {
        !self.is_open(task) && self.requests.iter().all(|pending| pending.taken_by.as_ref() != Some(task))
    }

    /// Removes a request that no task has taken or will take in the time that is left.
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
                Some(task) => format!("task '{task}' of app '{app}' does not run on this worker"),
                None => format!(
                    "no task of app '{app}' runs on this worker, and request '{name}' has no program of its own; see `longshore app show {app}` and `longshore task list`"
                ),
            };
            Failure::new(Code::NotFound, message)
        } else if !pending.request.declared && !takers.any(|(_, taker)| may_poll(taker)) {
            let message = format!(
                "app '{app}' has no program for request '{name}', and its task here takes no requests (GET /v1/requests); see `longshore app show {app}`"
            );
            Failure::new(Code::NotFound, message)
        } else if left.is_zero() {
            let message =
                format!("no task of app '{app}' has taken the request in time: it is busy, paused or not started yet");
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
                "too many requests wait for this app on this worker; try again later",
            ));
        }
        self.requests.push_back(pending);
        Ok(())
    }

    fn take(&mut self, task: &TaskId) -> Option<(RequestId, AppRequest)> {
        self.tasks.get_mut(task)?.has_polled = true;
        let taker = self.tasks.get(task).filter(|_| self.is_open(task))?;
        let pending =
            self.requests.iter_mut().find(|pending| pending.taken_by.is_none() && pending.is_for(task, taker))?;
        pending.taken_by = Some(task.clone());
        Some((pending.id, pending.request.clone()))
    }
}

/// The routes of a task's socket.
pub(super) fn routes(routes: Routes<App>) -> Routes<App> {
    routes.add(socket::NEXT_REQUEST, next).add_limited(socket::REPLY, MAX_REPLY, reply)
}

async fn next(State(app): State<App>, _: Input<0>) -> Result<Reply<Json<Option<IncomingRequest>>>, Problem> {
    // A connection of a run that has ended must not take what is meant for its successor.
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
    let id = id.parse().map_err(|error| Problem::invalid(format!("the request's id: {error}")))?;
    let answer = match failed {
        true => {
            let message = String::from_utf8_lossy(&body).into_owned();
            Err(Failure { code: Code::Internal, message, outcome: Outcome::Done })
        }
        false => Ok(body),
    };
    app.mailbox.answer(id, &app.spec.task, answer)?;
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
            body: b"question".to_vec(),
        }
    }

    fn ready(mailbox: &Mailbox, task: &str) -> Reachable {
        let open = mailbox.open(&TaskId(task.into()));
        open.set(&task[..1], Intake::Ready);
        open
    }

    #[tokio::test]
    async fn a_request_reaches_the_task_that_is_meant_and_only_that_one_answers() {
        let mailbox = Mailbox::new(Arc::default());
        let [one, two, _other] = ["a-1", "a-2", "b-1"].map(|task| ready(&mailbox, task));
        let working = async {
            assert!(timeout(Duration::from_millis(20), mailbox.next(&one.task)).await.is_err());
            let (id, asked) = mailbox.next(&two.task).await.unwrap();
            assert_eq!(asked.body, b"question");
            assert!(mailbox.answer(id, &one.task, Ok(Bytes::new())).is_err());
            mailbox.answer(id, &two.task, Ok("answer".into())).unwrap();
        };
        let (answer, ()) = tokio::join!(mailbox.ask(request(Some("a-2")), POLL), working);
        assert_eq!(answer.unwrap(), "answer");
    }

    #[tokio::test]
    async fn a_request_waits_for_the_successor_and_fails_when_that_ends_without_an_answer() {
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
    async fn a_request_that_no_task_takes_is_not_done() {
        let mailbox = Mailbox::new(Arc::default());
        let failure = async |time| mailbox.ask(request(None), time).await.map_err(|it| (it.code, it.outcome));
        assert_eq!(failure(POLL).await, Err((Code::NotFound, Outcome::NotDone)));
        let open = ready(&mailbox, "a-1");
        mailbox.waiting().tasks.get_mut(&open.task).unwrap().since -= FIRST_POLL;
        assert_eq!(failure(POLL).await, Err((Code::NotFound, Outcome::NotDone)));
        open.set("a", Intake::Later);
        assert_eq!(failure(MARGIN).await, Err((Code::Timeout, Outcome::NotDone)));
    }
}
