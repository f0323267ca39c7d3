//! `/v1/events` on the app socket: a task can watch the cluster membership and add custom events to the event history.

use super::App;
use super::uplink::{Uplink, retry};
use axum::extract::State;
use longshore_api::Events;
use longshore_api::events::{self, CustomEvent, MembershipEvent, MembershipQuery, RecordedEvent};
use longshore_http::follow::{Feed, Follower, Step, last_event_id};
use longshore_http::kv::write_id;
use longshore_http::{Input, Problem, Reply, Routes};
use longshore_transport::{Session, failure_of};
use longshore_wire::events::{MAX_TASK_EVENT, MEMBERS_WAIT, MembersPage, MembersRequest, TaskEvent};
use longshore_wire::kv::WriteId;
use longshore_wire::{Code, Failure, class, decode, encode};
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use ulid::Ulid;

/// Limit for concurrent membership readers on one worker. Each uses one of the session's 128 streams, which downloads
/// and port forwards also need.
pub(super) const MAX_READERS: usize = 64;
/// Limit for one task's concurrent requests to these routes.
const MAX_CALLS: usize = 32;
/// Large enough for a snapshot of 100,000 nodes.
const MAX_PAGE: u64 = 32 * 1024 * 1024;

/// The socket's state, and the semaphore that enforces [`MAX_CALLS`].
type Limited = (App, Arc<Semaphore>);

pub(super) fn routes(app: App) -> Routes<Limited> {
    let routes = Routes::new((app, Arc::new(Semaphore::new(MAX_CALLS))));
    routes.add(events::MEMBERSHIP, membership).add_limited(events::SEND, MAX_TASK_EVENT, send)
}

async fn send(State((app, calls)): State<Limited>, input: Input<0, (), CustomEvent>) -> Result<RecordedEvent, Problem> {
    let _permit = enter(calls, "this task")?;
    let write = match write_id(&input.parts.headers)? {
        Some(write) => write,
        None => {
            // Wait for a session first, because a new session provides a recent log index.
            app.uplink.session(Instant::now() + MEMBERS_WAIT).await?;
            WriteId { id: Ulid::generate().into(), since: app.uplink.index() }
        }
    };
    let body = serde_json::to_string(&input.body).map_err(|error| Problem::invalid(error.to_string()))?;
    let event = encode(&TaskEvent { task: app.spec.task.clone(), write, body });
    let reply = retry(|_| app.uplink.ask(class::EVENT, event.clone())).await?;
    Ok(RecordedEvent { kind: decode(&reply).map_err(unreadable)? })
}

async fn membership(
    State((app, calls)): State<Limited>,
    Input { query, parts, .. }: Input<0, MembershipQuery>,
) -> Result<Reply<Events<MembershipEvent>>, Problem> {
    let _permits = [enter(calls, "this task")?, enter(app.member_readers, "this worker")?];
    let feed = Members { uplink: app.uplink, follow: query.follow.unwrap_or(true), _permits };
    let after = last_event_id(&parts.headers)?.map(str::to_owned).or(query.after);
    let MembersPage { events, next } = feed.page(MembersRequest { after, start: true, follow: false }).await?;
    Ok(Reply::stream(Follower::events(&app.stop).first(events).follow(feed, next.unwrap_or_default())))
}

fn enter(permits: Arc<Semaphore>, holder: &str) -> Result<OwnedSemaphorePermit, Failure> {
    let busy = |_| Failure::new(Code::Busy, format!("{holder} has too many open requests to /v1/events"));
    permits.try_acquire_owned().map_err(busy)
}

/// Feeds membership events. Each page is a separate request, so the stream survives a change of owner.
struct Members {
    uplink: Uplink,
    follow: bool,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Members {
    async fn page(&self, request: MembersRequest) -> Result<MembersPage, Failure> {
        let request = &request;
        retry(|deadline| async move { fetch(self.uplink.session(deadline).await?, request).await }).await
    }
}

impl Feed for Members {
    /// The id of the last event.
    type Position = String;

    async fn read(&mut self, after: &String) -> Result<Step<String>, Failure> {
        let page = self.page(MembersRequest { after: Some(after.clone()), start: false, follow: self.follow }).await?;
        Ok(match page.next {
            Some(next) => Step::Next(page.events.into(), next),
            None => Step::Last(page.events.into()),
        })
    }
}

async fn fetch(session: Session, request: &MembersRequest) -> Result<MembersPage, Failure> {
    let mut stream = session.open(class::MEMBERS, encode(request)).await?.take(MAX_PAGE);
    let mut page = Vec::new();
    // Holding the handle would keep the session with a previous owner open.
    drop(session);
    loop {
        match timeout(2 * MEMBERS_WAIT, stream.read_buf(&mut page)).await {
            Ok(Ok(0)) => break,
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                let lost = || Failure::new(Code::Unavailable, error.to_string());
                return Err(failure_of(&error).cloned().unwrap_or_else(lost));
            }
            Err(_) => return Err(Failure::new(Code::Timeout, "timed out waiting for the owner's response")),
        }
    }
    let _ = stream.get_mut().shutdown().await;
    decode(&page).map_err(unreadable)
}

fn unreadable(error: longshore_wire::DecodeError) -> Failure {
    Failure::unknown(Code::Internal, format!("cannot decode the owner's response: {error}"))
}
