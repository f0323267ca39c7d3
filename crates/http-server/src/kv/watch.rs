//! `GET /v1/kv/watch`: the event encoding that the API and the app socket share, and the route that watches a remote
//! store.

use super::{Store, api_entry, unexpected_reply};
use crate::follow::{Feed, ReadResult, StreamBuilder, last_event_id, write_event};
use crate::{Input, Problem, Reply, Routes, convert};
use axum::extract::State;
use bytes::Bytes;
use longshore_api::Events;
use longshore_api::watch::{self, WatchEvent, WatchQuery};
use longshore_wire::Failure;
use longshore_wire::kv::{KvChange, KvReply, KvRequest};
use tokio_util::sync::CancellationToken;

/// Returns the first revision that a watch reports, or `None` to start at the current revision.
///
/// # Errors
/// Fails if `Last-Event-ID` is not a revision.
pub fn first_revision(input: &Input<0, WatchQuery>) -> Result<Option<u64>, Problem> {
    let last = last_event_id(&input.parts.headers)?.map(str::parse::<u64>).transpose();
    let last = last.map_err(|_| Problem::invalid("last-event-id is not a revision (expected an integer)"))?;
    Ok(last.or(input.query.since).map(|last| last.saturating_add(1)).or(input.query.from))
}

/// Streams a watch as server-sent events. The feed's position is the last revision that was sent.
pub fn respond(feed: impl Feed<Position = u64>, start: u64, stop: &CancellationToken) -> Reply<Events<WatchEvent>> {
    Reply::stream(StreamBuilder::events(stop).first(position_event("start", start)).follow(feed, start))
}

/// Returns a `gap` event: changes up to `revision` may be missing.
pub fn gap(revision: u64) -> ReadResult<u64> {
    ReadResult::Next(position_event("gap", revision), revision)
}

/// Returns a `progress` event: no watched key changed between the revision `sent` and `revision`. Sends nothing if the
/// revision has not advanced.
pub fn progress(sent: u64, revision: u64) -> ReadResult<u64> {
    ReadResult::Next(if revision > sent { position_event("progress", revision) } else { Bytes::new() }, revision)
}

/// Encodes a `put` or `delete` event for each change.
pub fn encode(changes: impl IntoIterator<Item = KvChange>) -> Bytes {
    let mut out = Vec::new();
    for change in changes {
        match change {
            KvChange::Put(put) => write_event(&mut out, "put", put.revision, &WatchEvent::Put(api_entry(put))),
            KvChange::Delete { key, revision, lease } => {
                write_event(&mut out, "delete", revision, &WatchEvent::Delete { key, revision, lease });
            }
        }
    }
    out.into()
}

/// Encodes a server-sent event that carries only a revision, such as `start`, `gap` or `progress`.
fn position_event(name: &str, revision: u64) -> Bytes {
    let mut out = Vec::new();
    write_event(&mut out, name, revision, &WatchEvent::Position { revision });
    out.into()
}

/// Returns the watch route for a store on another node. Each poll is a separate request, so a watch survives a change
/// of that node. It ends when the store is unreachable or `stop` is cancelled.
pub fn remote_route<S: Store>(store: S, stop: CancellationToken) -> Routes<(S, CancellationToken)> {
    Routes::new((store, stop)).add(watch::KEYS, watch_remote::<S>)
}

/// Handles a watch request by polling the store on another node.
async fn watch_remote<S: Store>(
    State((store, stop)): State<(S, CancellationToken)>,
    input: Input<0, WatchQuery>,
) -> Result<Reply<Events<WatchEvent>>, Problem> {
    let from = first_revision(&input)?;
    let watch = RemoteWatch { store, query: input.query };
    // Send a first request even if the start revision is known, so that an error is returned before the response
    // headers.
    match watch.request(None).await? {
        KvReply::Changes { revision, .. } => {
            Ok(respond(watch, from.map_or(revision, |from| from.saturating_sub(1)), &stop))
        }
        other => Err(unexpected_reply(&other)),
    }
}

/// A feed of key changes that polls the store on another node.
struct RemoteWatch<S> {
    store: S,
    query: WatchQuery,
}

impl<S: Store> RemoteWatch<S> {
    /// Requests the changes that start at revision `from`.
    async fn request(&self, from: Option<u64>) -> Result<KvReply, Failure> {
        let prefix = self.query.prefix.clone();
        let consistency = convert::consistency(self.query.consistency);
        self.store.request(None, KvRequest::Watch { prefix, from, consistency }).await
    }
}

impl<S: Store> Feed for RemoteWatch<S> {
    type Position = u64;

    async fn read(&mut self, sent: &u64) -> Result<ReadResult<u64>, Failure> {
        Ok(match self.request(Some(sent.saturating_add(1))).await? {
            KvReply::Changes { gap: true, revision, .. } => gap(revision),
            KvReply::Changes { changes, revision, .. } if changes.is_empty() => progress(*sent, revision),
            KvReply::Changes { changes, revision, .. } => ReadResult::Next(encode(changes), revision),
            _ => ReadResult::CaughtUp,
        })
    }
}
