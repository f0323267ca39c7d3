//! `GET /v1/kv/watch`, served from this node's state. [`longshore_http::kv::watch`] encodes the events.

use crate::api::{Api, Routes};
use crate::resources::kv::{MAX_CHANGES_BYTES, Watch, WatchUpdate, to_kv_change};
use bytes::Bytes;
use longshore_api::Events;
use longshore_api::watch::{KEYS, WatchEvent, WatchQuery};
use longshore_http::follow::{Feed, ReadResult};
use longshore_http::kv::watch::{encode, first_revision, gap, progress, respond};
use longshore_http::{Input, Problem, Reply, convert};
use longshore_state::KvRecord;
use longshore_wire::Failure;
use tokio::sync::Mutex;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(KEYS, watch)
}

/// Caches the encoded event of the latest large change, with its revision. Thousands of watches may send the same
/// event, and only the first has to encode it.
#[derive(Debug, Default)]
pub(crate) struct LargeEventCache(Mutex<(u64, Bytes)>);

impl LargeEventCache {
    /// Returns the encoded event for a key change, from the cache if that holds the same revision.
    async fn get_or_encode(&self, change: &KvRecord) -> Bytes {
        let mut cached = self.0.lock().await;
        if cached.0 != change.revision() {
            *cached = (change.revision(), encode([to_kv_change(change)]));
        }
        cached.1.clone()
    }
}

async fn watch(api: Api, input: Input<0, WatchQuery>) -> Result<Reply<Events<WatchEvent>>, Problem> {
    let from = first_revision(&input)?;
    let watch = api.kv.watch(input.query.prefix, from, convert::consistency(input.query.consistency)).await?;
    let start = watch.position();
    Ok(respond(LocalWatch { watch, api: api.clone() }, start, api.lifecycle.stop_token()))
}

/// A feed of the key changes that one watch reads from this node's state.
struct LocalWatch {
    watch: Watch,
    api: Api,
}

impl Feed for LocalWatch {
    /// The key-value revision up to which changes have been sent.
    type Position = u64;

    async fn read(&mut self, sent: &u64) -> Result<ReadResult<u64>, Failure> {
        let changes = match self.watch.next().await {
            WatchUpdate::Changes(changes) => changes,
            WatchUpdate::Gap(revision) => return Ok(gap(revision)),
        };
        let is_large = |change: &KvRecord| change.value().is_some_and(|value| value.len() >= MAX_CHANGES_BYTES);
        Ok(match changes.as_slice() {
            [] => progress(*sent, self.watch.position()),
            // A large change is always in a batch of its own.
            [change] if is_large(change) => {
                ReadResult::Next(self.api.large_event_cache.get_or_encode(change).await, change.revision())
            }
            [.., last] => ReadResult::Next(encode(changes.iter().map(to_kv_change)), last.revision()),
        })
    }
}
