//! Asks workers for the resource usage of their tasks. Nothing is cached or replicated.

use super::requests::{WorkerRequest, WorkerRequests};
use super::route::Hop;
use futures_util::{StreamExt as _, stream};
use longshore_wire::usage::{UsageReply, UsageRequest, UsageSample};
use longshore_wire::{Code, Failure, NodeId, RequestId, TaskId, class, decode, encode};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// The requests in flight for all callers: a quarter of what a session between control nodes allows.
const MAX_REQUESTS: usize = 4096;
/// A request takes about a second, so 10,000 workers take about five.
const MAX_REQUESTS_PER_COLLECTION: usize = MAX_REQUESTS / 2;
const WORKER_TIMEOUT: Duration = Duration::from_secs(8);
/// No request starts later than this, so that a collection ends well before a client's default timeout.
const START_TIMEOUT: Duration = Duration::from_secs(12);
/// Short, because a task's description is useful without its pid.
const PID_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of a worker's explanation for one task.
const MAX_ERROR_CHARS: usize = 200;

/// Sends usage requests, and limits their number.
#[derive(Debug)]
pub(crate) struct UsageCollector {
    requests: WorkerRequests,
    permits: Semaphore,
}

impl UsageCollector {
    pub(crate) fn new(requests: WorkerRequests) -> Self {
        Self { requests, permits: Semaphore::new(MAX_REQUESTS) }
    }

    /// Measures the given tasks of each worker. Every worker has an entry in the result.
    pub(crate) async fn collect(
        &self,
        tasks: BTreeMap<NodeId, Vec<TaskId>>,
    ) -> BTreeMap<NodeId, Result<UsageReply, Failure>> {
        let start_deadline = Instant::now() + START_TIMEOUT;
        let replies = stream::iter(tasks).map(|(worker, tasks)| async move {
            let permit = timeout_at(start_deadline, self.permits.acquire()).await;
            if permit.is_err() || Instant::now() > start_deadline {
                let message = "the control node was waiting for too many other workers; select fewer, or try again";
                return (worker, Err(Failure::new(Code::Busy, message)));
            }
            (worker, self.request(worker, UsageRequest { tasks, pid_only: false }, WORKER_TIMEOUT).await)
        });
        replies.buffer_unordered(MAX_REQUESTS_PER_COLLECTION).collect().await
    }

    /// Returns the current pid and the containers of a task, if it has a process and its worker responds.
    pub(crate) async fn processes(&self, worker: NodeId, task: &TaskId) -> Option<UsageSample> {
        let request = UsageRequest { tasks: vec![task.clone()], pid_only: true };
        self.request(worker, request, PID_TIMEOUT).await.ok()?.remove(task)
    }

    async fn request(&self, worker: NodeId, usage: UsageRequest, timeout: Duration) -> Result<UsageReply, Failure> {
        let request = WorkerRequest {
            worker,
            id: RequestId::default(),
            class: class::USAGE.to_owned(),
            body: encode(&usage).into(),
            hop: Hop::Allowed,
            deadline: Instant::now() + timeout,
        };
        let mut reply: UsageReply = decode(&self.requests.send(&request).await?)
            .map_err(|error| Failure::new(Code::Corrupt, format!("cannot decode the worker's response: {error}")))?;
        // Thousands of replies are held at once, so a worker must not determine the size of its own.
        reply.retain(|task, _| usage.tasks.contains(task));
        for error in reply.values_mut().filter_map(|sample| sample.error.as_mut()) {
            *error = error.chars().take(MAX_ERROR_CHARS).collect();
        }
        if !usage.pid_only {
            reply.values_mut().for_each(|sample| sample.containers = Vec::new());
        }
        Ok(reply)
    }
}
