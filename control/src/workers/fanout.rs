//! Asks many workers at once, and gives their answers as they come.
//!
//! ```text
//! Question ─▶ FanOut ─┬─ Conversation with a worker ── ask, more … ─▶ WorkerRequests ─▶ its session, here or at its owner
//!                     └─ Conversation with another …
//!                              └─▶ Answer, Answer …
//! ```
//!
//! It carries a service's name and bytes, which only `audit` interprets. Nothing moves unless the caller takes the answers:
//! each worker keeps its next part until then, so a slow caller costs one part for each worker. Who drops the answers ends the work
//! at the workers.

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

/// Bytes that this node keeps for all questions. One caller can have half of it. It also limits the requests that are under way
/// to some 12,000: a session with a control node takes 16,384, and other work needs some of them.
const MEMORY: usize = 48 * 1024 * 1024;
/// Most bytes for one question: 4,000 workers at a time, if the question itself is short.
const SHARE: usize = 16 * 1024 * 1024;
/// Most bytes of a part.
const MAX_PART: usize = 64 * 1024;
/// Longest answer that is given as a whole.
const MAX_WHOLE: usize = 1024 * 1024;
/// Answers of more than one part that are put together at a time, for one question.
const LONG_ANSWERS: usize = 16;
/// A command may restart its worker or the network, so both sides wait this long for each other.
const RESTART: Duration = Duration::from_secs(60);

/// What workers are asked.
#[derive(Debug)]
pub(crate) struct Question {
    /// Whom.
    pub(crate) workers: Vec<NodeId>,
    /// The service that answers; the worker's `services` know them.
    pub(crate) service: &'static str,
    /// What the service understands.
    pub(crate) body: Vec<u8>,
    /// Who asks, for the logs and the budget.
    pub(crate) caller: String,
    /// Time for each worker.
    pub(crate) timeout: Duration,
    /// Most workers that are asked at a time.
    pub(crate) batch: Option<usize>,
    /// For long jobs that say little: once begun, one goes on while its worker is cut off for so long.
    pub(crate) away: Option<Duration>,
}

/// A part of a worker's answer.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) worker: NodeId,
    pub(crate) event: Event,
}

/// What has come.
#[derive(Debug)]
pub(crate) enum Event {
    /// Some bytes; more follow.
    Part(Bytes),
    /// The last bytes, or why there are none. The failure says whether the request was carried out.
    End(Result<Bytes, Failure>),
}

/// Asks workers. Cheap to clone.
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
        Self { group, requests, lifecycle, memory: Budget::new("questions to workers", MEMORY), id: None }
    }

    /// For one request, whose result the workers keep under this id.
    pub(crate) fn with_id(&self, id: RequestId) -> Self {
        Self { id: Some(id), ..self.clone() }
    }

    /// Asks, and gives each part of each answer as it comes. Every worker's answer has an [`Event::End`].
    ///
    /// # Errors
    /// [`Code::Busy`] when too many questions are under way.
    pub(crate) fn ask(&self, question: Question) -> Result<impl Stream<Item = Answer> + Send + use<>, Failure> {
        let (conversations, parallel, mut outcomes) = self.conversations(question)?;
        let answers = conversations.map(|conversation| Box::pin(conversation.answers())).flatten_unordered(parallel);
        Ok(answers.inspect(move |answer| {
            if let (Some(outcomes), Event::End(result)) = (&mut outcomes, &answer.event) {
                outcomes.note(answer.worker, result);
            }
        }))
    }

    /// Asks, and gives each worker's answer as a whole.
    ///
    /// # Errors
    /// See [`Self::ask`].
    pub(crate) fn ask_whole(
        &self,
        question: Question,
    ) -> Result<impl Stream<Item = (NodeId, Result<Bytes, Failure>)> + Send + use<>, Failure> {
        let (conversations, parallel, mut outcomes) = self.conversations(question)?;
        let long = Arc::new(Semaphore::new(LONG_ANSWERS));
        let whole = move |conversation: Conversation| conversation.whole(Arc::clone(&long));
        let answers = conversations.map(whole).buffer_unordered(parallel);
        Ok(answers.inspect(move |(worker, result)| outcomes.iter_mut().for_each(|all| all.note(*worker, result))))
    }

    /// A conversation with each worker, and how many of them may run at a time.
    fn conversations(
        &self,
        question: Question,
    ) -> Result<(impl Stream<Item = Conversation> + Send + use<>, usize, Option<audit::Outcomes>), Failure> {
        let Question { workers, body, caller, batch, away, .. } = &question;
        let length = body.len();
        let most = (SHARE / (MIN_PART + length)).max(1);
        let parallel = batch.unwrap_or(most).min(most).min(workers.len()).max(1);
        let most = if away.is_some() { MIN_PART } else { MAX_PART };
        let part = (SHARE / parallel).saturating_sub(length).clamp(MIN_PART, most);
        let memory = self.memory.open(caller, parallel * (part + length)).ok_or_else(|| {
            let message = "this control node is asking too many workers already; try again later, or use another one";
            Failure::new(Code::Busy, message)
        })?;
        // Never closed for others: each question has a deadline.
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
            // The job may take this node down, so its record goes to disk first.
            if let Some(group) = audited {
                group.audit().queue.saved().await;
            }
            stream::iter(workers)
        });
        Ok((Box::pin(workers).flatten().map(begin), parallel, outcomes))
    }
}
