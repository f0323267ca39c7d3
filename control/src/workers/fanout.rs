//! Sends a request to many workers concurrently, and streams their responses as they arrive.
//!
//! ```text
//! FanOutRequest ─▶ FanOut ─┬─ JobPoller for a worker ── `ask`, `more` … ─▶ WorkerRequests ─▶ the worker's session
//!                          └─ JobPoller for another …
//!                                  └─▶ WorkerResponse, WorkerResponse …
//! ```
//!
//! A request is a handler's name and opaque bytes, which only `audit` interprets. The caller's reads provide
//! backpressure: each worker holds its next part until it is polled, so a slow caller costs one part per worker.
//! Dropping the response stream cancels the jobs on the workers.

mod audit;
mod conversation;

use super::requests::WorkerRequests;
use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use bytes::Bytes;
use conversation::{Asking, Conversation};
use futures_util::{Stream, StreamExt as _, stream};
use longshore_transport::Budget;
use longshore_wire::ask::{Ask, MIN_PART, service};
use longshore_wire::{Code, Failure, NodeId, RequestId, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The memory budget of all fan-outs on this node. One caller can use half of it. It also limits the requests in flight
/// to about 12,000: a session between control nodes allows 16,384, and other work needs some of them.
const MEMORY: usize = 48 * 1024 * 1024;
/// The memory limit of one fan-out. It allows 4,000 concurrent workers if the request body is small.
const SHARE: usize = 16 * 1024 * 1024;
const MAX_PART: usize = 64 * 1024;
/// The size limit of a response that is collected into one buffer.
const MAX_WHOLE: usize = 1024 * 1024;
/// The number of multi-part responses that one fan-out collects concurrently.
const LONG_ANSWERS: usize = 16;
/// An `exec` command may restart its worker or the network, so both sides tolerate a disconnect of this length.
const RESTART: Duration = Duration::from_secs(60);

/// A request to a set of workers.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) workers: Vec<NodeId>,
    /// The name of the worker's request handler, as in [`service`].
    pub(crate) service: &'static str,
    /// The encoded request, in the handler's own format.
    pub(crate) body: Vec<u8>,
    /// The caller's identity, for audit records and the memory budget.
    pub(crate) caller: String,
    /// The timeout for each worker.
    pub(crate) timeout: Duration,
    /// The maximum number of workers that run the request concurrently.
    pub(crate) batch: Option<usize>,
    /// For long jobs with little output: how long a started job continues while its worker is disconnected.
    pub(crate) away: Option<Duration>,
}

/// A part of one worker's response.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) worker: NodeId,
    pub(crate) event: Event,
}

/// The content of a [`Answer`].
#[derive(Debug)]
pub(crate) enum Event {
    /// A part of the response. More parts follow.
    Part(Bytes),
    /// The last part, or a failure whose outcome says whether the request was executed.
    End(Result<Bytes, Failure>),
}

/// Sends requests to sets of workers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct FanOut {
    group: Group,
    requests: WorkerRequests,
    lifecycle: Lifecycle,
    memory: Budget,
    id: Option<RequestId>,
}

impl FanOut {
    pub(crate) fn new(group: Group, requests: WorkerRequests, lifecycle: Lifecycle) -> Self {
        Self { group, requests, lifecycle, memory: Budget::new("requests to workers", MEMORY), id: None }
    }

    /// Returns a handle for a single request, whose result the workers store under `id`.
    pub(crate) fn with_id(&self, id: RequestId) -> Self {
        Self { id: Some(id), ..self.clone() }
    }

    /// Sends the request, and yields each part of each response as it arrives. Every worker's response ends with an
    /// [`Event::End`].
    ///
    /// # Errors
    /// [`Code::Busy`] if the memory budget for fan-outs is exhausted.
    pub(crate) fn ask(&self, question: Question) -> Result<impl Stream<Item = Answer> + Send + use<>, Failure> {
        let (conversations, parallel, mut outcomes) = self.start(question)?;
        let answers = conversations.map(|conversation| Box::pin(conversation.answers())).flatten_unordered(parallel);
        Ok(answers.inspect(move |answer| {
            if let (Some(outcomes), Event::End(result)) = (&mut outcomes, &answer.event) {
                outcomes.note(answer.worker, result);
            }
        }))
    }

    /// Sends the request, and yields each worker's complete response.
    ///
    /// # Errors
    /// See [`Self::ask`].
    pub(crate) fn ask_whole(
        &self,
        question: Question,
    ) -> Result<impl Stream<Item = (NodeId, Result<Bytes, Failure>)> + Send + use<>, Failure> {
        let (conversations, parallel, mut outcomes) = self.start(question)?;
        let long = Arc::new(Semaphore::new(LONG_ANSWERS));
        let whole = move |conversation: Conversation| conversation.whole(Arc::clone(&long));
        let answers = conversations.map(whole).buffer_unordered(parallel);
        Ok(answers.inspect(move |(worker, result)| {
            if let Some(outcomes) = &mut outcomes {
                outcomes.note(*worker, result);
            }
        }))
    }

    /// Reserves memory and writes the audit record. Returns a poller for each worker, how many of them may run
    /// concurrently, and the recorder of their outcomes.
    fn start(
        &self,
        question: Question,
    ) -> Result<(impl Stream<Item = Conversation> + Send + use<>, usize, Option<audit::Outcomes>), Failure> {
        let Question { workers, body, caller, batch, away, .. } = &question;
        let body_bytes = body.len();
        let memory_limited_workers = (SHARE / (MIN_PART + body_bytes)).max(1);
        let parallel = batch.unwrap_or(memory_limited_workers).min(memory_limited_workers).min(workers.len()).max(1);
        let max_part_bytes = if away.is_some() { MIN_PART } else { MAX_PART };
        let part = (SHARE / parallel).saturating_sub(body_bytes).clamp(MIN_PART, max_part_bytes);
        let memory = self.memory.open(caller, parallel * (part + body_bytes)).ok_or_else(|| {
            let message = "this control node has too many requests to workers in progress; try again later, or use another control node";
            Failure::new(Code::Busy, message)
        })?;
        // Exempt the account from idle eviction: every request has a deadline anyway.
        memory.works();
        let outcomes = audit::begin(&self.group, &question);
        let Question { workers, service, body, caller, timeout, away, .. } = question;
        let is_exec = [service::EXEC, service::EXEC_WITH_INPUT].contains(&service);
        let away = if is_exec { RESTART } else { away.unwrap_or_default() };
        let [timeout_ms, away_ms] = [timeout, away].map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let part = u32::try_from(part).expect("a part has at most 64 KiB");
        let ask = Ask { id: self.id, service: service.to_owned(), body, caller, timeout_ms, away_ms, part };
        let asking = Arc::new(Asking {
            requests: self.requests.clone(),
            lifecycle: self.lifecycle.clone(),
            body: encode(&ask).into(),
            part,
            timeout,
            away,
            _memory: memory,
        });
        let begin = move |worker| Conversation::new(Arc::clone(&asking), worker);
        let audited = outcomes.is_some().then(|| self.group.clone());
        let workers = stream::once(async move {
            // The job may take this node down, so its audit record must be on disk first.
            if let Some(group) = audited {
                group.audit().queue.saved().await;
            }
            stream::iter(workers)
        });
        Ok((Box::pin(workers).flatten().map(begin), parallel, outcomes))
    }
}
