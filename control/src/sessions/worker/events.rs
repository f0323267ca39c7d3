//! Serves the membership stream to a worker's tasks, and records their custom events.

use crate::clock::now_ms;
use crate::consensus::Group;
use crate::services::membership::MembershipFeed;
use bytes::Bytes;
use longshore_api::events::CustomEvent;
use longshore_state::{Category, Command, NewEvent};
use longshore_transport::Stream;
use longshore_wire::events::{MAX_TASK_EVENT, MembersRequest, TaskEvent};
use longshore_wire::json::ExactJson;
use longshore_wire::{Code, Failure, NodeId, encode};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The maximum number of tasks that wait on this node for a membership change.
const MAX_READERS: usize = 32_768;
/// The total size of the pages in flight to workers. A snapshot of 10,000 nodes takes 2 MiB.
const MAX_SENDING: usize = 64 * 1024 * 1024;
/// Time for a worker to receive a page.
const SEND: Duration = Duration::from_secs(300);
const MAX_KIND: usize = 64;

/// The limits shared by all tasks that read the membership.
#[derive(Debug)]
pub(super) struct MemberReaders {
    readers: Arc<Semaphore>,
    sending: Semaphore,
}

impl MemberReaders {
    pub(super) fn new() -> Self {
        Self { readers: Arc::new(Semaphore::new(MAX_READERS)), sending: Semaphore::new(MAX_SENDING) }
    }

    /// Sends one page. It uses a stream because a snapshot may not fit into a message.
    pub(super) async fn serve(&self, group: &Group, request: MembersRequest, mut stream: Stream) {
        let busy = |_| Failure::new(Code::Busy, "too many tasks are reading the membership on this control node");
        let reading = async {
            let permit = Arc::clone(&self.readers).try_acquire_owned().map_err(busy)?;
            let page = encode(&MembershipFeed::new(group, request.follow, permit).page(request).await?);
            let room = self.sending.try_acquire_many(page.len().try_into().unwrap_or(u32::MAX)).map_err(busy)?;
            Ok((page, room))
        };
        let mut nothing = [0];
        let page = tokio::select! {
            page = reading => page,
            // The worker reset the stream, because the task has disconnected.
            Err(_) = stream.read(&mut nothing) => return,
        };
        match page {
            Ok((page, _byte_permit)) => {
                let sending = async {
                    stream.write_all(&page).await?;
                    stream.shutdown().await?;
                    stream.read(&mut nothing).await
                };
                let _ = timeout(SEND, sending).await;
            }
            Err(failure) => stream.reset(failure),
        }
    }
}

/// Commits a task's event, with its app's name in the kind. Replies with the stored kind.
pub(super) async fn record(group: Group, worker: NodeId, sent: TaskEvent) -> Result<Bytes, Failure> {
    let CustomEvent { kind, text, data } = parse(&sent.body).map_err(|why| Failure::new(Code::Invalid, why))?;
    let state = group.state();
    let foreign = || Failure::new(Code::Forbidden, format!("task {} is not one of this worker's tasks", sent.task));
    let task = state.task(&sent.task).filter(|task| task.node == worker).ok_or_else(foreign)?;
    let name = state.node_name(worker);
    let text = format!("{} on {name}: {}", task.id, text.as_ref().unwrap_or(&kind));
    let kind = format!("custom.{}.{kind}", task.app);
    let event = NewEvent::new(Category::Custom, &kind, text)
        .with("task", &task.id)
        .with("instance", &task.instance)
        .with("app", &task.app)
        .with_node(worker, &name)
        .with("data", data.as_ref().and_then(|data| ExactJson::parse(data.get().as_bytes()).ok()));
    let command = Command::Record { who: format!("app:{}", task.app), time_ms: now_ms(), event };
    drop(state);
    group.admit_user()?;
    group.propose_as(Some(sent.write), command).await?;
    Ok(encode(&kind).into())
}

fn parse(body: &str) -> Result<CustomEvent, String> {
    if body.len() > MAX_TASK_EVENT {
        return Err(format!("an event may have at most {MAX_TASK_EVENT} bytes"));
    }
    // Readers of the history must be able to decode `data`.
    serde_json::from_str::<Value>(body).map_err(|error| format!("the body: {error}"))?;
    let event: CustomEvent = serde_json::from_str(body).map_err(|error| format!("the body: {error}"))?;
    let is_word = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    if event.kind.len() > MAX_KIND || !event.kind.split('.').all(is_word) {
        return Err(format!("kind: use up to {MAX_KIND} letters, digits, '_', '-' and dots, as in backup.finished"));
    }
    Ok(event)
}
