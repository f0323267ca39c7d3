//! The queue of one app and topic: shares its log between writer and sender, and accounts for its size.

use super::log::{Log, NewAppend, Size, write_failure};
use super::writer::Writer;
use super::{blocking, unix_ms};
use crate::budget::{Budget, Evictable, Purpose, SMALL_WRITE};
use crate::clock::ClusterClock;
use crate::data_dir::create_private_dir;
use longshore_archive::space::{Space, Usage};
use longshore_util::atomic_file::sync_parent;
use longshore_wire::delivery::Blockage;
use longshore_wire::info::DiskLevel;
use longshore_wire::outbox::{OutboxBacklog, RecordId};
use longshore_wire::{Code, Failure};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::{fs, io};
use tokio::sync::{Mutex, watch};

/// The size of a queue's files, and so the step in which delivery frees disk space.
const CHUNK_BYTES: u64 = 1024 * 1024;
/// A queue counts as full for this long after it has refused an append, since each delivery makes room for a few.
const FULL_FOR_MS: u64 = 60_000;

/// The limits that the queues of one app share.
pub(super) struct Quota {
    max_bytes: u64,
    used_bytes: AtomicU64,
    budget: Arc<Budget>,
}

#[derive(Default)]
pub(super) struct Status {
    /// Whether there may be anything to send. Also set if the files cannot be read.
    pub(super) is_pending: bool,
    /// Whether the queue has files, and so may have delivered records that a restore has lost.
    is_stored: bool,
    size: Size,
    /// The part of `size` that counts against the quota.
    new_bytes: u64,
    oldest_ms: Option<u64>,
    oldest: Option<RecordId>,
    pub(super) blocked: Option<Blockage>,
    /// From the first to the latest of a series of appends that found no room, in Unix milliseconds.
    refusals: Option<Range<u64>>,
}

impl Status {
    fn recent_refusals(&self) -> Option<Range<u64>> {
        self.refusals.clone().filter(|refusals| unix_ms().abs_diff(refusals.end) < FULL_FOR_MS)
    }

    fn blockage(&self) -> Option<Blockage> {
        let full = self.recent_refusals().map(|refusals| Blockage {
            cause: "it is full, and refuses new records; raise worker.outbox, or free disk space".to_owned().into(),
            since_ms: refusals.start,
            intermittent: false,
        });
        self.blocked.clone().or(full)
    }
}

pub(super) struct Queue {
    pub(super) app: String,
    pub(super) topic: String,
    pub(super) quota: Arc<Quota>,
    pub(super) writer: Writer,
    pub(super) status: watch::Sender<Status>,
    dir: PathBuf,
    /// `None` until it is needed, and after an error. The lock is fair, so a busy writer cannot starve the sender.
    log: Mutex<Option<Log>>,
    /// This queue's part of the quota's usage. It changes only while `log` is locked.
    charged_bytes: AtomicU64,
}

impl Quota {
    pub(super) const fn new(max_bytes: u64, budget: Arc<Budget>) -> Self {
        Self { max_bytes, used_bytes: AtomicU64::new(0), budget }
    }
}

impl Queue {
    pub(super) fn new(outbox_dir: &Path, (app, topic): (String, String), quota: Arc<Quota>) -> Self {
        Self {
            dir: outbox_dir.join(&app).join(&topic),
            app,
            topic,
            quota,
            writer: Writer::default(),
            status: watch::Sender::default(),
            log: Mutex::default(),
            charged_bytes: AtomicU64::new(0),
        }
    }

    /// Returns `None` if everything is delivered.
    pub(super) fn backlog(&self) -> Option<OutboxBacklog> {
        let status = self.status.borrow();
        status.is_pending.then(|| OutboxBacklog {
            app: self.app.clone(),
            topic: self.topic.clone(),
            records: status.size.records,
            bytes: status.size.bytes,
            oldest_ms: status.oldest_ms,
            oldest: status.oldest,
            blocked: status.blockage(),
        })
    }

    pub(super) fn has_files(&self) -> bool {
        let status = self.status.borrow();
        status.is_stored || status.is_pending
    }

    pub(super) fn set_blocked(&self, cause: String) {
        self.status.send_modify(|status| {
            if status.blocked.is_none() {
                tracing::warn!(
                    app = self.app,
                    topic = self.topic,
                    cause,
                    "the outbox is blocked, and keeps its records"
                );
            }
            let since_ms = status.blocked.as_ref().map_or_else(unix_ms, |blockage| blockage.since_ms);
            status.blocked = status.is_pending.then(|| Blockage { cause: cause.into(), since_ms, intermittent: false });
        });
    }

    /// Stores appends of about `total_bytes` with one sync, and returns the result of each. Blocks.
    pub(super) fn write(&self, appends: Vec<NewAppend>, total_bytes: u64) -> Vec<Result<(), Failure>> {
        let count = appends.len();
        // Before the log is locked, since the budget may evict from it. A retry needs no room, and still succeeds.
        let room = self.make_room(total_bytes);
        let results = self
            .with_log_blocking(|log| Ok(log.append(appends, |bytes| room.clone().and_then(|()| self.reserve(bytes)))))
            .unwrap_or_else(|error| vec![Err(write_failure(&error)); count]);
        if results.iter().any(|result| matches!(result, Err(Failure { code: Code::NoSpace, .. }))) {
            self.status.send_if_modified(|status| {
                let now = unix_ms();
                status.refusals = Some(status.recent_refusals().map_or(now, |refusals| refusals.start)..now);
                // The sender has nothing new to do.
                false
            });
        }
        results
    }

    pub(super) async fn with_log<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Log) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let queue = Arc::clone(self);
        blocking(move || queue.with_log_blocking(work)).await
    }

    /// Deletes the files, and returns the backlog that was in them.
    pub(super) async fn delete(self: &Arc<Self>) -> io::Result<Option<OutboxBacklog>> {
        let queue = Arc::clone(self);
        blocking(move || {
            let mut log = queue.log.blocking_lock();
            let backlog = queue.backlog();
            queue.remove_files(&mut log).map(|()| backlog)
        })
        .await
    }

    /// Deletes delivered records that have expired. They also never take more than the quota, or than the disk has left
    /// before it is low, so that they cause no warning.
    pub(super) async fn trim(self: &Arc<Self>, clock: Arc<ClusterClock>) -> io::Result<()> {
        let queue = Arc::clone(self);
        blocking(move || {
            let mut slot = queue.log.blocking_lock();
            let Some(log) = slot.as_mut() else { return Ok(()) };
            let space = Space::of(&fs::File::open(&queue.dir)?)?;
            log.trim(queue.quota.max_bytes.min(DiskLevel::headroom(space.total_bytes, space.free.bytes)), &clock)?;
            if log.is_abandoned(&clock) { queue.remove_files(&mut slot) } else { Ok(()) }
        })
        .await
    }

    /// Lists the files of delivered records for the disk budget. Blocks.
    pub(super) fn delivered_chunks(self: &Arc<Self>) -> Vec<Evictable> {
        let chunks = self.log.blocking_lock().as_ref().map(Log::spare_chunks).unwrap_or_default();
        let describe = |path| {
            let queue = Arc::clone(self);
            Evictable::file(path, move |_| queue.evict_oldest())
        };
        chunks.into_iter().filter_map(|chunk| describe(chunk.path)).collect()
    }

    fn evict_oldest(&self) -> io::Result<()> {
        let mut slot = self.log.blocking_lock();
        let Some(log) = slot.as_mut() else { return Ok(()) };
        log.spare_chunks().first().map_or(Ok(()), |chunk| log.remove_oldest(chunk))
    }

    fn remove_files(&self, log: &mut Option<Log>) -> io::Result<()> {
        *log = None;
        if self.dir.try_exists()? {
            fs::remove_dir_all(&self.dir)?;
            sync_parent(&self.dir)?;
        }
        self.publish(Status::default());
        Ok(())
    }

    /// Runs `work` on the open log, and publishes the resulting status. Any error closes the log.
    fn with_log_blocking<T>(&self, work: impl FnOnce(&mut Log) -> io::Result<T>) -> io::Result<T> {
        let mut slot = self.log.blocking_lock();
        let wake_sender = || self.status.send_modify(|status| status.is_pending = true);
        let mut log = match slot.take() {
            Some(log) => log,
            None => self.open().inspect_err(|_| wake_sender())?,
        };
        let result = work(&mut log)?;
        match log.backlog() {
            Ok((size, oldest_ms)) if !log.is_poisoned => {
                let (is_pending, new_bytes, oldest) = (!log.is_empty(), log.new_bytes(size), log.oldest());
                self.publish(Status {
                    is_pending,
                    is_stored: true,
                    size,
                    new_bytes,
                    oldest_ms,
                    oldest,
                    ..Status::default()
                });
                *slot = Some(log);
            }
            _ => wake_sender(),
        }
        Ok(result)
    }

    fn open(&self) -> io::Result<Log> {
        create_private_dir(&self.dir)?;
        // The directories of the topic, the app and the outbox may all be new.
        self.dir.ancestors().take(3).try_for_each(sync_parent)?;
        Log::open(&self.dir, CHUNK_BYTES)
    }

    /// Replaces the status. A blockage stays for as long as records are pending.
    fn publish(&self, mut new: Status) {
        let charged = self.charged_bytes.swap(new.new_bytes, Relaxed);
        self.quota.used_bytes.fetch_add(new.new_bytes.wrapping_sub(charged), Relaxed);
        self.status.send_if_modified(|status| {
            if new.is_pending {
                new.blocked = status.blocked.take();
                new.refusals = status.refusals.take();
            }
            let has_toggled = status.is_pending != new.is_pending;
            *status = new;
            has_toggled
        });
    }

    fn make_room(&self, bytes: u64) -> Result<(), Failure> {
        // An outbox that keeps up needs next to no space, and must not stop because something else fills the disk.
        if self.quota.used_bytes.load(Relaxed) + bytes <= SMALL_WRITE.bytes {
            return Ok(());
        }
        let budget = &self.quota.budget;
        let disk = fs::File::open(&self.dir).or_else(|_| budget.disk()).map_err(|error| write_failure(&error))?;
        // The newest file grows ahead of its records.
        budget
            .make_room(&disk, Usage::file(bytes + CHUNK_BYTES), Purpose::Backlog)
            .map_err(|failure| Failure::new(failure.code, format!("cannot write to the outbox: {}", failure.message)))
    }

    fn reserve(&self, bytes: u64) -> Result<(), Failure> {
        let Quota { max_bytes, used_bytes, .. } = &*self.quota;
        let add = |used: u64| (used + bytes <= *max_bytes).then_some(used + bytes);
        if let Err(used) = used_bytes.try_update(Relaxed, Relaxed, add) {
            let message = format!(
                "the outbox of '{}' is full: {used} of {max_bytes} bytes are used, and this append needs {bytes}; try again when records have been delivered, or raise worker.outbox",
                self.app
            );
            return Err(Failure::new(Code::NoSpace, message));
        }
        self.charged_bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }
}
