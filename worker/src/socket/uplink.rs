//! A task's way to the cluster: the session with the owner.
//!
//! A call waits for a session, and is repeated when its session is lost. All repeats have the same [`WriteId`], so the cluster
//! carries the write out once. A task notices a new owner only by a slower answer.

use super::known_keys::{KnownKeys, Scope, scope_of};
use super::run_state::FENCE;
use crate::log_index::LogIndex;
use bytes::Bytes;
use longshore_http::kv::{Cached, Store};
use longshore_transport::{Backoff, Session};
use longshore_wire::data::{Removal, RemovalAction};
use longshore_wire::kv::{Consistency, KvAnswer, KvReply, KvRequest, WriteId};
use longshore_wire::schedule::TickClaim;
use longshore_wire::task::TaskSpec;
use longshore_wire::topic::TopicReply;
use longshore_wire::worker::{TaskKv, TaskTopic, TopicAnswer};
use longshore_wire::{Code, Failure, Outcome, RequestId, TaskId, class, decode, encode};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use ulid::Ulid;

/// How long a call waits for a session.
const SESSION_WAIT: Duration = Duration::from_secs(10);
/// How long a call may take with all its repeats.
const DEADLINE: Duration = Duration::from_secs(30);
/// Calls of one task at a time. The session must keep room for leases, reports and other tasks.
const CALLS: usize = 128;
/// Pauses between repeats.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The session with the owner, or why there is none.
pub(crate) type CurrentSession = Result<Session, String>;

/// The key-value store as one task sees it.
#[derive(Clone)]
pub(super) struct TaskStore {
    pub(super) uplink: Uplink,
    pub(super) task: TaskId,
    calls: Arc<Semaphore>,
    known_keys: Arc<KnownKeys>,
    scope: Scope,
}

impl TaskStore {
    pub(super) fn new(uplink: Uplink, spec: &TaskSpec, known_keys: Arc<KnownKeys>) -> Self {
        let (task, calls) = (spec.task.clone(), Arc::new(Semaphore::new(CALLS)));
        Self { uplink, task, calls, known_keys, scope: scope_of(spec) }
    }

    /// Takes a place for a call, and gives it an id unless the task has.
    pub(super) async fn admit(&self, id: Option<WriteId>) -> Result<(SemaphorePermit<'_>, WriteId), Failure> {
        let busy =
            |_| Failure::new(Code::Busy, format!("this task has {CALLS} requests and watches under way already"));
        let place = timeout_at(Instant::now() + DEADLINE, self.calls.acquire()).await.map_err(busy)?;
        let write = match id {
            Some(id) => id,
            None => {
                // A new session brings a recent log index. With an old one the cluster could not tell whether this is a repeat.
                self.uplink.session(Instant::now() + DEADLINE).await?;
                WriteId { id: RequestId::from(Ulid::generate()), since: self.uplink.index.last() }
            }
        };
        Ok((place.expect("the semaphore is never closed"), write))
    }
}

impl Store for TaskStore {
    async fn request(&self, id: Option<WriteId>, request: KvRequest) -> Result<KvReply, Failure> {
        let (_place, write) = self.admit(id).await?;
        let (task, fence) = (self.task.clone(), FENCE.try_get().ok());
        let send = |request| self.uplink.call(TaskKv { task, fence, write: Some(write), request });
        self.known_keys.observe(&self.scope, request, send).await
    }

    async fn cached(&self, key: &str) -> Result<Cached, Failure> {
        let request = KvRequest::Get { key: key.to_owned(), consistency: Consistency::Linearizable };
        let body = encode(&TaskKv { task: self.task.clone(), fence: FENCE.try_get().ok(), write: None, request });
        let (uplink, calls) = (self.uplink.clone(), Arc::clone(&self.calls));
        // One attempt: the copy answers in place of a repeat.
        let cluster = async move {
            let deadline = Instant::now() + DEADLINE;
            let busy = |_| Failure::new(Code::Busy, "this task has too many requests under way");
            let _place = timeout_at(deadline, calls.acquire()).await.map_err(busy)?;
            let KvAnswer { index, reply } = uplink.attempt(class::KV, body.into(), deadline).await?;
            uplink.index.note(index);
            Ok(reply)
        };
        self.known_keys.read(&self.scope, key, self.uplink.is_connected().then_some(cluster)).await
    }
}

/// Calls the present owner. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Uplink {
    session: watch::Receiver<CurrentSession>,
    index: LogIndex,
    session_wait: Duration,
}

impl Uplink {
    /// Uses the sessions of the link.
    pub(crate) const fn new(session: watch::Receiver<CurrentSession>, index: LogIndex) -> Self {
        Self { session, index, session_wait: SESSION_WAIT }
    }

    #[cfg(test)]
    pub(crate) fn with_session_wait(self, session_wait: Duration) -> Self {
        Self { session_wait, ..self }
    }

    /// The last log index in an answer of the cluster.
    pub(super) fn index(&self) -> u64 {
        self.index.last()
    }

    /// Whether there is a session now.
    pub(super) fn is_connected(&self) -> bool {
        is_live(&self.session.borrow())
    }

    /// Carries out a KV request. Repeats it, within 30 s, when the session is lost or the cluster is busy.
    ///
    /// # Errors
    /// The last failure. Its outcome is *unknown* when any attempt may have been carried out.
    pub(crate) async fn call(&self, request: TaskKv) -> Result<KvReply, Failure> {
        let body = Bytes::from(encode(&request));
        let KvAnswer { index, reply } = retry(|deadline| self.attempt(class::KV, body.clone(), deadline)).await?;
        self.index.note(index);
        Ok(reply)
    }

    /// The same for a topic.
    pub(super) async fn call_topic(&self, request: &TaskTopic) -> Result<TopicReply, Failure> {
        let body = Bytes::from(encode(request));
        let TopicAnswer { index, reply } = retry(|deadline| self.attempt(class::TOPIC, body.clone(), deadline)).await?;
        self.index.note(index);
        Ok(reply)
    }

    /// Asks the owner for something else, once.
    ///
    /// # Errors
    /// The owner's failure; [`Code::NotConnected`] without a session.
    pub(super) async fn ask(&self, class: &str, body: Vec<u8>) -> Result<Bytes, Failure> {
        let deadline = Instant::now() + DEADLINE;
        let session = self.session(deadline).await?;
        session.request(class, body, deadline.saturating_duration_since(Instant::now())).await
    }

    /// Asks the cluster whether a leased task may run a tick.
    ///
    /// # Errors
    /// [`Code::Conflict`] when it may not; any other failure leaves that open.
    pub(crate) async fn claim_tick(&self, claim: &TickClaim) -> Result<(), Failure> {
        retry(|_| self.ask(class::CLAIM_TICK, encode(claim))).await.map(drop)
    }

    /// The removals of these apps; none without an answer.
    pub(crate) async fn removals(&self, apps: &BTreeSet<String>) -> Vec<Removal> {
        if apps.is_empty() {
            return Vec::new();
        }
        match self.ask(class::REMOVALS, encode(apps)).await {
            Ok(answer) => decode(&answer).unwrap_or_default(),
            // An owner of release 0.1.0 knows only names.
            Err(failure) if matches!(failure.code, Code::NotFound | Code::Unsupported | Code::Forbidden) => {
                let answer = self.ask(class::REMOVED_APPS, encode(apps)).await.unwrap_or_default();
                let removed = decode::<Vec<String>>(&answer).unwrap_or_default().into_iter();
                removed
                    .map(|app| Removal { app, revision: 0, action: RemovalAction::SetAside, redeployed: false })
                    .collect()
            }
            Err(_) => Vec::new(),
        }
    }

    async fn attempt<A: DeserializeOwned>(&self, class: &str, body: Bytes, deadline: Instant) -> Result<A, Failure> {
        let session = self.session(deadline).await?;
        let reply = session.request(class, body, deadline.saturating_duration_since(Instant::now())).await?;
        decode(&reply).map_err(|error| Failure::unknown(Code::Internal, format!("the owner's answer: {error}")))
    }

    pub(super) async fn session(&self, deadline: Instant) -> Result<Session, Failure> {
        let until = deadline.min(Instant::now() + self.session_wait);
        let mut session = self.session.clone();
        let not_connected = |text: String| Failure::new(Code::NotConnected, text);
        match timeout_at(until, session.wait_for(is_live)).await {
            Ok(Ok(live)) => live.clone().map_err(not_connected),
            Ok(Err(_)) => Err(not_connected("this worker is stopping".to_owned())),
            Err(_) => {
                let seconds = self.session_wait.as_secs();
                Err(not_connected(format!("no connection to the cluster for {seconds} s; try again later")))
            }
        }
    }
}

/// Repeats a call, within 30 s, when the session is lost or the cluster is busy.
pub(super) async fn retry<T, F: Future<Output = Result<T, Failure>>>(
    attempt: impl Fn(Instant) -> F,
) -> Result<T, Failure> {
    let deadline = Instant::now() + DEADLINE;
    let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    let mut is_unknown = false;
    loop {
        let failure = match attempt(deadline).await {
            Ok(reply) => return Ok(reply),
            Err(failure) => failure,
        };
        is_unknown |= failure.outcome == Outcome::Unknown;
        let next = Instant::now() + backoff.next();
        if !may_pass(failure.code) || next >= deadline {
            let outcome = match failure.outcome {
                // This attempt was refused on its way, which says nothing about an earlier one.
                Outcome::NotDone if is_unknown && !is_decided(failure.code) => Outcome::Unknown,
                outcome => outcome,
            };
            return Err(Failure { outcome, ..failure });
        }
        tracing::debug!(%failure, "repeating a request");
        sleep_until(next).await;
    }
}

fn is_live(session: &CurrentSession) -> bool {
    session.as_ref().is_ok_and(|session| !session.is_closed())
}

/// Whether the key-value store itself has refused the request. It refuses every repeat alike.
const fn is_decided(code: Code) -> bool {
    matches!(code, Code::Invalid | Code::NotFound | Code::Conflict | Code::TooLarge)
}

/// Whether the connection or the present state of the cluster is to blame, so that a repeat may succeed.
pub(super) const fn may_pass(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::NotOwner | Code::StaleEpoch | Code::NoQuorum | Code::Busy | Code::Timeout)
}
