//! The worker's copy of the keys that its tasks have read with `consistency=cached`.
//!
//! ```text
//! cached read ──▶ cluster ── every reply to a task ──▶ table (memory) ── changes ──▶ disk (sled)
//!      └── no session, or no answer in time ──────────▶ table ◀── on first use ────────┘
//! ```
//!
//! Reads use only the table, so a failing disk fails none. A reply reaches its task after the change is on disk.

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

/// For the cluster's answer. A line that has died is noticed only much later.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The same if the copy cannot answer either.
const LAST_TIMEOUT: Duration = Duration::from_secs(3);
/// A reply waits no longer for the disk.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
/// While the cluster does not answer, no more reads are sent to it than these.
const MAX_LATE: usize = 32;

pub(super) struct KnownKeys {
    table: Mutex<Table>,
    /// Held while the table is loaded or stored.
    disk: Arc<tokio::sync::Mutex<Disk>>,
    /// Whether an earlier run has left a copy, which any write may outdate.
    was_stored: bool,
    /// The reads that wait for the cluster, oldest first.
    reads: Mutex<BTreeMap<Stamp, (Id, Instant)>>,
    tracker: TaskTracker,
}

impl KnownKeys {
    /// Opens nothing yet.
    pub(super) fn new(data_dir: &Path, tracker: TaskTracker) -> Arc<Self> {
        let path = data_dir.join("known-keys");
        let (was_stored, disk) = (path.exists(), Arc::new(Disk::new(path).into()));
        Arc::new(Self { table: Mutex::default(), disk, was_stored, reads: Mutex::default(), tracker })
    }

    /// Sends a request of a task, and updates the copy from the reply.
    pub(super) async fn observe<F: Future<Output = Result<KvReply, Failure>>>(
        self: &Arc<Self>,
        scope: &Scope,
        request: KvRequest,
        send: impl FnOnce(KvRequest) -> F,
    ) -> Result<KvReply, Failure> {
        // The copy may come into use while this is in flight.
        let (sent, asked) = (self.table().stamp(), request.clone());
        let reply = send(request).await?;
        if self.was_stored {
            self.load().await;
        }
        if self.table().learn(scope, (&asked, &reply), sent, unix_seconds()) {
            self.store().await;
        }
        Ok(reply)
    }

    /// Answers from `cluster`, which is none without a session, or else from the copy.
    pub(super) async fn read(
        self: &Arc<Self>,
        scope: &Scope,
        key: &str,
        cluster: Option<impl Future<Output = Result<KvReply, Failure>> + Send + 'static>,
    ) -> Result<Cached, Failure> {
        let id = (scope.clone(), key.to_owned());
        self.load().await;
        let is_known = self.table().get(&id).is_some();
        let (is_late, may_ask) = self.backlog(&id);
        if let Some(cluster) = cluster.filter(|_| may_ask) {
            // It outlives its deadline, so that a slow line still refreshes the copy.
            let (answer, answered) = tokio::sync::oneshot::channel();
            self.refresh(id.clone(), cluster, answer);
            let limit = match (is_known, is_late) {
                (true, true) => Duration::ZERO,
                (true, false) => ANSWER_TIMEOUT,
                (false, _) => LAST_TIMEOUT,
            };
            match timeout(limit, answered).await {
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
            let why = format!("the cluster does not answer, and this worker has no last known value of '{key}'");
            Failure::new(Code::NotConnected, why)
        })?;
        Ok(Cached { entry, stale: Some(unix_seconds().saturating_sub(confirmed)) })
    }

    /// Whether an earlier read is overdue, and whether this one is worth sending.
    fn backlog(&self, id: &Id) -> (bool, bool) {
        let reads = lock(&self.reads);
        let is_late = reads.values().next().is_some_and(|(_, sent)| sent.elapsed() >= ANSWER_TIMEOUT);
        (is_late, !is_late || reads.len() < MAX_LATE && reads.values().all(|(other, _)| other != id))
    }

    fn refresh(
        self: &Arc<Self>,
        id: Id,
        cluster: impl Future<Output = Result<KvReply, Failure>> + Send + 'static,
        answer: tokio::sync::oneshot::Sender<Result<KvReply, Failure>>,
    ) {
        let (this, sent) = (Arc::clone(self), self.table().expect(&id));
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
            tracing::warn!("the disk is too slow for the last known keys");
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.table)
    }
}

/// The keys of one app. An app that is deployed after a removal does not get those of its namesake.
pub(super) fn scope_of(spec: &TaskSpec) -> Scope {
    (spec.app.clone(), spec.data.app_removed)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}
