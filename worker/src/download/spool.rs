//! Partial downloads, which persist across restarts, and their disk space. Everything except [`Spool::claim`] is
//! blocking.

use super::{BUFFER_BYTES, DigestLocks, disk_failure};
use crate::data_dir::create_private_dir;
use longshore_wire::{Code, Digest, Failure};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::io::Errno;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::OwnedMutexGuard;

/// A partial download that is not resumed for this long is removed.
const PARTIAL_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// A partial download that is idle for this long may be evicted by one that needs the space. Without this delay, two
/// downloads could evict each other forever.
const MIN_IDLE_BEFORE_EVICTION: Duration = Duration::from_secs(60);
/// The `fallocate` flags that free the disk blocks of a byte range without changing the file's size.
const PUNCH_HOLE_FLAGS: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

/// The directory of partial downloads.
pub(crate) struct Spool {
    dir: PathBuf,
    locks: DigestLocks,
    /// When this worker process opened the directory of partial downloads.
    opened_at: Instant,
}

/// Exclusive access to one partial download. The file may not exist yet.
pub(crate) struct PartialDownload {
    path: PathBuf,
    _lock: OwnedMutexGuard<()>,
}

impl Spool {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, locks: DigestLocks::default(), opened_at: Instant::now() }
    }

    /// Locks the partial download for `key`, waiting if it is in use.
    pub(crate) async fn claim(&self, key: Digest) -> PartialDownload {
        PartialDownload { _lock: self.locks.get(key).lock_owned().await, path: self.dir.join(key.to_string()) }
    }

    /// Locks the partial download for `key`, or returns `None` if it is in use.
    pub(crate) fn try_claim(&self, key: Digest) -> Option<PartialDownload> {
        Some(PartialDownload {
            _lock: self.locks.get(key).try_lock_owned().ok()?,
            path: self.dir.join(key.to_string()),
        })
    }

    /// Returns the length of the partial download for `key`, or 0 if there is none.
    pub(crate) fn received_bytes(&self, key: Digest) -> u64 {
        fs::metadata(self.dir.join(key.to_string())).map_or(0, |metadata| metadata.len())
    }

    /// Checks that there is enough disk space for `file` to grow to `size`, counting idle downloads as free space.
    pub(crate) fn check_space(&self, file: &File, size: u64) -> Result<(), Failure> {
        self.select_evictions(file, size, Duration::ZERO).map(drop)
    }

    /// Preallocates space for `file` to grow to `size`, so that two downloads cannot count on the same free space.
    pub(super) fn reserve(&self, file: &File, size: u64) -> Result<(), Failure> {
        for key in self.select_evictions(file, size, MIN_IDLE_BEFORE_EVICTION)? {
            self.remove(key);
        }
        match fallocate(file, FallocateFlags::KEEP_SIZE, 0, size) {
            Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::FBIG)) => Err(disk_failure(error.into())),
            // Not every file system supports preallocation.
            _ => Ok(()),
        }
    }

    /// Removes abandoned downloads. Time during which the worker was not running does not count.
    pub(crate) fn remove_abandoned(&self) {
        if self.opened_at.elapsed() > PARTIAL_RETENTION {
            for (key, _) in self.idle_downloads(PARTIAL_RETENTION) {
                self.remove(key);
            }
        }
    }

    /// Selects the downloads, idle for at least `min_idle`, that must be evicted before `file` can grow to `size`.
    fn select_evictions(&self, file: &File, size: u64, min_idle: Duration) -> Result<Vec<Digest>, Failure> {
        let metadata = file.metadata().map_err(disk_failure)?;
        let needed = size.saturating_sub(metadata.len().max(metadata.blocks() * 512));
        let mut free = free_space(file)?;
        let mut idle = self.idle_downloads(min_idle).filter(|(_, other)| other.dev() == metadata.dev());
        let mut victims = Vec::new();
        while free < needed {
            let (key, other) = idle.next().ok_or_else(|| no_space_failure(needed, free))?;
            free += other.blocks() * 512;
            victims.push(key);
        }
        Ok(victims)
    }

    /// Lists the partial downloads that are not locked, and have not been written to for at least `min_idle`.
    fn idle_downloads(&self, min_idle: Duration) -> impl Iterator<Item = (Digest, Metadata)> {
        fs::read_dir(&self.dir).into_iter().flatten().flatten().filter_map(move |entry| {
            let key = entry.file_name().to_str()?.parse().ok()?;
            let metadata = entry.metadata().ok()?;
            let is_old = metadata.modified().ok()?.elapsed().unwrap_or(Duration::MAX) >= min_idle;
            (is_old && self.locks.get(key).try_lock().is_ok()).then_some((key, metadata))
        })
    }

    fn remove(&self, key: Digest) {
        if let Some(partial) = self.try_claim(key) {
            partial.discard();
        }
    }
}

impl PartialDownload {
    /// Returns the path of the file, after creating its parent directory.
    pub(crate) fn path(&self) -> io::Result<&Path> {
        if let Some(parent) = self.path.parent() {
            create_private_dir(parent)?;
        }
        Ok(&self.path)
    }

    /// Opens the file with the bytes downloaded so far, creating it if necessary.
    pub(crate) fn open(&self) -> Result<File, Failure> {
        let open = |path| File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
        self.path().and_then(open).map_err(disk_failure)
    }

    /// Returns a reader over the complete download, for a caller that writes `needed` bytes to the same disk. If there
    /// is not enough space for both, the download is discarded and its space is freed as it is read.
    pub(crate) fn reader(&self, needed: u64) -> Result<impl Read + use<>, Failure> {
        let file = self.open()?;
        let size = file.metadata().map_err(disk_failure)?.len();
        let free = free_space(&file)?;
        let punch_holes = free < needed;
        if punch_holes {
            let reclaimable = if fallocate(&file, PUNCH_HOLE_FLAGS, size, 1).is_ok() { size } else { 0 };
            if free + reclaimable < needed {
                return Err(no_space_failure(needed - reclaimable, free));
            }
            self.discard();
        }
        Ok(BufReader::with_capacity(BUFFER_BYTES, SpoolReader { file, offset: 0, punch_holes }))
    }

    /// Deletes the partially downloaded file.
    pub(crate) fn discard(&self) {
        // If this fails, the periodic cleanup removes the file later.
        let _ = fs::remove_file(&self.path);
    }
}

/// Releases the preallocated space, and updates the modification time, from which the idle time is measured.
impl Drop for PartialDownload {
    fn drop(&mut self) {
        let Ok(file) = File::options().write(true).open(&self.path) else { return };
        match file.metadata().map(|metadata| metadata.len()) {
            Ok(0) | Err(_) => self.discard(),
            Ok(size) => drop(file.set_len(size).and_then(|()| file.set_modified(SystemTime::now()))),
        }
    }
}

/// Reads a download, optionally freeing the disk space of the bytes that it has read.
struct SpoolReader {
    file: File,
    offset: u64,
    /// Whether to free the disk blocks of the bytes that have been read.
    punch_holes: bool,
}

impl Read for SpoolReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        if self.punch_holes && count > 0 {
            fallocate(&self.file, PUNCH_HOLE_FLAGS, self.offset, count as u64)?;
        }
        self.offset += count as u64;
        Ok(count)
    }
}

/// Returns the free bytes on the file system that holds `file`.
fn free_space(file: &File) -> Result<u64, Failure> {
    let stats = fstatvfs(file).map_err(|error| disk_failure(error.into()))?;
    // ramfs and some FUSE file systems report no size at all.
    Ok(if stats.f_blocks == 0 { u64::MAX } else { stats.f_bavail.saturating_mul(stats.f_frsize) })
}

fn no_space_failure(needed: u64, free: u64) -> Failure {
    let needed = needed.div_ceil(1 << 20);
    let free = free >> 20;
    Failure::new(
        Code::NoSpace,
        format!("no space: needs {needed} MiB for the download, but the worker's disk has {free} MiB free"),
    )
}
