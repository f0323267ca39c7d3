//! Topics for operators and tasks. Writes go through the log; reads come from this node's state.
//!
//! A follower is only a position and a waiting read, so nothing is queued for it.

use super::task_caller::TaskCaller;
use crate::consensus::Group;
use longshore_http::topics::Store;
use longshore_state::{Command, Reply, State, Topic, TopicCommand, check_append, check_commit};
use longshore_wire::kv::{Consistency, WriteId};
use longshore_wire::topic::{Page, Read, Start, TopicReply, TopicRequest};
use longshore_wire::worker::{Fence, TaskTopic, TopicAnswer};
use longshore_wire::{Code, Failure, NodeId, TaskId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// A follower gets a sign of life at least this often.
const WAIT: Duration = Duration::from_secs(10);
/// Most waiting reads of operators on one node, and of tasks, which cannot take the places of operators.
const MAX_FOLLOWERS: usize = 4096;
const MAX_TASK_FOLLOWERS: usize = 32_768;

/// The service. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Topics {
    group: Group,
    followers: Arc<Semaphore>,
    task_followers: Arc<Semaphore>,
    /// Set in the copy that serves an exclusive task: apply checks it for each write.
    fence: Option<(TaskId, Fence)>,
}

impl Store for Topics {
    async fn request(&self, id: Option<WriteId>, request: TopicRequest) -> Result<TopicReply, Failure> {
        self.execute(id, request).await
    }
}

impl Topics {
    pub(crate) fn new(group: Group) -> Self {
        let places = |count| Arc::new(Semaphore::new(count));
        Self { group, followers: places(MAX_FOLLOWERS), task_followers: places(MAX_TASK_FOLLOWERS), fence: None }
    }

    /// Carries out a request of one of this worker's tasks, if its flow declares the topic.
    pub(crate) async fn execute_for(&self, worker: NodeId, asked: TaskTopic) -> Result<TopicAnswer, Failure> {
        let fence = {
            let state = self.group.state();
            let caller = TaskCaller::find(&state, worker, &asked.task, asked.fence)?;
            caller.authorize_topic(asked.request.topic())?;
            caller.fence()
        };
        let topics = Self { fence, followers: Arc::clone(&self.task_followers), ..self.clone() };
        let reply = topics.execute(asked.write, asked.request).await?;
        Ok(TopicAnswer { index: self.group.index(), reply })
    }

    pub(crate) async fn execute(&self, id: Option<WriteId>, request: TopicRequest) -> Result<TopicReply, Failure> {
        match request {
            TopicRequest::Append(append) => {
                check_append(&append)?;
                let count = append.records.len();
                match self.write(id, Command::Append(append)).await? {
                    Reply::Appended(ranges)
                        if count == ranges.iter().map(|range| range.count as usize).sum::<usize>() =>
                    {
                        Ok(TopicReply::Appended(ranges))
                    }
                    _ => Err(reused_id()),
                }
            }
            TopicRequest::Commit(commit) => {
                check_commit(&commit)?;
                match self.write(id, Command::Topic(TopicCommand::Commit(commit))).await? {
                    Reply::Done => Ok(TopicReply::Committed),
                    _ => Err(reused_id()),
                }
            }
            TopicRequest::Read(read) => self.read(read).await.map(TopicReply::Page),
            TopicRequest::Show { topic, consistency } => {
                Ok(TopicReply::Info(self.state(consistency).await?.topics().find(&topic)?.info()))
            }
        }
    }

    async fn write(&self, id: Option<WriteId>, command: Command) -> Result<Reply, Failure> {
        self.group.admit_user()?;
        let command = match self.fence.clone() {
            Some((task, fence)) => Command::Fenced { task, fence, write: Box::new(command) },
            None => command,
        };
        self.group.propose_as(id, command).await
    }

    async fn read(&self, mut read: Read) -> Result<Page, Failure> {
        let mut page = self.page(&read).await?;
        if !read.wait || !page.items.is_empty() {
            return Ok(page);
        }
        let busy = |_| Failure::new(Code::Busy, "this node has too many followers; use another one, or retry later");
        let _place = self.followers.try_acquire().map_err(busy)?;
        (read.id, read.from) = (Some(page.id), Start::Position(page.next.clone()));
        let deadline = Instant::now() + WAIT;
        while page.items.is_empty() && Instant::now() < deadline {
            let Ok(state) = timeout_at(deadline, self.changed(&read.topic, &page)).await else { break };
            page = state.topics().read(&read)?;
        }
        if page.items.is_empty() && !self.group.is_fresh() {
            // A node that is cut off must not pass for one with a quiet topic.
            return self.state(read.consistency).await?.topics().read(&read);
        }
        Ok(page)
    }

    /// Only the first page of a stream needs a read index, unless this node is behind the one that served the last page.
    async fn page(&self, read: &Read) -> Result<Page, Failure> {
        if read.id.is_none() || (read.consistency == Consistency::Linearizable && !read.wait && read.until.is_none()) {
            return self.state(read.consistency).await?.topics().read(read);
        }
        let local = self.group.state().topics().read(read);
        match local {
            Ok(page) if Some(page.appended) >= read.until => Ok(page),
            _ => self.state(Consistency::Linearizable).await?.topics().read(read),
        }
    }

    /// Waits until the topic differs from what this page has seen. Holds no state meanwhile, which would pin trimmed records.
    async fn changed(&self, topic: &str, seen: &Page) -> Arc<State> {
        let mut advanced = self.group.advanced();
        loop {
            let state = self.group.state();
            if state.topics().get(topic).map(Topic::version) != Some((seen.id, seen.appended)) {
                return state;
            }
            drop(state);
            if advanced.changed().await.is_err() {
                // The group has ended; the node stops.
                std::future::pending::<()>().await;
            }
        }
    }

    async fn state(&self, consistency: Consistency) -> Result<Arc<State>, Failure> {
        if consistency == Consistency::Linearizable {
            self.group.read_index().await?;
        }
        Ok(self.group.state())
    }
}

fn reused_id() -> Failure {
    Failure::unknown(Code::Conflict, "the request id belongs to another request; each write needs an id of its own")
}
