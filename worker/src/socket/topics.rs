//! Topics on the app socket. The owner checks the task's permissions.

use super::outbox::TaskOutbox;
use super::run_state::FENCE;
use super::uplink::{TaskStore, is_retryable};
use longshore_http::topics::Store;
use longshore_wire::kv::WriteId;
use longshore_wire::topic::{Append, MIN_PAGE_BYTES, TopicReply, TopicRequest};
use longshore_wire::worker::TaskTopic;
use longshore_wire::{Code, Failure, RequestId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The maximum number of streams with which one task follows topics. It is separate from the limit for other requests,
/// which idle streams would otherwise exhaust.
const MAX_FOLLOWERS: usize = 128;
/// The delay before a failed read of a followed topic is retried. It prevents a busy loop during worker shutdown, when
/// requests fail immediately.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// One task's access to topics. Each request clones it.
#[derive(Clone)]
pub(super) struct TaskTopics {
    store: Arc<TaskStore>,
    outbox: Arc<TaskOutbox>,
    /// Limits the number of streams with which the task follows topics.
    followers: Arc<Semaphore>,
}

impl TaskTopics {
    pub(super) fn new(store: TaskStore, outbox: TaskOutbox) -> Self {
        Self { store: Arc::new(store), outbox: Arc::new(outbox), followers: Arc::new(Semaphore::new(MAX_FOLLOWERS)) }
    }

    async fn call_owner(&self, id: Option<WriteId>, mut request: TopicRequest) -> Result<TopicReply, Failure> {
        if let TopicRequest::Read(read) = &mut request {
            read.packed = true;
        }
        let call = TaskTopic { task: self.store.task.clone(), fence: FENCE.try_get().ok(), write: None, request };
        if matches!(&call.request, TopicRequest::Read(read) if read.wait) {
            return self.follow(call).await;
        }
        let (_permit, write) = self.store.admit(id).await?;
        self.store.uplink.call_topic(&TaskTopic { write: Some(write), ..call }).await
    }

    /// Waits for a follower's next page, retrying through any outage until the task closes the stream.
    async fn follow(&self, mut call: TaskTopic) -> Result<TopicReply, Failure> {
        let _permit = self.followers.try_acquire().map_err(|_| {
            let message =
                format!("this task has reached its limit of {MAX_FOLLOWERS} topic streams; read several partitions in one stream");
            Failure::new(Code::Busy, message)
        })?;
        loop {
            match self.store.uplink.call_topic(&call).await {
                Err(failure) if failure.code == Code::NotConnected || is_retryable(failure.code) => {}
                result => return result,
            }
            // A large page may never arrive over a line that has begun to fail.
            if let TopicRequest::Read(read) = &mut call.request {
                read.page_bytes = MIN_PAGE_BYTES;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl Store for TaskTopics {
    async fn request(&self, id: Option<WriteId>, request: TopicRequest) -> Result<TopicReply, Failure> {
        // This future is large, and a buffered append would allocate and copy it too.
        Box::pin(self.call_owner(id, request)).await
    }

    async fn buffer(&self, id: Option<RequestId>, append: Append) -> Result<(), Failure> {
        if FENCE.try_get().is_ok_and(|fence| fence.partition.is_some()) {
            let message =
                "fenced writes cannot be buffered: the partition may move before they arrive; omit buffer=true";
            return Err(Failure::new(Code::Invalid, message));
        }
        self.outbox.append(id, append).await
    }
}
