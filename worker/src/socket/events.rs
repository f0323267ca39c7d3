//! `/v1/events` on the app socket: a task can watch the cluster membership and add custom events to the event history.

use super::AppState;
use super::uplink::{Uplink, retry};
use axum::extract::State;
use longshore_api::Events;
use longshore_api::events::{self, CustomEvent, MembershipEvent, MembershipQuery, RecordedEvent};
use longshore_http::follow::{Feed, ReadResult, StreamBuilder, last_event_id};
use longshore_http::kv::write_id;
use longshore_http::{Input, Problem, Reply, Routes};
use longshore_transport::{Session, stream_failure};
use longshore_wire::events::{MAX_TASK_EVENT_BYTES, MEMBERS_POLL_TIMEOUT, MembersPage, MembersRequest, TaskEvent};
use longshore_wire::kv::WriteId;
use longshore_wire::{Code, Failure, class, decode, encode};
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use ulid::Ulid;

/// Limit for concurrent membership readers on one worker. Each uses one of the session's 128 streams, which downloads
/// and port forwards also need.
pub(super) const MAX_MEMBERSHIP_READERS: usize = 64;
/// Limit for one task's concurrent requests to these routes.
const MAX_REQUESTS_PER_TASK: usize = 32;
/// The size limit for one page of membership events. It is large enough for a snapshot of 100,000 nodes.
const MAX_PAGE_BYTES: u64 = 32 * 1024 * 1024;

/// The socket's state, and the semaphore that enforces [`MAX_REQUESTS_PER_TASK`].
type EventsState = (AppState, Arc<Semaphore>);

pub(super) fn routes(app: AppState) -> Routes<EventsState> {
    let routes = Routes::new((app, Arc::new(Semaphore::new(MAX_REQUESTS_PER_TASK))));
    routes.add(events::MEMBERSHIP, watch_membership).add_limited(events::SEND, MAX_TASK_EVENT_BYTES, send_event)
}

/// Handles a task's request to add a custom event to the cluster's event history.
async fn send_event(
    State((app, task_permits)): State<EventsState>,
    input: Input<0, (), CustomEvent>,
) -> Result<RecordedEvent, Problem> {
    let _permit = try_acquire_permit(task_permits, "this task")?;
    let write = match write_id(&input.parts.headers)? {
        Some(write) => write,
        None => {
            // Wait for a session first, because a new session provides a recent log index.
            app.uplink.wait_for_session(Instant::now() + MEMBERS_POLL_TIMEOUT).await?;
            WriteId { id: Ulid::generate().into(), since: app.uplink.log_index() }
        }
    };
    let body = serde_json::to_string(&input.body).map_err(|error| Problem::invalid(error.to_string()))?;
    let event = encode(&TaskEvent { task: app.spec.task.clone(), write, body });
    let reply = retry(|_| app.uplink.request_once(class::EVENT, event.clone())).await?;
    Ok(RecordedEvent { kind: decode(&reply).map_err(decode_failure)? })
}

/// Streams cluster membership events to a task.
async fn watch_membership(
    State((app, task_permits)): State<EventsState>,
    Input { query, parts, .. }: Input<0, MembershipQuery>,
) -> Result<Reply<Events<MembershipEvent>>, Problem> {
    let _permits =
        [try_acquire_permit(task_permits, "this task")?, try_acquire_permit(app.membership_permits, "this worker")?];
    let feed = MembershipFeed { uplink: app.uplink, follow: query.follow.unwrap_or(true), _permits };
    let after = last_event_id(&parts.headers)?.map(str::to_owned).or(query.after);
    let MembersPage { events, next } = feed.page(MembersRequest { after, start: true, follow: false }).await?;
    Ok(Reply::stream(StreamBuilder::events(&app.stop).first(events).follow(feed, next.unwrap_or_default())))
}

/// Acquires a permit for a request, or fails as busy. `holder` names the subject of the limit in the error: this task
/// or this worker.
fn try_acquire_permit(permits: Arc<Semaphore>, holder: &str) -> Result<OwnedSemaphorePermit, Failure> {
    let busy = |_| Failure::new(Code::Busy, format!("{holder} has too many open requests to /v1/events"));
    permits.try_acquire_owned().map_err(busy)
}

/// Feeds membership events. Each page is a separate request, so the stream survives a change of owner.
struct MembershipFeed {
    uplink: Uplink,
    /// Whether to keep waiting for new events after the existing ones have been sent.
    follow: bool,
    /// The permits of the per-task and per-worker request limits, held until the stream closes.
    _permits: [OwnedSemaphorePermit; 2],
}

impl MembershipFeed {
    /// Fetches one page of membership events from the owner.
    async fn page(&self, request: MembersRequest) -> Result<MembersPage, Failure> {
        let request = &request;
        retry(|deadline| async move { fetch_page(self.uplink.wait_for_session(deadline).await?, request).await }).await
    }
}

impl Feed for MembershipFeed {
    /// The id of the last event.
    type Position = String;

    async fn read(&mut self, after: &String) -> Result<ReadResult<String>, Failure> {
        let page = self.page(MembersRequest { after: Some(after.clone()), start: false, follow: self.follow }).await?;
        Ok(match page.next {
            Some(next) => ReadResult::Next(page.events.into(), next),
            None => ReadResult::Last(page.events.into()),
        })
    }
}

async fn fetch_page(session: Session, request: &MembersRequest) -> Result<MembersPage, Failure> {
    let mut stream = session.open(class::MEMBERS, encode(request)).await?.take(MAX_PAGE_BYTES);
    let mut page = Vec::new();
    // Holding the handle would keep the session with a previous owner open.
    drop(session);
    loop {
        match timeout(2 * MEMBERS_POLL_TIMEOUT, stream.read_buf(&mut page)).await {
            Ok(Ok(0)) => break,
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                let connection_lost = || Failure::new(Code::Unavailable, error.to_string());
                return Err(stream_failure(&error).cloned().unwrap_or_else(connection_lost));
            }
            Err(_) => return Err(Failure::new(Code::Timeout, "timed out waiting for the owner's response")),
        }
    }
    let _ = stream.get_mut().shutdown().await;
    decode(&page).map_err(decode_failure)
}

fn decode_failure(error: longshore_wire::DecodeError) -> Failure {
    Failure::unknown(Code::Internal, format!("cannot decode the owner's response: {error}"))
}
