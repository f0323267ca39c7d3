//! The worker's cache of the keys that its tasks have read with `consistency=cached`.
//!
//! ```text
//! cached read ──▶ cluster ── every reply to a task ──▶ table (memory) ── changes ──▶ disk (sled)
//!      └── no session, or no reply in time ───────────▶ table ◀── on first use ────────┘
//! ```
//!
//! Reads use only the in-memory table, so a disk failure never fails a read. A reply is returned to its task only after
//! the change has been written to disk.

mod disk;
mod files;
mod table;
#[cfg(test)]
mod tests;

use super::uplink::may_pass;
use disk::Disk;
use longshore_http::kv::Cached;
use longshore_wire::kv::{KvReply, KvRequest};
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use table::{Id, Table};
pub(super) use table::{Scope, Stamp};
use tokio::time::{Instant, timeout};
use tokio_util::task::TaskTracker;

/// How long a read waits for the cluster if the key is cached. A dead connection is detected only much later.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a read waits for the cluster if the key is not cached.
const LAST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a reply may be delayed by disk I/O.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for reads in flight while the cluster is not responding.
const MAX_LATE: usize = 32;

pub(super) struct KnownKeys {
    table: Mutex<Table>,
    /// Locked while the table is loaded or persisted.
    disk: Arc<tokio::sync::Mutex<Disk>>,
    /// Whether an earlier worker process left a cache on disk, which any write may make stale.
    was_stored: bool,
    /// The reads that are waiting for the cluster, oldest first.
    reads: Mutex<BTreeMap<Stamp, (Id, Instant)>>,
    tracker: TaskTracker,
}

impl KnownKeys {
    /// Creates the cache. The database is opened lazily, on first use.
    pub(super) fn new(data_dir: &Path, tracker: TaskTracker) -> Arc<Self> {
        let path = data_dir.join("known-keys");
        let was_stored = path.exists();
        let disk = Arc::new(Disk::new(path).into());
        Arc::new(Self { table: Mutex::default(), disk, was_stored, reads: Mutex::default(), tracker })
    }

    /// Sends a task's request, and updates the cache from the reply.
    pub(super) async fn observe<F: Future<Output = Result<KvReply, Failure>>>(
        self: &Arc<Self>,
        scope: &Scope,
        request: KvRequest,
        send: impl FnOnce(KvRequest) -> F,
    ) -> Result<KvReply, Failure> {
        // Always take a stamp, because the cache may come into use while this request is in flight.
        let sent = self.table().stamp();
        let request_copy = request.clone();
        let reply = send(request).await?;
        if self.was_stored {
            self.load().await;
        }
        if self.table().learn(scope, (&request_copy, &reply), sent, unix_seconds()) {
            self.store().await;
        }
        Ok(reply)
    }

    /// Reads a key from the cluster, falling back to the cache. `cluster_read` is `None` if there is no session.
    pub(super) async fn read(
        self: &Arc<Self>,
        scope: &Scope,
        key: &str,
        cluster: Option<impl Future<Output = Result<KvReply, Failure>> + Send + 'static>,
    ) -> Result<Cached, Failure> {
        let id = (scope.clone(), key.to_owned());
        self.load().await;
        let is_known = self.table().get(&id).is_some();
        let (is_late, should_send) = self.backlog(&id);
        if should_send && let Some(cluster) = cluster {
            // The read continues after the timeout, so that a slow link still refreshes the cache.
            let (reply_sender, reply_receiver) = tokio::sync::oneshot::channel();
            self.refresh(id.clone(), cluster, reply_sender);
            let limit = match (is_known, is_late) {
                (true, true) => Duration::ZERO,
                (true, false) => ANSWER_TIMEOUT,
                (false, _) => LAST_TIMEOUT,
            };
            match timeout(limit, reply_receiver).await {
                Ok(Ok(Ok(KvReply::Entry(entry)))) => {
                    self.store().await;
                    return Ok(Cached { entry, stale: None });
                }
                Ok(Ok(Err(failure))) if !may_pass(failure.code) && failure.code != Code::NotConnected => {
                    return Err(failure);
                }
                _ => {}
            }
        }
        let (entry, confirmed) = self.table().get(&id).ok_or_else(|| {
            let why = format!("the cluster is not responding, and this worker has no cached value for '{key}'");
            Failure::new(Code::NotConnected, why)
        })?;
        Ok(Cached { entry, stale: Some(unix_seconds().saturating_sub(confirmed)) })
    }

    /// Returns whether an earlier read is overdue, and whether a new read of this key should be sent.
    fn backlog(&self, id: &Id) -> (bool, bool) {
        let reads = lock(&self.reads);
        let is_late = reads.values().next().is_some_and(|(_, sent)| sent.elapsed() >= ANSWER_TIMEOUT);
        let should_send = !is_late || (reads.len() < MAX_LATE && reads.values().all(|(other, _)| other != id));
        (is_late, should_send)
    }

    fn refresh(
        self: &Arc<Self>,
        id: Id,
        cluster: impl Future<Output = Result<KvReply, Failure>> + Send + 'static,
        answer: tokio::sync::oneshot::Sender<Result<KvReply, Failure>>,
    ) {
        let this = Arc::clone(self);
        let sent = self.table().expect(&id);
        lock(&self.reads).insert(sent, (id.clone(), Instant::now()));
        self.tracker.spawn(async move {
            let result = cluster.await;
            lock(&this.reads).remove(&sent);
            if let Ok(KvReply::Entry(entry)) = &result {
                this.table().confirm(&id, entry.as_ref(), sent, unix_seconds());
            }
            let _ = answer.send(result);
            this.store().await;
        });
    }

    async fn load(self: &Arc<Self>) {
        if self.was_stored && !self.table().is_loaded {
            self.with_disk(|_, _| ()).await;
        }
    }

    async fn store(self: &Arc<Self>) {
        if !self.table().is_stored() {
            self.with_disk(Disk::store).await;
        }
    }

    async fn with_disk(self: &Arc<Self>, work: fn(&mut Disk, &Mutex<Table>)) {
        let this = Arc::clone(self);
        let done = async {
            let mut disk = Arc::clone(&self.disk).lock_owned().await;
            let blocking = move || {
                if this.was_stored && !this.table().is_loaded {
                    let records = disk.load();
                    this.table().load(records);
                }
                work(&mut disk, &this.table);
            };
            self.tracker.spawn_blocking(blocking).await
        };
        if timeout(DISK_TIMEOUT, done).await.is_err() {
            tracing::warn!("timed out waiting for disk I/O of the key cache");
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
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
