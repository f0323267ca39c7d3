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
mod job_poller;

pub(crate) use audit::record_app_request;

use super::requests::WorkerRequests;
use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use job_poller::{FanOutContext, JobPoller};
use longshore_transport::Budget;
use longshore_wire::job::{JobRequest, MIN_PART_BYTES, handler};
use longshore_wire::{Code, Failure, NodeId, RequestId, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The memory budget of all fan-outs on this node. One caller can use half of it. It also limits the requests in flight
/// to about 12,000: a session between control nodes allows 16,384, and other work needs some of them.
const MEMORY_BUDGET_BYTES: usize = 48 * 1024 * 1024;
/// The memory limit of one fan-out. It allows 4,000 concurrent workers if the request body is small.
const MAX_BYTES_PER_FANOUT: usize = 16 * 1024 * 1024;
/// The maximum size of one part of a worker's response.
const MAX_PART_BYTES: usize = 64 * 1024;
/// The size limit of a response that is collected into one buffer.
const MAX_COLLECTED_BYTES: usize = 1024 * 1024;
/// The number of multi-part responses that one fan-out collects concurrently.
const MAX_CONCURRENT_COLLECTS: usize = 16;
/// An `exec` command may restart its worker or the network, so both sides tolerate a disconnect of this length.
const EXEC_DISCONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// A request to a set of workers.
#[derive(Debug)]
pub(crate) struct FanOutRequest {
    pub(crate) workers: Vec<NodeId>,
    /// The name of the worker's request handler, as in [`handler`].
    pub(crate) handler: &'static str,
    /// The encoded request, in the handler's own format.
    pub(crate) body: Vec<u8>,
    /// The caller's identity, for audit records and the memory budget.
    pub(crate) caller: String,
    /// The timeout for each worker.
    pub(crate) timeout: Duration,
    /// The maximum number of workers that run the request concurrently.
    pub(crate) max_concurrency: Option<usize>,
    /// For long jobs with little output: how long a started job continues while its worker is disconnected.
    pub(crate) disconnect_timeout: Option<Duration>,
}

/// A part of one worker's response.
#[derive(Debug)]
pub(crate) struct WorkerResponse {
    pub(crate) worker: NodeId,
    pub(crate) event: ResponseEvent,
}

/// The content of a [`WorkerResponse`].
#[derive(Debug)]
pub(crate) enum ResponseEvent {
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
    /// The memory budget that all fan-outs on this node share.
    memory: Budget,
    /// The id under which the workers store the result, if `with_id` has set one.
    id: Option<RequestId>,
}

impl FanOut {
    pub(crate) fn new(group: Group, requests: WorkerRequests, lifecycle: Lifecycle) -> Self {
        Self { group, requests, lifecycle, memory: Budget::new("requests to workers", MEMORY_BUDGET_BYTES), id: None }
    }

    /// Returns a handle for a single request, whose result the workers store under `id`.
    pub(crate) fn with_id(&self, id: RequestId) -> Self {
        Self { id: Some(id), ..self.clone() }
    }

    /// Sends the request, and yields each part of each response as it arrives. Every worker's response ends with a
    /// [`ResponseEvent::End`].
    ///
    /// # Errors
    /// [`Code::Busy`] if the memory budget for fan-outs is exhausted.
    pub(crate) fn stream_responses(
        &self,
        request: FanOutRequest,
    ) -> Result<impl Stream<Item = WorkerResponse> + Send + use<>, Failure> {
        let (pollers, concurrency, mut outcomes) = self.start(request)?;
        let responses = pollers.map(|poller| Box::pin(poller.into_stream())).flatten_unordered(concurrency);
        Ok(responses.inspect(move |response| {
            if let (Some(outcomes), ResponseEvent::End(result)) = (&mut outcomes, &response.event) {
                outcomes.add(response.worker, result);
            }
        }))
    }

    /// Sends the request, and yields each worker's complete response.
    ///
    /// # Errors
    /// See [`Self::stream_responses`].
    pub(crate) fn collect_responses(
        &self,
        request: FanOutRequest,
    ) -> Result<impl Stream<Item = (NodeId, Result<Bytes, Failure>)> + Send + use<>, Failure> {
        let (pollers, concurrency, mut outcomes) = self.start(request)?;
        let collect_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_COLLECTS));
        let collect = move |poller: JobPoller| poller.collect(Arc::clone(&collect_permits));
        let responses = pollers.map(collect).buffer_unordered(concurrency);
        Ok(responses.inspect(move |(worker, result)| {
            if let Some(outcomes) = &mut outcomes {
                outcomes.add(*worker, result);
            }
        }))
    }

    /// Reserves memory and writes the audit record. Returns a poller for each worker, how many of them may run
    /// concurrently, and the recorder of their outcomes.
    fn start(
        &self,
        request: FanOutRequest,
    ) -> Result<(impl Stream<Item = JobPoller> + Send + use<>, usize, Option<audit::OutcomeRecorder>), Failure> {
        let FanOutRequest { workers, body, caller, max_concurrency, disconnect_timeout, .. } = &request;
        let body_bytes = body.len();
        let memory_limited_workers = (MAX_BYTES_PER_FANOUT / (MIN_PART_BYTES + body_bytes)).max(1);
        let concurrency =
            max_concurrency.unwrap_or(memory_limited_workers).min(memory_limited_workers).min(workers.len()).max(1);
        let max_part_bytes = if disconnect_timeout.is_some() { MIN_PART_BYTES } else { MAX_PART_BYTES };
        let part_bytes =
            (MAX_BYTES_PER_FANOUT / concurrency).saturating_sub(body_bytes).clamp(MIN_PART_BYTES, max_part_bytes);
        let memory = self.memory.open(caller, concurrency * (part_bytes + body_bytes)).ok_or_else(|| {
            let message = "this control node has too many requests to workers in progress; try again later, or use another control node";
            Failure::new(Code::Busy, message)
        })?;
        // Exempt the account from idle eviction: every request has a deadline anyway.
        memory.mark_active();
        let outcomes = audit::record_start(&self.group, &request);
        let FanOutRequest { workers, handler, body, caller, timeout, disconnect_timeout, .. } = request;
        let is_exec = [handler::EXEC, handler::EXEC_WITH_INPUT].contains(&handler);
        let disconnect_timeout = if is_exec { EXEC_DISCONNECT_TIMEOUT } else { disconnect_timeout.unwrap_or_default() };
        let [timeout_ms, away_ms] =
            [timeout, disconnect_timeout].map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let part_bytes =
            u32::try_from(part_bytes).expect("the response part size is at most 64 KiB, so it fits in a u32");
        let job_request = JobRequest {
            id: self.id,
            service: handler.to_owned(),
            body,
            caller,
            timeout_ms,
            disconnect_grace_ms: away_ms,
            max_part_bytes: part_bytes,
        };
        let context = Arc::new(FanOutContext {
            requests: self.requests.clone(),
            lifecycle: self.lifecycle.clone(),
            body: encode(&job_request).into(),
            ignores_floor: [handler::UPGRADE, handler::ECHO].contains(&handler),
            max_part_bytes: part_bytes,
            timeout,
            disconnect_timeout,
            _memory: memory,
        });
        let new_poller = move |worker| JobPoller::new(Arc::clone(&context), worker);
        let audit_group = outcomes.is_some().then(|| self.group.clone());
        let workers = stream::once(async move {
            // The job may take this node down, so its audit record must be on disk first.
            if let Some(group) = audit_group {
                group.audit().queue.wait_until_saved().await;
            }
            stream::iter(workers)
        });
        Ok((Box::pin(workers).flatten().map(new_poller), concurrency, outcomes))
    }
}
