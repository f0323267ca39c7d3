//! Topics for operators and tasks. Writes go through the Raft log; reads come from this node's state.
//!
//! A follower of a topic is only a position and a long-polling read, so it has no queue.

use super::history::History;
use super::task_caller::{TaskCaller, WriteOrigin};
use crate::consensus::Group;
use axum::http::Extensions;
use longshore_http::topics::Store;
use longshore_state::{Command, Event, NoFiles, Reply, State, Topic, TopicCommand, check_checkpoint, check_commit};
use longshore_transport::Peer;
use longshore_wire::kv::{Consistency, WriteId};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::topic::{Append, EVENTS, Item, Page, Read, Start, TopicReply, TopicRequest, check_records};
use longshore_wire::worker::{TaskTopic, TopicResponse};
use longshore_wire::{Code, Failure, RequestId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// A client that follows a topic gets a response at least this often, even if there are no new records.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of operators' long-polling reads on one node.
const MAX_FOLLOWERS: usize = 4096;
/// The maximum number of long-polling topic reads by tasks on one node. Tasks have a separate limit, so that they
/// cannot starve operators.
const MAX_TASK_FOLLOWERS: usize = 32_768;

/// A request extension: the caller may read the command lines in the topic [`EVENTS`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unredacted;

/// A handle to the cluster's topics. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Topics {
    group: Group,
    pub(crate) history: History,
    /// Limits the concurrent long-polling reads of operators.
    follower_permits: Arc<Semaphore>,
    /// Limits the concurrent long-polling reads of tasks.
    task_follower_permits: Arc<Semaphore>,
    /// The task that this clone serves.
    origin: WriteOrigin,
    unredacted: Option<Unredacted>,
}

impl Store for Topics {
    fn for_reader(self, extensions: &Extensions) -> Self {
        Self { unredacted: extensions.get().copied(), ..self }
    }

    /// Executes a request of the API, where a commit also moves running consumers.
    async fn request(&self, id: Option<WriteId>, mut request: TopicRequest) -> Result<TopicReply, Failure> {
        if let TopicRequest::Commit(commit) = &mut request {
            commit.seek = !commit.offsets.is_empty();
        }
        self.execute(id, request).await
    }

    async fn buffer(&self, _: Option<RequestId>, _: Append) -> Result<(), Failure> {
        Err(Failure::new(Code::Invalid, "buffer=true works only on a task's app socket; a control node has no outbox"))
    }
}

impl Topics {
    pub(crate) fn new(group: Group, history: History) -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            group,
            history,
            follower_permits: permits(MAX_FOLLOWERS),
            task_follower_permits: permits(MAX_TASK_FOLLOWERS),
            origin: WriteOrigin::default(),
            unredacted: None,
        }
    }

    /// Executes a task's request. The task must be assigned to `worker`, and have the right.
    pub(crate) async fn execute_for_task(&self, worker: &Peer, operation: TaskTopic) -> Result<TopicResponse, Failure> {
        let TaskTopic { task, fence, write, mut request } = operation;
        let authorize = |request: &TopicRequest| {
            let state = self.group.state();
            let caller = TaskCaller::find(&state, worker, &task, fence)?;
            caller.authorize_topic(request).map(|()| caller.origin())
        };
        let origin = authorize(&request)?;
        let topics = Self { origin, follower_permits: Arc::clone(&self.task_follower_permits), ..self.clone() };
        if let TopicRequest::Commit(commit) = &mut request {
            commit.seek = false;
        }
        let waiting_read = matches!(&request, TopicRequest::Read(read) if read.wait).then(|| request.clone());
        let reply = topics.execute(write, request).await?;
        if let Some(request) = waiting_read {
            // The task may have lost the right meanwhile.
            authorize(&request)?;
        }
        Ok(TopicResponse { index: self.group.committed_index(), reply })
    }

    pub(crate) async fn execute(&self, id: Option<WriteId>, request: TopicRequest) -> Result<TopicReply, Failure> {
        match request {
            TopicRequest::Append(append) => {
                check_records(&append.topic, &append.records)?;
                let count = append.records.len();
                match self.write(id, Command::Append(append)).await? {
                    Reply::Appended(ranges)
                        if count == ranges.iter().map(|range| range.count as usize).sum::<usize>() =>
                    {
                        Ok(TopicReply::Appended(ranges))
                    }
                    _ => Err(reused_id_failure()),
                }
            }
            TopicRequest::Commit(commit) => {
                check_commit(&commit)?;
                match self.write(id, Command::Topic(TopicCommand::Commit(commit))).await? {
                    Reply::Done => Ok(TopicReply::Committed),
                    _ => Err(reused_id_failure()),
                }
            }
            TopicRequest::Checkpoint(checkpoint) => {
                check_checkpoint(&checkpoint)?;
                // A checkpoint has its own id.
                self.write(None, Command::Topic(TopicCommand::Checkpoint(Box::new(checkpoint)))).await?;
                Ok(TopicReply::Committed)
            }
            TopicRequest::Read(read) => {
                let is_packed = read.packed;
                let must_redact = read.topic == EVENTS && self.unredacted.is_none();
                let mut page = self.read(read).await?;
                if must_redact {
                    redact(&mut page);
                }
                if is_packed {
                    page.pack();
                }
                Ok(TopicReply::Page(page))
            }
            TopicRequest::Show { topic, consistency, group } => {
                let state = self.read_state(consistency).await?;
                let topic = state.topics().find(&topic)?;
                let of_group = |group: String| topic.info_of_group(&group, state.level() >= SAFE_DEFAULTS);
                Ok(TopicReply::Info(group.map_or_else(|| topic.info(), of_group)))
            }
        }
    }

    async fn write(&self, id: Option<WriteId>, command: Command) -> Result<Reply, Failure> {
        self.group.admit_user_write()?;
        self.group.propose_with_id(id, self.origin.wrap(command)).await
    }

    /// Reads a page of records. If `read.wait` is set and there are none, long-polls for new ones.
    async fn read(&self, mut read: Read) -> Result<Page, Failure> {
        let mut page = self.read_page(&read).await?;
        if !read.wait || !page.items.is_empty() {
            return Ok(page);
        }
        let busy = |_| {
            Failure::new(
                Code::Busy,
                "too many clients are following topics on this node; use another node, or try again later",
            )
        };
        let _permit = self.follower_permits.try_acquire().map_err(busy)?;
        read.id = Some(page.id);
        read.from = Start::Position(page.next.clone());
        let deadline = Instant::now() + KEEPALIVE_INTERVAL;
        // A seek ends the wait, so that an idle consumer notices it at once.
        let seeks = page.seeks;
        let is_same_time = |page: &Page| read.advances.is_none_or(|advances| advances == page.advances);
        while page.items.is_empty() && page.seeks == seeks && is_same_time(&page) && Instant::now() < deadline {
            let Ok(state) = timeout_at(deadline, self.wait_for_change(&read.topic, &page)).await else { break };
            page = self.page_of(state, &read).await?;
        }
        if page.items.is_empty() && !self.group.is_fresh() {
            // A partitioned node must return an error, instead of appearing to have an idle topic.
            return self.page_of(self.read_state(read.consistency).await?, &read).await;
        }
        Ok(page)
    }

    /// Reads one page. Only the first page of a stream needs a read index, unless this node is behind the node that
    /// served the previous page.
    async fn read_page(&self, read: &Read) -> Result<Page, Failure> {
        if read.id.is_none() || (read.consistency == Consistency::Linearizable && !read.wait && read.until.is_none()) {
            return self.page_of(self.read_state(read.consistency).await?, read).await;
        }
        let local = self.page_of(self.group.state(), read).await;
        match local {
            Ok(page) if Some(page.appended) >= read.until => Ok(page),
            _ => self.page_of(self.read_state(Consistency::Linearizable).await?, read).await,
        }
    }

    /// Reads a page from memory if it can, and otherwise from the files of this state or a later one.
    async fn page_of(&self, state: Arc<State>, read: &Read) -> Result<Page, Failure> {
        if let Ok(page) = state.read_topic(read, &NoFiles) {
            return page;
        }
        drop(state);
        let read = Arc::new(read.clone());
        Box::pin(self.history.read(move |state, files| state.read_topic(&read, files))).await?
    }

    /// Waits until the topic has changed since `last_page`. Holds no state meanwhile, because that would pin trimmed
    /// records.
    async fn wait_for_change(&self, topic: &str, last_page: &Page) -> Arc<State> {
        let mut advanced = self.group.subscribe_applied();
        loop {
            let state = self.group.state();
            if state.topics().get(topic).map(Topic::version)
                != Some((last_page.id, last_page.appended, last_page.seeks, last_page.advances))
            {
                return state;
            }
            drop(state);
            if advanced.changed().await.is_err() {
                // Raft has shut down, so the node is stopping.
                std::future::pending::<()>().await;
            }
        }
    }

    async fn read_state(&self, consistency: Consistency) -> Result<Arc<State>, Failure> {
        if consistency == Consistency::Linearizable {
            self.group.read_index().await?;
        }
        Ok(self.group.state())
    }
}

fn redact(events: &mut Page) {
    for item in &mut events.items {
        if let Item::Record(record) = item {
            Event::redact_record(record.key.as_deref().unwrap_or_default(), &mut record.value);
        }
    }
}

/// Returns the error for a write whose request id was already used by a different request.
fn reused_id_failure() -> Failure {
    Failure::unknown(
        Code::Conflict,
        "the request id was already used for a different request; use a unique id for each write",
    )
}
