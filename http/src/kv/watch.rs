//! `GET /v1/kv/watch`: changes as server-sent events (WHATWG HTML §9.2).
//!
//! | event | data | meaning |
//! |---|---|---|
//! | `start` | `{revision}` | all changes after this revision follow |
//! | `put` | the entry | a key was written |
//! | `delete` | `{key, revision, lease}` | a key was deleted |
//! | `progress` | `{revision}` | all changes up to this revision were sent |
//! | `gap` | `{revision}` | changes up to here may be missing: list the keys, then go on |
//!
//! The id of an event is its revision. A reader that connects again sends it as `Last-Event-ID`, and gets the changes after it.
//! Nothing is queued for a slow reader: it gets a `gap` when the history no longer has the changes that it lacks.

use super::{Store, entry_json, unexpected};
use crate::Problem;
use crate::sse::{self, LAST, event};
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use longshore_wire::kv::{Consistency, KvChange, KvReply, KvRequest};
use serde::Deserialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;

/// Query of a watch.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchQuery {
    /// What the keys start with.
    #[serde(default)]
    pub prefix: String,
    /// The first revision that the reader lacks.
    from: Option<u64>,
    /// The last revision that the reader has.
    since: Option<u64>,
    /// How fresh the start must be.
    #[serde(default)]
    pub consistency: Consistency,
}

impl WatchQuery {
    /// Where the watch starts; `None` for now.
    ///
    /// # Errors
    /// When `Last-Event-ID` is not a revision.
    pub fn first_revision(&self, headers: &HeaderMap) -> Result<Option<u64>, Problem> {
        let wrong = || Problem::invalid(format!("{LAST} is not a revision (a whole number)"));
        let last = headers.get(LAST).map(|value| value.to_str().ok().and_then(|text| text.trim().parse::<u64>().ok()));
        let last = last.map(|last| last.ok_or_else(wrong)).transpose()?;
        Ok(last.or(self.since).map(|last| last.saturating_add(1)).or(self.from))
    }
}

/// `start`, `progress` or `gap`.
pub fn revision_event(name: &str, revision: u64) -> Bytes {
    event(name, revision, &json!({"revision": revision})).into()
}

/// What is sent after a time without changes: `progress` if the watch is past the revision that was `sent` last.
pub fn idle_event(sent: u64, position: u64) -> Bytes {
    if position > sent { revision_event("progress", position) } else { Bytes::from_static(b": keep-alive\n\n") }
}

/// `put` or `delete`.
pub fn change_event(change: KvChange) -> String {
    match change {
        KvChange::Put(entry) => event("put", entry.revision, &json!(entry_json(entry))),
        KvChange::Delete { key, revision, lease } => {
            event("delete", revision, &json!({"key": key, "revision": revision, "lease": lease}))
        }
    }
}

/// The route for a store on another node. Each step is a request of its own, so a watch outlasts a change of that node. It ends
/// when the store cannot be reached, or `stop` is cancelled.
pub fn remote_route<T: Store>(store: T, stop: CancellationToken) -> crate::Routes<(T, CancellationToken)> {
    crate::Routes::new((store, stop)).untyped("GET /v1/kv/watch", longshore_api::Access::Read, watch::<T>)
}

async fn watch<S: Store>(
    State((store, stop)): State<(S, CancellationToken)>,
    Query(query): Query<WatchQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let from = query.first_revision(&headers)?;
    // Also with a revision: a refusal must come before the head of the answer.
    let (_, now) = step(&store, &query, None).await?;
    let start = from.map_or(now, |from| from.saturating_sub(1));
    let rest = stream::unfold((store, query, start), |(store, query, sent)| async move {
        let (text, sent) = step(&store, &query, Some(sent)).await.ok()?;
        Some((text, (store, query, sent)))
    });
    Ok(sse::response(stream::iter([revision_event("start", start)]).chain(rest).take_until(stop.cancelled_owned())))
}

/// The events after a revision, and the revision after them.
async fn step(store: &impl Store, query: &WatchQuery, after: Option<u64>) -> Result<(Bytes, u64), Problem> {
    let from = after.map(|after| after.saturating_add(1));
    let request = KvRequest::Watch { prefix: query.prefix.clone(), from, consistency: query.consistency };
    match store.request(None, request).await? {
        KvReply::Changes { gap: true, revision, .. } => Ok((revision_event("gap", revision), revision)),
        KvReply::Changes { changes, revision, .. } if changes.is_empty() => {
            Ok((idle_event(after.unwrap_or(revision), revision), revision))
        }
        KvReply::Changes { changes, revision, .. } => {
            Ok((changes.into_iter().map(change_event).collect::<String>().into(), revision))
        }
        other => Err(unexpected(&other)),
    }
}
