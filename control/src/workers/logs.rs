//! Merges the output of an instance's tasks in chronological order.
//!
//! ```text
//! each step: read the state ─▶ request pages from workers ─▶ yield the lines that no later page can precede
//! ```
//!
//! The logs stay on the workers. A reader holds a position and about one page per worker, so it resumes exactly where
//! it was when a worker reconnects. Once a followed task is silent, its worker holds the request until there is a line.
//! The state does not retain finished tasks, so every worker is queried at least once.

mod source;

use super::requests::{WorkerRequest, WorkerRequests};
use super::route::Hop;
use crate::consensus::Group;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use longshore_spawn::JoinSet;
use longshore_state::{DesiredInstanceState, Node, Selector, State, Task};
use longshore_transport::{Account, Budget};
use longshore_wire::log::{LogFilter, LogPage, LogRequest, MAX_LOG_PAGE_BYTES};
use longshore_wire::time::parse_time;
use longshore_wire::{Code, Failure, NodeId, RequestId, TaskId, class, decode, encode};
use source::LogSource;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

/// The memory budget of all log readers on this node. One caller can use half of it.
const MEMORY_BUDGET_BYTES: usize = 64 * 1024 * 1024;
/// The total size of one reader's pages. With many tasks, each page is small.
const PAGE_BYTES_PER_READER: usize = 4 * 1024 * 1024;
/// The number of workers that one reader queries concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 128;
/// Time for a worker to return one page of log lines.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a worker holds the request for a silent task's next line.
const WAIT_TIME_MS: u64 = 120_000;
/// The number of such requests of all readers, which is half of what a session between control nodes allows. Beyond
/// that, silent tasks are polled.
const MAX_WAITING_REQUESTS: usize = 8192;
/// How often a followed task that is not silent is asked for new lines.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// With many tasks the interval grows, so that an idle reader costs at most 1,000 requests per second.
const POLL_INTERVAL_PER_TASK: Duration = Duration::from_millis(1);

/// How long a reader follows new output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Follow {
    /// Read only the existing output.
    No,
    /// Follow until the tasks have finished.
    ToEnd,
    /// Follow even after that, because the instance may be started again.
    Forever,
}

/// Selects the output to read.
#[derive(Debug)]
pub(crate) struct LogSelection {
    pub(crate) instance: String,
    /// Only the task on this worker.
    pub(crate) worker: Option<NodeId>,
    /// Only the tasks on these workers.
    pub(crate) selector: Option<Selector>,
    /// The label selector of the caller's token. Only the logs of matching workers may be read.
    pub(crate) site: Option<Selector>,
    /// Only the last lines of each task.
    pub(crate) tail: Option<u64>,
    /// Only the output of the task's run with this number.
    pub(crate) run: Option<u32>,
    /// Only the lines that match. Workers apply it.
    pub(crate) filter: Option<LogFilter>,
    pub(crate) follow: Follow,
}

/// The task and worker that produced some output.
#[derive(Debug)]
pub(crate) struct Origin {
    pub(crate) task: TaskId,
    pub(crate) worker: NodeId,
    pub(crate) worker_name: String,
}

/// A log line, or a change in the status of a log's source.
#[derive(Debug)]
pub(crate) struct LogItem {
    pub(crate) origin: Arc<Origin>,
    pub(crate) content: LogContent,
}

/// The content of a [`LogItem`].
#[derive(Debug)]
pub(crate) enum LogContent {
    /// A line in the worker's storage format.
    Line(Bytes),
    /// A request to the worker failed.
    Unreachable(Failure),
    /// The worker can only be upgraded, so its log is omitted.
    Unsupported(Failure),
    /// The worker is reachable again.
    Reachable,
    /// This many bytes were removed from the log before they were read.
    Missed(u64),
}

/// Creates log readers, and limits their memory.
#[derive(Debug)]
pub(crate) struct Logs {
    group: Group,
    requests: WorkerRequests,
    memory: Budget,
    wait_permits: Arc<Semaphore>,
}

/// A worker's id, and its response to a request for one page of log lines.
type PageReply = (NodeId, Result<LogPage, Failure>);

/// One caller's position in the merged output.
pub(crate) struct LogReader {
    group: Group,
    requests: WorkerRequests,
    /// This reader's share of the memory budget.
    memory: Account,
    selection: LogSelection,
    /// The read state of each worker's log.
    sources: BTreeMap<NodeId, LogSource>,
    /// Requests to workers that were unreachable. They run in the background, so they never delay a step.
    retries: JoinSet<PageReply>,
    /// Requests for the next line of silent tasks, each with the number that its source gave it.
    waits: JoinSet<(u64, PageReply)>,
    wait_permits: Arc<Semaphore>,
    next_poll: Instant,
    /// Whether more output may arrive.
    is_following: bool,
}

impl Logs {
    pub(crate) fn new(group: Group, requests: WorkerRequests) -> Self {
        let wait_permits = Arc::new(Semaphore::new(MAX_WAITING_REQUESTS));
        Self { group, requests, memory: Budget::new("log readers", MEMORY_BUDGET_BYTES), wait_permits }
    }

    /// Creates a reader at the start of the selected output.
    ///
    /// # Errors
    /// [`Code::Busy`] if the memory budget for log readers is exhausted.
    pub(crate) fn read(&self, caller: &str, selection: LogSelection) -> Result<LogReader, Failure> {
        let memory = self.memory.open(caller, 0).ok_or_else(busy_failure)?;
        // Exempt the account from idle eviction: the HTTP server disconnects a caller that stops reading.
        memory.mark_active();
        let state = self.group.state();
        // A large fleet always has some disconnected workers. They are included only if they have a task or were named.
        let tasks: BTreeSet<NodeId> = selection.tasks(&state).into_keys().collect();
        let should_query =
            |node: &&Node| !node.is_disconnected() || selection.worker.is_some() || tasks.contains(&node.id);
        let source = |node: &Node| (node.id, LogSource::new(&selection.instance, node, selection.tail));
        Ok(LogReader {
            group: self.group.clone(),
            requests: self.requests.clone(),
            memory,
            sources: selection.workers(&state).into_iter().filter(should_query).map(source).collect(),
            retries: JoinSet::new(),
            waits: JoinSet::new(),
            wait_permits: Arc::clone(&self.wait_permits),
            next_poll: Instant::now(),
            is_following: selection.follow != Follow::No,
            selection,
        })
    }
}

impl LogSelection {
    /// The selected workers.
    pub(crate) fn workers<'a>(&self, state: &'a State) -> Vec<&'a Node> {
        let mut workers: Vec<&Node> = match (self.worker, &self.selector) {
            (Some(worker), _) => state.nodes().node(worker).into_iter().collect(),
            (None, Some(selector)) => {
                state.nodes().select(selector).into_iter().filter(|node| node.is_worker()).collect()
            }
            (None, None) => state.nodes().workers().collect(),
        };
        workers.retain(|node| self.may_read(node));
        workers
    }

    /// Whether the selected time range has ended, by this node's clock.
    fn has_ended(&self) -> bool {
        let until = self.filter.as_ref().and_then(|filter| parse_time(filter.until.as_ref()?));
        until.is_some_and(|until| until < SystemTime::now())
    }

    /// Whether the caller's token allows reading this worker's logs.
    fn may_read(&self, node: &Node) -> bool {
        self.site.as_ref().is_none_or(|site| node.matches_trusted(site))
    }

    /// The instance's tasks on the selected workers, by worker.
    fn tasks<'a>(&'a self, state: &'a State) -> BTreeMap<NodeId, &'a Task> {
        let mut tasks: BTreeMap<_, _> =
            state.flows().tasks().of_instance(&self.instance).map(|task| (task.node, task)).collect();
        if self.worker.is_some() || self.selector.is_some() || self.site.is_some() {
            let workers: BTreeSet<NodeId> = self.workers(state).iter().map(|node| node.id).collect();
            tasks.retain(|worker, _| workers.contains(worker));
        }
        tasks
    }
}

impl LogReader {
    /// Whether any worker has returned a log.
    pub(crate) fn has_found_log(&self) -> bool {
        self.sources.values().any(LogSource::has_log)
    }

    /// Returns the next items, which may be none, or `None` at the end of the output.
    ///
    /// # Errors
    /// [`Code::Busy`] if the lines exceed this caller's memory budget, [`Code::Forbidden`] if a worker no longer
    /// matches the token's selector.
    pub(crate) async fn step(&mut self) -> Result<Option<Vec<LogItem>>, Failure> {
        if !self.sources.values().any(LogSource::is_behind) {
            if !self.is_following {
                return Ok(None);
            }
            sleep_until(self.next_poll).await;
        }
        if self.is_following && Instant::now() >= self.next_poll {
            self.poll_tasks();
        }
        self.check_site()?;
        let mut items = self.fetch_pages().await?;
        let until = self.sources.values().filter_map(LogSource::complete_until).min();
        let mut lines: Vec<_> = self.sources.values_mut().flat_map(|source| source.take_lines(until)).collect();
        // Stable, so that the lines of one task keep their order.
        lines.sort_by_key(|(time, _)| *time);
        items.extend(lines.into_iter().map(|(_, item)| item));
        Ok(Some(items))
    }

    /// Fails if a worker whose log is being read no longer matches the label selector that restricts the caller's API
    /// token.
    fn check_site(&self) -> Result<(), Failure> {
        let state = self.group.state();
        let mut workers = self.sources.keys().filter_map(|worker| state.nodes().node(*worker));
        if self.selection.site.is_none() || workers.all(|node| self.selection.may_read(node)) {
            return Ok(());
        }
        Err(Failure::new(Code::Forbidden, "a worker no longer matches the token's selector"))
    }

    /// Marks the tasks that may have new output. The state is read before the logs, so the last page of a finished task
    /// includes its last line.
    fn poll_tasks(&mut self) {
        let state = self.group.state();
        let selection = &self.selection;
        let tasks = selection.tasks(&state);
        for node in tasks.keys().filter_map(|worker| state.nodes().node(*worker)) {
            self.sources.entry(node.id).or_insert_with(|| LogSource::new(&selection.instance, node, None));
        }
        let should_run = state
            .flows()
            .instances()
            .get(&selection.instance)
            .is_some_and(|instance| instance.desired_state != DesiredInstanceState::Stopped);
        let awaits_task = tasks.is_empty() && should_run && selection.worker.is_none();
        let is_disconnected = |task: &Task| state.nodes().node(task.node).is_none_or(Node::is_disconnected);
        let may_write = |task: &&Task| !has_finished(task) && (should_run || !is_disconnected(task));
        let expects_output = selection.follow == Follow::Forever || awaits_task || tasks.values().any(may_write);
        self.is_following = expects_output && !selection.has_ended();
        for (worker, source) in &mut self.sources {
            let task = tasks.get(worker).map(|task| (task.revision, has_finished(task)));
            let may_wait = self.is_following && source.is_silent(task);
            if may_wait && source.is_waiting() {
                continue;
            }
            if may_wait && let Ok(permit) = Arc::clone(&self.wait_permits).try_acquire_owned() {
                let number = source.start_wait();
                // The first line is enough, since the task is then polled again.
                let request = LogRequest { wait_ms: WAIT_TIME_MS, ..source.page_request(selection, 1) };
                let reply = request_page(self.requests.clone(), *worker, request);
                self.waits.spawn(async move {
                    let _permit = permit;
                    (number, reply.await)
                });
            } else {
                source.update_task(task);
            }
        }
        self.next_poll =
            Instant::now() + POLL_INTERVAL.max(POLL_INTERVAL_PER_TASK * u32::try_from(tasks.len()).unwrap_or(u32::MAX));
    }

    /// Fetches a page for each source that needs one. Returns the status changes of the sources.
    async fn fetch_pages(&mut self) -> Result<Vec<LogItem>, Failure> {
        self.sources.retain(|_, source| source.is_needed());
        let page_bytes =
            (PAGE_BYTES_PER_READER / self.sources.len().max(1)).clamp(1, MAX_LOG_PAGE_BYTES as usize) as u32;
        let requests = self.requests.clone();
        let mut status_items = Vec::new();
        while let Some(retried) = self.retries.try_join_next() {
            let reply = retried.map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
            self.handle_reply(reply, &mut status_items);
        }
        while let Some(waited) = self.waits.try_join_next() {
            let (number, reply) = waited.map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
            if self.sources.get(&reply.0).is_some_and(|source| source.is_waiting_for(number)) {
                self.handle_reply(reply, &mut status_items);
            }
        }
        let mut due = Vec::new();
        for (worker, source) in &mut self.sources {
            if source.needs_page(page_bytes) {
                due.push((*worker, source.page_request(&self.selection, page_bytes)));
            } else if self.retries.len() < MAX_CONCURRENT_REQUESTS && source.try_start_retry() {
                self.retries.spawn(request_page(
                    requests.clone(),
                    *worker,
                    source.page_request(&self.selection, page_bytes),
                ));
            }
        }
        let mut memory_bytes: usize = self.sources.values().map(LogSource::memory_bytes).sum();
        let page_requests =
            stream::iter(due).map(move |(worker, request)| request_page(requests.clone(), worker, request));
        let mut replies = page_requests.buffer_unordered(MAX_CONCURRENT_REQUESTS);
        while let Some(reply) = replies.next().await {
            memory_bytes += self.handle_reply(reply, &mut status_items);
            if !self.memory.try_resize(memory_bytes) {
                return Err(busy_failure());
            }
        }
        Ok(status_items)
    }

    /// Passes a reply to its source. Returns the additional memory that the source now uses, in bytes.
    fn handle_reply(&mut self, (worker, page): PageReply, status_items: &mut Vec<LogItem>) -> usize {
        let Some(source) = self.sources.get_mut(&worker) else { return 0 };
        let before = source.memory_bytes();
        source.handle_reply(page, status_items);
        source.memory_bytes() - before
    }
}

/// Whether the task will write no more output. An unassigned task does not count, because it may still get a successor.
fn has_finished(task: &Task) -> bool {
    task.assigned && task.state().is_final()
}

async fn request_page(requests: WorkerRequests, worker: NodeId, request: LogRequest) -> PageReply {
    let request = WorkerRequest {
        worker,
        id: RequestId::default(),
        class: class::LOGS.to_owned(),
        body: encode(&request).into(),
        hop: Hop::Allowed,
        deadline: Instant::now() + PAGE_TIMEOUT + Duration::from_millis(request.wait_ms),
    };
    let decode_failure = |error| Failure::new(Code::Corrupt, format!("cannot decode the worker's response: {error}"));
    (worker, requests.send(&request).await.and_then(|body| decode(&body).map_err(decode_failure)))
}

fn busy_failure() -> Failure {
    Failure::new(
        Code::Busy,
        "this control node is buffering too much task output; select fewer workers, or try again later",
    )
}
