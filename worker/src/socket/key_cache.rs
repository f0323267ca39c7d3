//! The worker's cache of the keys that its tasks have read with `consistency=cached`.
//!
//! ```text
//! cached read ──▶ cluster ── every reply to a task ──▶ table (memory) ── changes ──▶ disk (sled)
//!      └── no session, or no reply in time ───────────▶ table ◀── on first use ────────┘
//! ```
//!
//! Reads use only the in-memory table, so a disk failure never fails a read. A reply is returned to its task only after
//! the change has been written to disk.

mod database;
mod disk;
mod table;
#[cfg(test)]
mod tests;

use super::uplink::is_retryable;
use disk::DiskStore;
use longshore_http::kv::CachedRead;
use longshore_spawn::TaskTracker;
use longshore_wire::kv::{KvReply, KvRequest};
use longshore_wire::rights::SiteKeys;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use table::{CacheKey, CacheTable};
pub(super) use table::{Scope, Stamp};
use tokio::time::{Instant, timeout};

/// How long a read waits for the cluster if the key is cached. A dead connection is detected only much later.
const CACHE_HIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a read waits for the cluster if the key is not cached.
const CACHE_MISS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a reply may be delayed by disk I/O.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for reads in flight while the cluster is not responding.
const MAX_OVERDUE_READS: usize = 32;

/// Caches the keys that tasks read with `consistency=cached`, so that those reads work while disconnected.
pub(super) struct KeyCache {
    table: Mutex<CacheTable>,
    /// Locked while the table is loaded or persisted.
    disk: Arc<tokio::sync::Mutex<DiskStore>>,
    /// Whether an earlier worker process left a cache on disk, which any write may make stale.
    existed_at_start: bool,
    /// The reads that are waiting for the cluster, oldest first, each with its key and the time at which it was sent.
    pending_reads: Mutex<BTreeMap<Stamp, (CacheKey, Instant)>>,
    tracker: TaskTracker,
}

impl KeyCache {
    /// Creates the cache. The database is opened lazily, on first use.
    pub(super) fn new(data_dir: &Path, tracker: TaskTracker) -> Arc<Self> {
        let path = data_dir.join("known-keys");
        let existed_at_start = path.exists();
        let disk = Arc::new(DiskStore::new(path).into());
        Arc::new(Self { table: Mutex::default(), disk, existed_at_start, pending_reads: Mutex::default(), tracker })
    }

    /// Sends a task's request, and updates the cache from the reply.
    pub(super) async fn send_and_update<F: Future<Output = Result<KvReply, Failure>>>(
        self: &Arc<Self>,
        scope: &Scope,
        site_keys: Option<&SiteKeys>,
        request: KvRequest,
        send: impl FnOnce(KvRequest) -> F,
    ) -> Result<KvReply, Failure> {
        // Always take a stamp, because the cache may come into use while this request is in flight.
        let sent_at = self.table().next_stamp();
        let request_copy = request.clone();
        let reply = send(request).await?;
        if self.existed_at_start {
            self.load().await;
        }
        if self.table().apply_reply((scope, site_keys), (&request_copy, &reply), sent_at, unix_seconds()) {
            self.persist().await;
        }
        Ok(reply)
    }

    /// Reads a key from the cluster, falling back to the cache. `cluster_read` is `None` if there is no session.
    pub(super) async fn read(
        self: &Arc<Self>,
        scope: &Scope,
        key: &str,
        cluster_read: Option<impl Future<Output = Result<KvReply, Failure>> + Send + 'static>,
    ) -> Result<CachedRead, Failure> {
        let id = (scope.clone(), key.to_owned());
        self.load().await;
        let is_cached = self.table().get(&id).is_some();
        let (is_overdue, should_send) = self.check_backlog(&id);
        if should_send && let Some(cluster_read) = cluster_read {
            // The read continues after the timeout, so that a slow link still refreshes the cache.
            let (reply_sender, reply_receiver) = tokio::sync::oneshot::channel();
            self.spawn_refresh(id.clone(), cluster_read, reply_sender);
            let max_wait = match (is_cached, is_overdue) {
                (true, true) => Duration::ZERO,
                (true, false) => CACHE_HIT_TIMEOUT,
                (false, _) => CACHE_MISS_TIMEOUT,
            };
            match timeout(max_wait, reply_receiver).await {
                Ok(Ok(Ok(KvReply::Entry(entry)))) => {
                    self.persist().await;
                    return Ok(CachedRead { entry, stale_secs: None });
                }
                Ok(Ok(Err(failure))) if !is_retryable(failure.code) && failure.code != Code::NotConnected => {
                    return Err(failure);
                }
                _ => {}
            }
        }
        let (entry, confirmed_at) = self.table().get(&id).ok_or_else(|| {
            let message = format!("the cluster is not responding, and this worker has no cached value for '{key}'");
            Failure::new(Code::NotConnected, message)
        })?;
        Ok(CachedRead { entry, stale_secs: Some(unix_seconds().saturating_sub(confirmed_at)) })
    }

    /// Returns whether an earlier read is overdue, and whether a new read of this key should be sent.
    fn check_backlog(&self, id: &CacheKey) -> (bool, bool) {
        let reads = lock(&self.pending_reads);
        let is_overdue = reads.values().next().is_some_and(|(_, sent_at)| sent_at.elapsed() >= CACHE_HIT_TIMEOUT);
        let should_send =
            !is_overdue || (reads.len() < MAX_OVERDUE_READS && reads.values().all(|(other, _)| other != id));
        (is_overdue, should_send)
    }

    /// Runs a cluster read in the background, updates the cache from the reply, and sends the reply to the caller.
    fn spawn_refresh(
        self: &Arc<Self>,
        id: CacheKey,
        cluster_read: impl Future<Output = Result<KvReply, Failure>> + Send + 'static,
        reply_sender: tokio::sync::oneshot::Sender<Result<KvReply, Failure>>,
    ) {
        let this = Arc::clone(self);
        let sent_at = self.table().track(&id);
        lock(&self.pending_reads).insert(sent_at, (id.clone(), Instant::now()));
        self.tracker.spawn(async move {
            let result = cluster_read.await;
            lock(&this.pending_reads).remove(&sent_at);
            if let Ok(KvReply::Entry(entry)) = &result {
                this.table().apply_read(&id, entry.as_ref(), sent_at, unix_seconds());
            }
            let _ = reply_sender.send(result);
            this.persist().await;
        });
    }

    /// Loads the cache that an earlier worker process left on disk, unless it is already loaded.
    async fn load(self: &Arc<Self>) {
        if self.existed_at_start && !self.table().is_loaded {
            self.with_disk(|_, _| ()).await;
        }
    }

    async fn persist(self: &Arc<Self>) {
        if !self.table().is_persisted() {
            self.with_disk(DiskStore::persist).await;
        }
    }

    /// Runs `work` with the disk store on a blocking thread, after loading the cache. Waits at most `DISK_TIMEOUT`.
    async fn with_disk(self: &Arc<Self>, work: fn(&mut DiskStore, &Mutex<CacheTable>)) {
        let this = Arc::clone(self);
        let disk_io = async {
            let mut disk = Arc::clone(&self.disk).lock_owned().await;
            let blocking = move || {
                if this.existed_at_start && !this.table().is_loaded {
                    let records = disk.load();
                    this.table().load(records);
                }
                work(&mut disk, &this.table);
            };
            self.tracker.spawn_blocking(blocking).await
        };
        if timeout(DISK_TIMEOUT, disk_io).await.is_err() {
            tracing::warn!("timed out waiting for disk I/O of the key cache");
        }
    }

    fn table(&self) -> MutexGuard<'_, CacheTable> {
        lock(&self.table)
    }
}

/// The cache scope of a task's app. An app that is removed and deployed again under the same name gets a new scope.
pub(super) fn scope_of(spec: &TaskSpec) -> Scope {
    (spec.app.clone(), spec.data.app_removed)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
