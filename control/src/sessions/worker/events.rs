//! Serves the membership stream to a worker's tasks, and records their custom events.

use crate::clock::now_ms;
use crate::consensus::Group;
use crate::resources::membership::MembershipFeed;
use bytes::Bytes;
use longshore_api::events::CustomEvent;
use longshore_state::{Category, Command, NewEvent};
use longshore_transport::Stream;
use longshore_wire::events::{MAX_TASK_EVENT_BYTES, MembersRequest, TaskEvent};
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
const MAX_IN_FLIGHT_BYTES: usize = 64 * 1024 * 1024;
/// Time for a worker to receive a page.
const SEND_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum length of a custom event's kind.
const MAX_KIND_BYTES: usize = 64;

/// The limits shared by all tasks that read the membership.
#[derive(Debug)]
pub(super) struct MemberReaders {
    /// Limits the number of tasks that concurrently read the membership.
    reader_permits: Arc<Semaphore>,
    /// Limits the total bytes of membership pages in flight, with one permit per byte.
    byte_permits: Semaphore,
}

impl MemberReaders {
    pub(super) fn new() -> Self {
        Self {
            reader_permits: Arc::new(Semaphore::new(MAX_READERS)),
            byte_permits: Semaphore::new(MAX_IN_FLIGHT_BYTES),
        }
    }

    /// Sends one page. It uses a stream because a snapshot may not fit into a message.
    pub(super) async fn serve(&self, group: &Group, request: MembersRequest, mut stream: Stream) {
        let busy = |_| Failure::new(Code::Busy, "too many tasks are reading the membership on this control node");
        let read_page = async {
            let permit = Arc::clone(&self.reader_permits).try_acquire_owned().map_err(busy)?;
            let page = encode(&MembershipFeed::new(group, request.follow, permit).page(request).await?);
            let byte_permit =
                self.byte_permits.try_acquire_many(page.len().try_into().unwrap_or(u32::MAX)).map_err(busy)?;
            Ok((page, byte_permit))
        };
        let mut buffer = [0];
        let page = tokio::select! {
            page = read_page => page,
            // The worker reset the stream, because the task has disconnected.
            Err(_) = stream.read(&mut buffer) => return,
        };
        match page {
            Ok((page, _byte_permit)) => {
                let send = async {
                    stream.write_all(&page).await?;
                    stream.shutdown().await?;
                    stream.read(&mut buffer).await
                };
                let _ = timeout(SEND_TIMEOUT, send).await;
            }
            Err(failure) => stream.reset(failure),
        }
    }
}

/// Commits a task's event, with its app's name in the kind. Replies with the stored kind.
pub(super) async fn record(group: Group, worker: NodeId, request: TaskEvent) -> Result<Bytes, Failure> {
    let CustomEvent { kind, text, data } = parse_event(&request.body)?;
    let state = group.state();
    let forbidden =
        || Failure::new(Code::Forbidden, format!("task {} is not one of this worker's tasks", request.task));
    let task = state.flows().task(&request.task).filter(|task| task.node == worker).ok_or_else(forbidden)?;
    let name = state.nodes().node_name(worker);
    let text = format!("{} on {name}: {}", task.id, text.as_ref().unwrap_or(&kind));
    let kind = format!("custom.{}.{kind}", task.app);
    let event = NewEvent::new(Category::Custom, &kind, text)
        .with("task", &task.id)
        .with("instance", &task.instance)
        .with("app", &task.app)
        .with_node(worker, &name)
        .with("data", data.as_ref().and_then(|data| ExactJson::parse(data.get().as_bytes()).ok()));
    let command = Command::RecordEvent { who: format!("app:{}", task.app), time_ms: now_ms(), event };
    drop(state);
    group.admit_user_write()?;
    group.propose_with_id(Some(request.write), command).await?;
    Ok(encode(&kind).into())
}

fn parse_event(body: &str) -> Result<CustomEvent, Failure> {
    let invalid = |message: String| Failure::new(Code::Invalid, message);
    let invalid_body = |error| invalid(format!("invalid event body: {error}"));
    if body.len() > MAX_TASK_EVENT_BYTES {
        return Err(invalid(format!("event too large: an event may have at most {MAX_TASK_EVENT_BYTES} bytes")));
    }
    // Readers of the history must be able to decode `data`.
    serde_json::from_str::<Value>(body).map_err(invalid_body)?;
    let event: CustomEvent = serde_json::from_str(body).map_err(invalid_body)?;
    let is_word = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    if event.kind.len() > MAX_KIND_BYTES || !event.kind.split('.').all(is_word) {
        return Err(invalid(format!(
            "invalid event kind: use up to {MAX_KIND_BYTES} letters, digits, '_', '-' and dots, as in backup.finished"
        )));
    }
    Ok(event)
}
