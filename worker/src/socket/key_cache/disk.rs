//! Persists the key cache. No failure leaves a stale value on disk: the database is removed and rebuilt instead.
//!
//! All functions are blocking.

use super::database::{Database, sync_path};
use super::lock;
use super::table::{CacheKey, CacheTable, Record, record_size};
use crate::reserve::{is_disk_full, retry_on_full_disk};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// sled reclaims space lazily. The database is rebuilt when its files exceed this size plus [`MAX_SPACE_AMPLIFICATION`]
/// times the size of the content.
const REBUILD_SLACK_BYTES: u64 = 16 << 20;
/// How many times larger than their content the database files may be, beyond `REBUILD_SLACK_BYTES`, before a rebuild.
const MAX_SPACE_AMPLIFICATION: u64 = 8;
/// A write is attempted only if the free disk space is at least this much plus twice the size of the write.
const MIN_FREE_BYTES: u64 = 256 << 10;
/// Delay after a failed write. A change that would leave a stale value on disk is attempted regardless.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Timeout for loading the database. It is generous, because the disk is busy while the machine boots.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for one write. It is shorter than the time that a reply waits for the disk, so that a stale value is
/// removed before the new one is acknowledged.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for sled to release its file lock after a failure.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Once this many threads are hung in sled, the cache is no longer persisted.
const MAX_HUNG_THREADS: usize = 4;

/// The on-disk copy of the key cache. It opens the database lazily, and rebuilds it after a failure.
pub(super) struct DiskStore {
    path: PathBuf,
    db: Option<Database>,
    /// When the last write failed, unless one has succeeded since.
    failed_at: Option<Instant>,
    /// Every thread that uses sled holds a clone, so the reference count reveals hung threads.
    thread_counter: Arc<()>,
}

impl DiskStore {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, db: None, failed_at: None, thread_counter: Arc::default() }
    }

    /// Loads the records of an earlier worker process. Returns none if the database is corrupt.
    pub(super) fn load(&mut self) -> Vec<(CacheKey, Record)> {
        let path = self.path.clone();
        retry_on_full_disk(&path, || self.with_db(LOAD_TIMEOUT, |db| db.read())).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the key cache; starting with an empty one");
            self.remove();
            Vec::new()
        })
    }

    /// Persists the table's changes.
    pub(super) fn persist(&mut self, table: &Mutex<CacheTable>) {
        let is_backing_off = self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY);
        let (mut changes, content_bytes) = {
            let mut table = lock(table);
            if table.is_persisted() || is_backing_off && !(table.disk_is_stale() && self.path.exists()) {
                return;
            }
            (table.start_persist(), table.total_bytes() as u64)
        };
        let mut result = self.write(&changes.records);
        let needs_rebuild = match &result {
            Ok(bytes) => *bytes > REBUILD_SLACK_BYTES + MAX_SPACE_AMPLIFICATION * content_bytes,
            // The files are still valid, and if they were removed, another process might take their space.
            Err(error) if is_disk_full(error) => changes.disk_is_stale,
            Err(_) => true,
        };
        if needs_rebuild {
            self.remove();
            changes.records = lock(table).records();
            result = self.write(&changes.records);
            if result.is_err() {
                self.remove();
            }
        }
        if let Err(error) = &result
            && self.failed_at.is_none()
        {
            tracing::warn!(%error, "cannot persist the key cache; it may not survive a restart");
        }
        self.failed_at = if result.is_err() { Some(Instant::now()) } else { None };
        lock(table).finish_persist(if result.is_ok() { Vec::new() } else { changes.records });
    }

    /// Writes records, and returns the size of the database files in bytes.
    fn write(&mut self, records: &[(CacheKey, Option<Record>)]) -> io::Result<u64> {
        let bytes: usize = records.iter().map(|(id, record)| record_size(id, record.as_ref())).sum();
        let stats = rustix::fs::statvfs(self.path.parent().unwrap_or(&self.path))?;
        if stats.f_bavail.saturating_mul(stats.f_frsize) < MIN_FREE_BYTES + 2 * bytes as u64 {
            return Err(ErrorKind::StorageFull.into());
        }
        let records = records.to_vec();
        self.with_db(WRITE_TIMEOUT, move |db| db.write(&records))
    }

    /// Runs `work` on a dedicated thread. sled panics on some kinds of corruption, and after a failed write it may
    /// hang, even while closing.
    fn with_db<T: Send + 'static>(
        &mut self,
        timeout: Duration,
        work: impl FnOnce(&mut Database) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let hung_error = || io::Error::other("the key cache database (sled) has panicked or is not responding");
        if Arc::strong_count(&self.thread_counter) > MAX_HUNG_THREADS {
            return Err(hung_error());
        }
        let db = self.db.take();
        let path = self.path.clone();
        let thread = Arc::clone(&self.thread_counter);
        let (sender, receiver) = sync_channel::<io::Result<(T, Database)>>(1);
        std::thread::Builder::new().name("known-keys".to_owned()).spawn(move || {
            let _thread = thread;
            match db.map_or_else(|| Database::open(path), Ok) {
                Ok(mut db) => match work(&mut db) {
                    Ok(value) => drop(sender.send(Ok((value, db)))),
                    Err(error) => drop(sender.send(Err(error))),
                },
                Err(error) => drop(sender.send(Err(error))),
            }
        })?;
        let result = receiver.recv_timeout(timeout).map_err(|_| hung_error())?;
        let (value, db) = result.inspect_err(|_| drop(receiver.recv_timeout(CLOSE_TIMEOUT)))?;
        self.db = Some(db);
        Ok(value)
    }

    /// Closes the database and deletes its files.
    fn remove(&mut self) {
        if let Some(db) = self.db.take() {
            // Close the database on a separate thread, because closing may hang. The space is freed when it finishes.
            let (closed_sender, closed_receiver) = sync_channel::<()>(1);
            let _ = std::thread::Builder::new().spawn(move || drop((db, closed_sender)));
            let _ = closed_receiver.recv_timeout(CLOSE_TIMEOUT);
        }
        let removed = fs::remove_dir_all(&self.path).and_then(|()| self.path.parent().map_or(Ok(()), sync_path));
        if let Err(error) = removed
            && error.kind() != ErrorKind::NotFound
        {
            tracing::error!(%error, "cannot remove the stale key cache");
        }
    }
}
