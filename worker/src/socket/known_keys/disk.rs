//! Stores the last known keys. Whatever fails, no old value stays on disk: the copy is removed, and written anew.
//!
//! All functions block.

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

/// sled frees space late. The copy is written anew when its files exceed this plus [`GROWTH`] times its content.
const SPARE_BYTES: u64 = 16 << 20;
const GROWTH: u64 = 8;
/// sled gets no write unless so much is free beyond twice its size.
const FREE_BYTES: u64 = 256 << 10;
/// After a failure, only a change that must not be missed is tried sooner.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// A machine that boots keeps its disk busy.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Less than a reply waits, so that an old value is removed before its successor is acknowledged.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// For sled to release its lock after a failure.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// With so many threads that hang in sled, the copy stays in memory.
const MAX_HUNG: usize = 4;

pub(super) struct Disk {
    path: PathBuf,
    files: Option<Files>,
    failed: Option<Instant>,
    /// Each thread that uses sled holds a clone.
    threads: Arc<()>,
}

impl Disk {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, files: None, failed: None, threads: Arc::default() }
    }

    /// What an earlier run has stored; nothing if that is damaged.
    pub(super) fn load(&mut self) -> Vec<(Id, Record)> {
        let path = self.path.clone();
        with_room(&path, || self.with_files(LOAD_TIMEOUT, |files| files.read())).unwrap_or_else(|error| {
            tracing::warn!(%error, "the last known keys cannot be read; they are collected anew");
            self.remove();
            Vec::new()
        })
    }

    /// Writes what has changed in the table.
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
            // The files are still good, and their space might not come back.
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
        if let (Err(error), None) = (&result, self.failed) {
            tracing::warn!(%error, "the last known keys cannot be stored; they may not outlast a restart");
        }
        self.failed = result.is_err().then(Instant::now);
        lock(table).end_storing(if result.is_ok() { Vec::new() } else { changes.records });
    }

    /// Gives the size of the files.
    fn write(&mut self, records: &[(Id, Option<Record>)]) -> io::Result<u64> {
        let bytes: usize = records.iter().map(|(id, record)| size(id, record.as_ref())).sum();
        let disk = rustix::fs::statvfs(self.path.parent().unwrap_or(&self.path))?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < FREE_BYTES + 2 * bytes as u64 {
            return Err(ErrorKind::StorageFull.into());
        }
        let records = records.to_vec();
        self.with_files(WRITE_TIMEOUT, move |files| files.write(&records))
    }

    /// On a thread of its own: sled panics on some damage, and after a failed write it may hang, also when it is closed.
    fn with_files<T: Send + 'static>(
        &mut self,
        timeout: Duration,
        work: impl FnOnce(&mut Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let hangs = || io::Error::other("sled has panicked or hangs");
        if Arc::strong_count(&self.threads) > MAX_HUNG {
            return Err(hangs());
        }
        let (files, path, thread) = (self.files.take(), self.path.clone(), Arc::clone(&self.threads));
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
            // Closed by a thread that may hang; its end frees the space.
            let (closed, is_closed) = sync_channel::<()>(1);
            let _ = std::thread::Builder::new().spawn(move || drop((files, closed)));
            let _ = is_closed.recv_timeout(CLOSE_TIMEOUT);
        }
        let removed = fs::remove_dir_all(&self.path).and_then(|()| self.path.parent().map_or(Ok(()), sync));
        if let Some(error) = removed.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            tracing::error!(%error, "outdated last known keys cannot be removed");
        }
    }
}
