//! Sends tasks' requests to the cluster, over the session with the owner.
//!
//! A request waits for a session, and is retried if the session is lost. All retries have the same [`WriteId`], so the
//! cluster applies a write only once. A task notices a change of owner only as a slower response.

use super::key_cache::{KeyCache, Scope, scope_of};
use super::labels::NodeLabels;
use super::run_state::FENCE;
use crate::log_index::LogIndex;
use bytes::Bytes;
use longshore_http::kv::{CachedRead, Store};
use longshore_transport::{Backoff, Session};
use longshore_wire::data::Removal;
use longshore_wire::image::{ImageClaim, ImageClaimReply};
use longshore_wire::kv::{Consistency, KvReply, KvRequest, KvResponse, WriteId};
use longshore_wire::rights::{KeyScope, SiteKeys};
use longshore_wire::schedule::TickClaim;
use longshore_wire::task::TaskSpec;
use longshore_wire::topic::TopicReply;
use longshore_wire::worker::{TaskKv, TaskTopic, TopicResponse};
use longshore_wire::{Code, Failure, Outcome, RequestId, TaskId, class, decode, encode};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use ulid::Ulid;

/// How long a request waits for a session.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Total timeout for a request, including all retries. It is extended while the link is busy with a transfer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A link that moves this much within [`REQUEST_TIMEOUT`] carries more than heartbeats.
const MIN_PROGRESS_BYTES: u32 = 32 * 1024;
/// Limits the extensions, because other traffic could hide that the owner never responds.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(600);
/// Limit for one task's concurrent requests. The session needs capacity for leases, reports and other tasks.
const MAX_REQUESTS_PER_TASK: usize = 128;
const RETRY_BACKOFF_INITIAL: Duration = Duration::from_millis(50);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The session with the owner, or the reason why there is none.
pub(crate) type CurrentSession = Result<Session, String>;

/// One task's access to the key-value store.
#[derive(Clone)]
pub(super) struct TaskStore {
    /// Sends requests to the control node that owns this worker.
    pub(super) uplink: Uplink,
    pub(super) task: TaskId,
    /// Limits the number of the task's concurrent requests.
    permits: Arc<Semaphore>,
    key_cache: Arc<KeyCache>,
    /// The app's namespace in the key cache.
    scope: Scope,
    /// Set if the task is confined to the keys of its site. The cache also holds those of the app's other flows.
    labels: Option<Arc<NodeLabels>>,
}

impl TaskStore {
    pub(super) fn new(uplink: Uplink, spec: &TaskSpec, key_cache: Arc<KeyCache>, labels: &Arc<NodeLabels>) -> Self {
        let task = spec.task.clone();
        let permits = Arc::new(Semaphore::new(MAX_REQUESTS_PER_TASK));
        let labels = (spec.settings.keys == KeyScope::Site).then(|| Arc::clone(labels));
        Self { uplink, task, permits, key_cache, scope: scope_of(spec), labels }
    }

    fn site_keys(&self) -> Option<SiteKeys> {
        self.labels.as_deref().map(NodeLabels::site_keys)
    }

    /// Acquires a permit for a request, and generates a write id unless the task has supplied one.
    pub(super) async fn admit(&self, id: Option<WriteId>) -> Result<(SemaphorePermit<'_>, WriteId), Failure> {
        let busy = |_| {
            Failure::new(
                Code::Busy,
                format!("this task already has {MAX_REQUESTS_PER_TASK} requests and watches in flight"),
            )
        };
        let permit = timeout_at(Instant::now() + REQUEST_TIMEOUT, self.permits.acquire()).await.map_err(busy)?;
        let write = match id {
            Some(id) => id,
            None => {
                // Wait for a session first, because it provides a recent log index. With an old index, the cluster
                // could not tell whether this request is a retry.
                self.uplink.wait_for_session(Instant::now() + REQUEST_TIMEOUT).await?;
                WriteId { id: RequestId::from(Ulid::generate()), since: self.uplink.log_index.last() }
            }
        };
        Ok((permit.expect("the semaphore is never closed"), write))
    }
}

impl Store for TaskStore {
    async fn request(&self, id: Option<WriteId>, request: KvRequest) -> Result<KvReply, Failure> {
        let (_permit, write) = self.admit(id).await?;
        let task = self.task.clone();
        let fence = FENCE.try_get().ok();
        let send = |request| self.uplink.call_kv(TaskKv { task, fence, write: Some(write), request });
        self.key_cache.send_and_update(&self.scope, self.site_keys().as_ref(), request, send).await
    }

    async fn read_cached(&self, key: &str) -> Result<CachedRead, Failure> {
        let request = KvRequest::Get { key: key.to_owned(), consistency: Consistency::Linearizable };
        let body = encode(&TaskKv { task: self.task.clone(), fence: FENCE.try_get().ok(), write: None, request });
        let uplink = self.uplink.clone();
        let permits = Arc::clone(&self.permits);
        // Make a single attempt. On failure, the cache responds instead of a retry.
        let cluster_read = async move {
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            let busy = |_| Failure::new(Code::Busy, "this task has too many requests in flight");
            let _permit = timeout_at(deadline, permits.acquire()).await.map_err(busy)?;
            let KvResponse { index, reply } = uplink.attempt(class::KV, body.into(), deadline).await?;
            uplink.log_index.record(index);
            Ok(reply)
        };
        let read = self.key_cache.read(&self.scope, key, self.uplink.is_connected().then_some(cluster_read)).await;
        let is_from_cluster = read.as_ref().is_ok_and(|read| read.stale_secs.is_none());
        match self.site_keys() {
            Some(keys) if !is_from_cluster && !keys.can_read(key) => Err(keys.missing("read", key)),
            _ => read,
        }
    }
}

/// Sends requests to the control node that currently owns this worker. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Uplink {
    session: watch::Receiver<CurrentSession>,
    log_index: LogIndex,
    /// How long a request waits for a session with the owner.
    session_timeout: Duration,
}

impl Uplink {
    /// Creates an uplink that uses the sessions published by the connection loop.
    pub(crate) const fn new(session: watch::Receiver<CurrentSession>, index: LogIndex) -> Self {
        Self { session, log_index: index, session_timeout: SESSION_TIMEOUT }
    }

    #[cfg(test)]
    pub(crate) fn with_session_timeout(self, session_timeout: Duration) -> Self {
        Self { session_timeout, ..self }
    }

    /// The Raft log index from the cluster's most recent response.
    pub(super) fn log_index(&self) -> u64 {
        self.log_index.last()
    }

    /// Returns a receiver that is signaled when the worker gains or loses its session.
    pub(crate) fn sessions(&self) -> watch::Receiver<CurrentSession> {
        self.session.clone()
    }

    /// Whether there is an open session with the owner.
    pub(crate) fn is_connected(&self) -> bool {
        is_live(&self.session.borrow())
    }

    /// Sends a KV request. Retries for up to 30 s if the session is lost or the cluster is busy.
    ///
    /// # Errors
    /// The last failure. Its outcome is *unknown* if any attempt may have been applied.
    pub(crate) async fn call_kv(&self, request: TaskKv) -> Result<KvReply, Failure> {
        let body = Bytes::from(encode(&request));
        let KvResponse { index, reply } = retry(|deadline| self.attempt(class::KV, body.clone(), deadline)).await?;
        self.log_index.record(index);
        Ok(reply)
    }

    /// Like [`Uplink::call_kv`], for a topic request.
    pub(super) async fn call_topic(&self, request: &TaskTopic) -> Result<TopicReply, Failure> {
        let body = Bytes::from(encode(request));
        let TopicResponse { index, mut reply } =
            retry(|deadline| self.attempt(class::TOPIC, body.clone(), deadline)).await?;
        if let TopicReply::Page(page) = &mut reply {
            page.unpack();
        }
        self.log_index.record(index);
        Ok(reply)
    }

    /// Sends a request that may be large, without retries. It times out only if the link makes no progress.
    pub(super) async fn transfer_once<A: DeserializeOwned>(&self, class: &str, body: Vec<u8>) -> Result<A, Failure> {
        self.attempt(class, body.into(), Instant::now() + REQUEST_TIMEOUT).await
    }

    /// Sends any other request to the owner, without retries.
    ///
    /// # Errors
    /// The owner's failure; [`Code::NotConnected`] without a session.
    pub(super) async fn request_once(&self, class: &str, body: Vec<u8>) -> Result<Bytes, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let session = self.wait_for_session(deadline).await?;
        session.request(class, body, deadline.saturating_duration_since(Instant::now())).await
    }

    /// Requests the cluster's permission for a leased task to run a scheduled tick.
    ///
    /// # Errors
    /// [`Code::Conflict`] if permission is denied. After any other failure, the decision is unknown.
    pub(crate) async fn claim_tick(&self, claim: &TickClaim) -> Result<(), Failure> {
        retry(|_| self.request_once(class::CLAIM_TICK, encode(claim))).await.map(drop)
    }

    /// Asks the cluster which image a tag stands for, or proposes one.
    ///
    /// # Errors
    /// [`Code::Unsupported`] below feature level 14.
    pub(crate) async fn claim_image(&self, claim: &ImageClaim) -> Result<ImageClaimReply, Failure> {
        retry(|deadline| self.attempt(class::CLAIM_IMAGE, encode(claim).into(), deadline)).await
    }

    /// Queries which of these apps have been removed. Returns an empty list if the query fails.
    pub(crate) async fn fetch_removals(&self, apps: &BTreeSet<String>) -> Vec<Removal> {
        if apps.is_empty() {
            return Vec::new();
        }
        self.request_once(class::REMOVALS, encode(apps))
            .await
            .ok()
            .and_then(|response| decode(&response).ok())
            .unwrap_or_default()
    }

    /// Sends a request to the owner once, after waiting for a session, and decodes the response.
    async fn attempt<A: DeserializeOwned>(&self, class: &str, body: Bytes, deadline: Instant) -> Result<A, Failure> {
        let session = self.wait_for_session(deadline).await?;
        let request = session.request(class, body, MAX_TRANSFER_TIME);
        let reply = while_advancing(request, deadline, REQUEST_TIMEOUT, || session.link_bytes())
            .await
            .ok_or_else(|| Failure::unknown(Code::Timeout, "timed out waiting for a reply from the control node"))??;
        decode(&reply)
            .map_err(|error| Failure::unknown(Code::Internal, format!("cannot decode the owner's response: {error}")))
    }

    pub(super) async fn wait_for_session(&self, deadline: Instant) -> Result<Session, Failure> {
        let wait_deadline = deadline.min(Instant::now() + self.session_timeout);
        let mut session = self.session.clone();
        let not_connected = |message: String| Failure::new(Code::NotConnected, message);
        match timeout_at(wait_deadline, session.wait_for(is_live)).await {
            Ok(Ok(live)) => live.clone().map_err(not_connected),
            Ok(Err(_)) => Err(not_connected("this worker is stopping".to_owned())),
            Err(_) => {
                let seconds = self.session_timeout.as_secs();
                Err(not_connected(format!("no connection to the cluster for {seconds} s; try again later")))
            }
        }
    }
}

/// Waits for `request` until `deadline`, and beyond it as long as `link_bytes` keeps growing: on a slow link, a large
/// request or reply takes longer, and so does a small one behind it. Returns `None` on a timeout.
async fn while_advancing<T>(
    request: impl Future<Output = T>,
    mut deadline: Instant,
    extension: Duration,
    link_bytes: impl Fn() -> u32,
) -> Option<T> {
    let mut request = std::pin::pin!(request);
    loop {
        let before = link_bytes();
        if let Ok(result) = timeout_at(deadline, &mut request).await {
            return Some(result);
        }
        if link_bytes().wrapping_sub(before) < MIN_PROGRESS_BYTES {
            return None;
        }
        deadline = Instant::now() + extension;
    }
}

/// Retries a request for up to 30 s if the session is lost or the cluster is busy.
pub(super) async fn retry<T, F: Future<Output = Result<T, Failure>>>(
    attempt: impl Fn(Instant) -> F,
) -> Result<T, Failure> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut backoff = Backoff::new(RETRY_BACKOFF_INITIAL, RETRY_BACKOFF_MAX);
    let mut may_have_applied = false;
    loop {
        let failure = match attempt(deadline).await {
            Ok(reply) => return Ok(reply),
            Err(failure) => failure,
        };
        may_have_applied |= failure.outcome == Outcome::Unknown;
        let retry_at = Instant::now() + backoff.next();
        if !is_retryable(failure.code) || retry_at >= deadline {
            let outcome = match failure.outcome {
                // This attempt was rejected before it reached the store, which says nothing about earlier attempts.
                Outcome::NotDone if may_have_applied && !is_rejected_by_store(failure.code) => Outcome::Unknown,
                outcome => outcome,
            };
            return Err(Failure { outcome, ..failure });
        }
        tracing::debug!(%failure, "retrying a request");
        sleep_until(retry_at).await;
    }
}

/// Whether there is a session with the owner, and it is still open.
pub(super) fn is_live(session: &CurrentSession) -> bool {
    session.as_ref().is_ok_and(|session| !session.is_closed())
}

/// Whether the key-value store itself rejected the request, in which case it rejects every retry in the same way.
const fn is_rejected_by_store(code: Code) -> bool {
    matches!(code, Code::Invalid | Code::NotFound | Code::Conflict | Code::TooLarge)
}

/// Whether the failure is caused by the connection or by a transient cluster state, so that a retry may succeed.
pub(super) const fn is_retryable(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::NotOwner | Code::StaleEpoch | Code::NoQuorum | Code::Busy | Code::Timeout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::task::Poll;

    #[tokio::test]
    async fn a_request_times_out_only_when_the_link_stops_moving() {
        // Time is counted in readings of the link, and the reply arrives after 20 of them.
        for (step_bytes, busy_readings, completes) in [(40_000, 99, true), (40_000, 6, false), (500, 99, false)] {
            let readings = Cell::new(0);
            let link_bytes = || readings.replace(readings.get() + 1).min(busy_readings) * step_bytes;
            let request = poll_fn(|_| if readings.get() >= 20 { Poll::Ready(()) } else { Poll::Pending });
            let result = while_advancing(request, Instant::now(), Duration::from_millis(1), link_bytes).await;
            assert_eq!(result.is_some(), completes);
        }
    }
}
