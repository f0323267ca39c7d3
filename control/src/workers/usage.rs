//! Asks workers for the resource usage of their tasks, and for the projects beside them. Nothing is cached or replicated.

use super::requests::{WorkerRequest, WorkerRequests};
use super::route::Hop;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use longshore_wire::adoption::{MAX_PROJECTS, ProjectsReply, ProjectsRequest, check_project_name};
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
        let measure = |(worker, tasks)| {
            (worker, self.request(worker, UsageRequest { tasks, pid_only: false }, WORKER_TIMEOUT).boxed())
        };
        self.send_all(tasks.into_iter().map(measure).collect()).await
    }

    /// Asks each worker for its hand-run projects. Every worker has an entry in the result.
    pub(crate) async fn projects(
        &self,
        workers: Vec<NodeId>,
        request: &ProjectsRequest,
    ) -> BTreeMap<NodeId, Result<ProjectsReply, Failure>> {
        let ask = |worker| async move {
            let body = self.send(worker, class::PROJECTS, encode(request), WORKER_TIMEOUT).await?;
            let ProjectsReply { projects, has_data } = decode(&body).map_err(undecodable)?;
            let valid = projects.into_iter().filter(|name| check_project_name(name).is_ok());
            Ok(ProjectsReply { projects: valid.take(MAX_PROJECTS).collect(), has_data })
        };
        self.send_all(workers.into_iter().map(|worker| (worker, ask(worker).boxed())).collect()).await
    }

    /// Runs one request for each worker, a limited number at a time.
    async fn send_all<T: Send>(
        &self,
        requests: Vec<(NodeId, BoxFuture<'_, Result<T, Failure>>)>,
    ) -> BTreeMap<NodeId, Result<T, Failure>> {
        let start_deadline = Instant::now() + START_TIMEOUT;
        let mut replies = Vec::new();
        for (worker, request) in requests {
            replies.push(async move {
                let permit = timeout_at(start_deadline, self.permits.acquire()).await;
                if permit.is_err() || Instant::now() > start_deadline {
                    let message = "the control node was waiting for too many other workers; select fewer, or try again";
                    return (worker, Err(Failure::new(Code::Busy, message)));
                }
                (worker, request.await)
            });
        }
        stream::iter(replies).buffer_unordered(MAX_REQUESTS_PER_COLLECTION).collect().await
    }

    /// Returns the current pid and the containers of a task, if it has a process and its worker responds.
    pub(crate) async fn processes(&self, worker: NodeId, task: &TaskId) -> Option<UsageSample> {
        let request = UsageRequest { tasks: vec![task.clone()], pid_only: true };
        self.request(worker, request, PID_TIMEOUT).await.ok()?.remove(task)
    }

    async fn send(&self, worker: NodeId, class: &str, body: Vec<u8>, timeout: Duration) -> Result<Bytes, Failure> {
        let request = WorkerRequest {
            worker,
            id: RequestId::default(),
            class: class.to_owned(),
            body: body.into(),
            hop: Hop::Allowed,
            deadline: Instant::now() + timeout,
        };
        self.requests.send(&request).await
    }

    async fn request(&self, worker: NodeId, usage: UsageRequest, timeout: Duration) -> Result<UsageReply, Failure> {
        let body = self.send(worker, class::USAGE, encode(&usage), timeout).await?;
        let mut reply: UsageReply = decode(&body).map_err(undecodable)?;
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

fn undecodable(error: impl std::fmt::Display) -> Failure {
    Failure::new(Code::Corrupt, format!("cannot decode the worker's response: {error}"))
}
