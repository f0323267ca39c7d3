//! Persists the key cache. No failure leaves a stale value on disk: the database is removed and rebuilt instead.
//!
//! All functions are blocking.

use super::files::{Files, sync};
use super::lock;
use super::table::{Id, Record, Table, size};
use crate::reserve::{is_full, with_room};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// sled reclaims space lazily. The database is rebuilt when its files exceed this size plus [`GROWTH`] times the size
/// of the content.
const SPARE_BYTES: u64 = 16 << 20;
const GROWTH: u64 = 8;
/// A write is attempted only if the free disk space is at least this much plus twice the size of the write.
const FREE_BYTES: u64 = 256 << 10;
/// Delay after a failed write. A change that would leave a stale value on disk is attempted regardless.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Generous, because the disk is busy while the machine boots.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Shorter than the time that a reply waits for the disk, so that a stale value is removed before the new one is
/// acknowledged.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for sled to release its file lock after a failure.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Once this many threads are hung in sled, the cache is no longer persisted.
const MAX_HUNG: usize = 4;

pub(super) struct Disk {
    path: PathBuf,
    files: Option<Files>,
    failed: Option<Instant>,
    /// Every thread that uses sled holds a clone, so the reference count reveals hung threads.
    threads: Arc<()>,
}

impl Disk {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, files: None, failed: None, threads: Arc::default() }
    }

    /// Loads the records of an earlier worker process. Returns none if the database is corrupt.
    pub(super) fn load(&mut self) -> Vec<(Id, Record)> {
        let path = self.path.clone();
        with_room(&path, || self.with_files(LOAD_TIMEOUT, |files| files.read())).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the key cache; starting with an empty one");
            self.remove();
            Vec::new()
        })
    }

    /// Persists the table's changes.
    pub(super) fn store(&mut self, table: &Mutex<Table>) {
        let is_paused = self.failed.is_some_and(|at| at.elapsed() < RETRY_PAUSE);
        let (mut changes, content) = {
            let mut table = lock(table);
            if table.is_stored() || is_paused && !(table.outdates_disk() && self.path.exists()) {
                return;
            }
            (table.begin_storing(), table.size() as u64)
        };
        let mut result = self.write(&changes.records);
        let rebuilds = match &result {
            Ok(bytes) => *bytes > SPARE_BYTES + GROWTH * content,
            // The files are still valid, and if they were removed, another process might take their space.
            Err(error) if is_full(error) => changes.outdates_disk,
            Err(_) => true,
        };
        if rebuilds {
            self.remove();
            changes.records = lock(table).records();
            result = self.write(&changes.records);
            if result.is_err() {
                self.remove();
            }
        }
        if let Err(error) = &result
            && self.failed.is_none()
        {
            tracing::warn!(%error, "cannot persist the key cache; it may not survive a restart");
        }
        self.failed = if result.is_err() { Some(Instant::now()) } else { None };
        lock(table).end_storing(if result.is_ok() { Vec::new() } else { changes.records });
    }

    /// Writes records, and returns the size of the database files in bytes.
    fn write(&mut self, records: &[(Id, Option<Record>)]) -> io::Result<u64> {
        let bytes: usize = records.iter().map(|(id, record)| size(id, record.as_ref())).sum();
        let disk = rustix::fs::statvfs(self.path.parent().unwrap_or(&self.path))?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES + 2 * bytes as u64 {
            return Err(ErrorKind::StorageFull.into());
        }
        let records = records.to_vec();
        self.with_files(WRITE_TIMEOUT, move |files| files.write(&records))
    }

    /// Runs `work` on a dedicated thread. sled panics on some kinds of corruption, and after a failed write it may
    /// hang, even while closing.
    fn with_files<T: Send + 'static>(
        &mut self,
        timeout: Duration,
        work: impl FnOnce(&mut Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let hangs = || io::Error::other("sled has panicked or is hung");
        if Arc::strong_count(&self.threads) > MAX_HUNG {
            return Err(hangs());
        }
        let files = self.files.take();
        let path = self.path.clone();
        let thread = Arc::clone(&self.threads);
        let (done, results) = sync_channel::<io::Result<(T, Files)>>(1);
        std::thread::Builder::new().name("known-keys".to_owned()).spawn(move || {
            let _thread = thread;
            match files.map_or_else(|| Files::open(path), Ok) {
                Ok(mut files) => match work(&mut files) {
                    Ok(value) => drop(done.send(Ok((value, files)))),
                    Err(error) => drop(done.send(Err(error))),
                },
                Err(error) => drop(done.send(Err(error))),
            }
        })?;
        let result = results.recv_timeout(timeout).map_err(|_| hangs())?;
        let (value, files) = result.inspect_err(|_| drop(results.recv_timeout(CLOSE_TIMEOUT)))?;
        self.files = Some(files);
        Ok(value)
    }

    fn remove(&mut self) {
        if let Some(files) = self.files.take() {
            // Close the database on a separate thread, because closing may hang. The space is freed when it finishes.
            let (closed, is_closed) = sync_channel::<()>(1);
            let _ = std::thread::Builder::new().spawn(move || drop((files, closed)));
            let _ = is_closed.recv_timeout(CLOSE_TIMEOUT);
        }
        let removed = fs::remove_dir_all(&self.path).and_then(|()| self.path.parent().map_or(Ok(()), sync));
        if let Err(error) = removed
            && error.kind() != ErrorKind::NotFound
        {
            tracing::error!(%error, "cannot remove the stale key cache");
        }
    }
}
