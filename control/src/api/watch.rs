//! `GET /v1/kv/watch`, straight from this node's state. [`longshore_http::kv::watch`] has the events.

use super::{Answer, Api};
use crate::services::kv::{MAX_CHANGES_BYTES, Seen, Watch, change_of};
use axum::extract::Query;
use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use longshore_http::kv::watch::{WatchQuery, change_event, idle_event, revision_event};
use longshore_http::sse;
use longshore_state::KvRecord;
use tokio::sync::Mutex;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes.untyped("GET /v1/kv/watch", longshore_api::Access::Read, watch)
}

/// The event of the last large change, and its revision. Thousands of watches may send it, and only the first of them writes it.
#[derive(Debug, Default)]
pub(crate) struct LargeEvent(Mutex<(u64, Bytes)>);

impl LargeEvent {
    async fn of(&self, change: &KvRecord) -> Bytes {
        let mut last = self.0.lock().await;
        if last.0 != change.revision() {
            *last = (change.revision(), changed(change).into());
        }
        last.1.clone()
    }
}

pub(super) async fn watch(api: Api, Query(query): Query<WatchQuery>, headers: HeaderMap) -> Answer {
    let from = query.first_revision(&headers)?;
    let watch = api.kv.watch(query.prefix, from, query.consistency).await?;
    let sent = watch.position();
    let head = stream::iter([revision_event("start", sent)]);
    let rest = stream::unfold((watch, sent, api), |(mut watch, sent, api)| async move {
        let (text, sent) = next_events(&api, &mut watch, sent).await?;
        Some((text, (watch, sent, api)))
    });
    Ok(sse::response(head.chain(rest)))
}

/// The next events, and the last revision in them; `None` when the node stops.
async fn next_events(api: &Api, watch: &mut Watch, sent: u64) -> Option<(Bytes, u64)> {
    let changes = match api.lifecycle.stop_token().run_until_cancelled(watch.next()).await? {
        Seen::Changes(changes) => changes,
        Seen::Gap(revision) => return Some((revision_event("gap", revision), revision)),
    };
    let is_large = |change: &KvRecord| change.value().is_some_and(|value| value.len() >= MAX_CHANGES_BYTES);
    let text = match changes.as_slice() {
        [] => idle_event(sent, watch.position()),
        // A large change always comes alone.
        [change] if is_large(change) => api.large_event.of(change).await,
        changes => changes.iter().map(changed).collect::<String>().into(),
    };
    Some((text, changes.last().map_or(watch.position(), KvRecord::revision)))
}

fn changed(change: &KvRecord) -> String {
    change_event(change_of(change))
}
