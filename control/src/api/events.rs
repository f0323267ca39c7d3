//! `/v1/events`: the present membership, then every change, as server-sent events (WHATWG HTML §9.2).
//!
//! A reader is a position in the node's events, so nothing is queued for it. A reader that is too slow for the events is
//! disconnected, after an event that says so.

use super::{Answer, Api};
use crate::consensus::Group;
use crate::consensus::machine::{Cursor, Event, EventKind, Events, Gap, MembershipView, RaftRole};
use axum::extract::Query;
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use longshore_http::{Problem, sse};
use longshore_state::{Change, LeaveReason, NodeView};
use longshore_wire::{Code, Epoch, Failure, NodeId};
use prometheus_client::metrics::counter::Counter;
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes.untyped("GET /v1/events", longshore_api::Access::Read, events)
}

/// A comment is sent after this time without events, so that proxies keep the connection open.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Events in one piece of the body. A reader that does not read makes this node hold one piece.
const PIECE: usize = 256;
/// Readers at one node.
const MAX_READERS: usize = 4096;

/// Counts the readers of events at this node.
#[derive(Debug, Clone)]
pub(crate) struct Readers {
    permits: Arc<Semaphore>,
    /// Readers that were disconnected because they were too slow.
    cut_off: Counter,
}

impl Readers {
    pub(crate) fn new(group: &Group) -> Self {
        Self { permits: Arc::new(Semaphore::new(MAX_READERS)), cut_off: group.cut_off_readers("events") }
    }

    /// Readers now.
    pub(super) fn count(&self) -> usize {
        MAX_READERS - self.permits.available_permits()
    }

    fn enter(&self) -> Result<OwnedSemaphorePermit, Failure> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            let message =
                format!("this node has {MAX_READERS} readers of events; use another node, or try again later");
            Failure::new(Code::Busy, message)
        })
    }
}

/// Query of the stream.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EventsQuery {
    /// The same as the header `Last-Event-ID`, for clients that cannot set headers.
    after: Option<String>,
    /// Without it, the stream ends with the last known event.
    #[serde(default = "yes")]
    follow: bool,
}

const fn yes() -> bool {
    true
}

pub(super) async fn events(api: Api, headers: HeaderMap, Query(query): Query<EventsQuery>) -> Answer {
    let EventsQuery { after, follow } = query;
    let permit = api.readers.enter()?;
    let last = headers.get(sse::LAST).map(|value| value.to_str().unwrap_or_default().to_owned()).or(after);
    let last = last.filter(|last| !last.is_empty()).map(|last| last.parse::<Cursor>()).transpose();
    let last = last.map_err(|error| Problem::invalid(format!("Last-Event-ID: {error}")))?;
    let events = api.group.events().clone();
    let (first, cursor) = match resume(&api.group, last).await {
        Ok(cursor) => (sse::event("resumed", cursor, &json!({"after": cursor.to_string()})).into(), cursor),
        Err(reason) => snapshot(&events, reason),
    };
    let reader = Reader {
        changed: events.changed(),
        events,
        cursor: Some(cursor),
        follow,
        stop: api.lifecycle.stop_token().clone(),
        cut_off: api.readers.cut_off.clone(),
        _permit: permit,
    };
    let changes = stream::unfold(reader, |mut reader| async move { Some((reader.next().await?, reader)) });
    Ok(sse::response(stream::iter([first]).chain(changes)))
}

/// Where a stream goes on, or why it begins with a snapshot. A reader that comes from another node may know more than this
/// one has applied.
async fn resume(group: &Group, last: Option<Cursor>) -> Result<Cursor, &'static str> {
    let last = last.ok_or("start")?;
    if group.events().after(last, 0) == Err(Gap::Ahead)
        && let Err(failure) = group.read_index().await
    {
        tracing::debug!(%failure, "cannot find out whether an event's id is newer, or of another cluster");
    }
    group.events().after(last, 0).map(|_| last).map_err(reason)
}

const fn reason(gap: Gap) -> &'static str {
    match gap {
        Gap::Forgotten => "the events after this id are forgotten",
        Gap::NeverSeen => {
            "this node does not have the events after this id: it has started since, or received a snapshot"
        }
        Gap::Ahead => "this node has not applied this id yet, or it is of another cluster",
    }
}

fn snapshot(events: &Events, reason: &str) -> (Bytes, Cursor) {
    let membership = events.membership();
    let event = sse::event("snapshot", membership.cursor(), &describe(&membership, reason));
    (event.into(), membership.cursor())
}

/// One reader.
struct Reader {
    events: Events,
    changed: watch::Receiver<()>,
    /// The last event that it has; `None` when the stream has ended.
    cursor: Option<Cursor>,
    follow: bool,
    stop: CancellationToken,
    cut_off: Counter,
    _permit: OwnedSemaphorePermit,
}

impl Reader {
    /// The next piece of the body; `None` at its end.
    async fn next(&mut self) -> Option<Bytes> {
        let cursor = self.cursor.take()?;
        loop {
            self.changed.borrow_and_update();
            match self.events.after(cursor, PIECE) {
                Ok(events) if events.is_empty() => {}
                Ok(events) => {
                    self.cursor = Some(events.last().map_or(cursor, |last| last.at));
                    return Some(events.iter().map(|event| event_text(event)).collect::<String>().into());
                }
                Err(Gap::Forgotten) => {
                    self.cut_off.inc();
                    return Some(cut_off(cursor));
                }
                Err(gap) => {
                    let (event, cursor) = snapshot(&self.events, reason(gap));
                    self.cursor = Some(cursor);
                    return Some(event);
                }
            }
            if !self.follow {
                return None;
            }
            let changed = tokio::select! {
                biased;
                () = self.stop.cancelled() => return None,
                changed = timeout(KEEP_ALIVE, self.changed.changed()) => changed,
            };
            match changed {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return None,
                Err(_) => {
                    self.cursor = Some(cursor);
                    return Some(Bytes::from_static(b": alive\n\n"));
                }
            }
        }
    }
}

fn cut_off(cursor: Cursor) -> Bytes {
    tracing::warn!(last = %cursor, "disconnecting a reader of events that is too slow");
    let detail = "you read too slowly, and the events after this id are forgotten; connect again for a new snapshot";
    sse::event("cut_off", cursor, &json!({"after": cursor.to_string(), "detail": detail})).into()
}

fn describe(membership: &MembershipView, reason: &str) -> Value {
    let node = |view: NodeView| {
        let role = membership.roles.get(&view.node.id).copied();
        let mut shown = node(&view);
        shown["role"] = json!(role.map(role_name));
        shown
    };
    let (leader, term) = membership.applied.map_or((None, None), |applied| (Some(applied.leader), Some(applied.term)));
    json!({
        "reason": reason,
        "applied": membership.applied.map(|applied| applied.index),
        "leader": leader,
        "term": term,
        "nodes": membership.roster.node_views().map(node).collect::<Vec<_>>(),
    })
}

fn event_text(event: &Event) -> String {
    let (name, data) = match &event.kind {
        EventKind::Node(Change::Joined(now)) => ("joined", json!({"node": node(now)})),
        EventKind::Node(Change::Left(was, reason)) => {
            ("left", json!({"node": node(was), "reason": reason_name(*reason)}))
        }
        EventKind::Node(Change::State { now, before }) => ("state", json!({"node": node(now), "before": before})),
        EventKind::Node(Change::Owner { now, before }) => {
            ("owner", json!({"node": node(now), "before": owner(*before)}))
        }
        EventKind::Role { node: id, view, before, now } => {
            let node = view.as_ref().map_or_else(|| json!({"id": id}), node);
            ("role", json!({"node": node, "role": now.map(role_name), "before": before.map(role_name)}))
        }
        EventKind::Leader { leader, view, term, before } => {
            let node = view.as_ref().map_or_else(|| json!({"id": leader}), node);
            ("leader", json!({"node": node, "term": term, "before": before}))
        }
    };
    sse::event(name, event.at, &data)
}

fn node(view: &NodeView) -> Value {
    let (node, owner) = (&view.node, view.owner);
    json!({
        "id": node.id,
        "short_id": node.short_id,
        "generation": node.generation,
        "name": node.name,
        "roles": node.roles,
        "state": view.state,
        "owner": owner.map(|(owner, _)| owner),
        "epoch": owner.map(|(_, epoch)| epoch),
    })
}

fn owner(owner: Option<(NodeId, Epoch)>) -> Value {
    owner.map_or(Value::Null, |(owner, epoch)| json!({"owner": owner, "epoch": epoch}))
}

const fn reason_name(reason: LeaveReason) -> &'static str {
    match reason {
        LeaveReason::Removed => "removed",
        LeaveReason::Restarted => "restarted",
    }
}

const fn role_name(role: RaftRole) -> &'static str {
    match role {
        RaftRole::Voter => "voter",
        RaftRole::Learner => "learner",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_readers_is_limited() {
        let readers = Readers { permits: Arc::new(Semaphore::new(MAX_READERS)), cut_off: Counter::default() };
        let mut permits: Vec<_> = (0..MAX_READERS).map(|_| readers.enter().unwrap()).collect();
        assert_eq!(readers.enter().unwrap_err().code, Code::Busy);
        permits.pop();
        assert_eq!(readers.count(), MAX_READERS - 1);
        assert!(readers.enter().is_ok());
    }
}
