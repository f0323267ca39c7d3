//! Partial downloads, which persist across restarts, and their disk space. Everything except [`Spool::claim`] is
//! blocking.

use super::reference::Resolver;
use super::{BUFFER_BYTES, DigestLocks, LocalBase, disk_failure};
use crate::budget::{Budget, Evictable, Kind, Purpose, list_dir};
use crate::data_dir::create_private_dir;
use longshore_archive::space::{Space, Usage};
use longshore_wire::{Digest, Failure};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::OwnedMutexGuard;

/// A partial download that is not resumed for this long is removed.
const PARTIAL_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// The `fallocate` flags that free the disk blocks of a byte range without changing the file's size.
const PUNCH_HOLE_FLAGS: FallocateFlags = FallocateFlags::PUNCH_HOLE.union(FallocateFlags::KEEP_SIZE);

/// The directory of partial downloads.
pub(crate) struct Spool {
    dir: PathBuf,
    pub(crate) budget: Arc<Budget>,
    locks: DigestLocks,
    /// When this worker process opened the directory of partial downloads.
    opened_at: Instant,
}

/// Exclusive access to one partial download. The file may not exist yet.
pub(crate) struct PartialDownload {
    key: Digest,
    path: PathBuf,
    _lock: OwnedMutexGuard<()>,
}

impl Spool {
    pub(super) fn new(dir: PathBuf, budget: &Arc<Budget>) -> Arc<Self> {
        let locks = DigestLocks::default();
        let spool = Arc::new(Self { dir, budget: Arc::clone(budget), locks, opened_at: Instant::now() });
        budget.register(Kind::PartialDownload, &spool, Self::idle_downloads);
        spool
    }

    /// Locks the partial download for `key`, waiting if it is in use.
    pub(crate) async fn claim(&self, key: Digest) -> PartialDownload {
        PartialDownload { key, _lock: self.locks.get(key).lock_owned().await, path: self.dir.join(key.to_string()) }
    }

    /// Locks the partial download for `key`, or returns `None` if it is in use.
    pub(crate) fn try_claim(&self, key: Digest) -> Option<PartialDownload> {
        Some(PartialDownload {
            key,
            _lock: self.locks.get(key).try_lock_owned().ok()?,
            path: self.dir.join(key.to_string()),
        })
    }

    /// Returns the length of the partial download for `key`, or 0 if there is none.
    pub(crate) fn received_bytes(&self, key: Digest) -> u64 {
        fs::metadata(self.dir.join(key.to_string())).map_or(0, |metadata| metadata.len())
    }

    /// Checks that there is enough disk space for `file` to grow to `size`, counting what can be evicted as free.
    pub(crate) fn check_space(&self, file: &File, size: u64) -> Result<(), Failure> {
        self.budget.check_room(file, growth(file, size)?)
    }

    /// Preallocates space for `file` to grow to `size`, so that two downloads cannot count on the same free space.
    pub(super) fn reserve(&self, file: &File, size: u64) -> Result<(), Failure> {
        self.budget.make_room(file, growth(file, size)?, Purpose::Transfer)?;
        match fallocate(file, FallocateFlags::KEEP_SIZE, 0, size) {
            Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::FBIG)) => Err(disk_failure(error.into())),
            // Not every file system supports preallocation.
            _ => Ok(()),
        }
    }

    /// Removes abandoned downloads. Time during which the worker was not running does not count.
    pub(crate) fn remove_abandoned(self: &Arc<Self>) {
        if self.opened_at.elapsed() > PARTIAL_RETENTION {
            for download in self.idle_downloads().into_iter().filter(|idle| idle.idle_time() >= PARTIAL_RETENTION) {
                // The next sweep tries again.
                let _ = (download.evict)();
            }
        }
    }

    /// Lists the partial downloads that are not locked.
    fn idle_downloads(self: &Arc<Self>) -> Vec<Evictable> {
        let describe = |path: PathBuf| {
            let key = path.file_name()?.to_str()?.parse().ok()?;
            drop(self.locks.get(key).try_lock().ok()?);
            let spool = Arc::clone(self);
            Evictable::file(path, move |path| spool.try_claim(key).map_or(Ok(()), |_claim| fs::remove_file(path)))
        };
        list_dir(&self.dir).filter_map(describe).collect()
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

    /// Returns a reader over the download, which may refer to these bases.
    pub(crate) fn content(&self, bases: Vec<LocalBase>) -> Result<impl Read + use<>, Failure> {
        Ok(SpoolReader { file: self.open()?, resolver: Resolver::new(self.key, bases), offset: 0, punch_holes: false })
    }

    /// Like [`Self::content`], for a caller that writes `needed` to the same disk. If there is not enough space for both,
    /// the download is discarded and its space is freed as it is read.
    pub(crate) fn reader(
        &self,
        bases: Vec<LocalBase>,
        mut needed: Usage,
        budget: &Budget,
    ) -> Result<impl Read + use<>, Failure> {
        let file = self.open()?;
        let size = file.metadata().map_err(disk_failure)?.len();
        let is_tight = Space::of(&file).map_err(disk_failure)?.shortfall(needed).bytes > 0;
        let punch_holes = is_tight && fallocate(&file, PUNCH_HOLE_FLAGS, size, 1).is_ok();
        if punch_holes {
            needed.bytes = needed.bytes.saturating_sub(size);
        }
        budget.make_room(&file, needed, Purpose::Transfer)?;
        if punch_holes {
            self.discard();
        }
        Ok(BufReader::with_capacity(
            BUFFER_BYTES,
            SpoolReader { file, resolver: Resolver::new(self.key, bases), offset: 0, punch_holes },
        ))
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
    resolver: Resolver,
    offset: u64,
    /// Whether to free the disk blocks of the bytes that have been read.
    punch_holes: bool,
}

impl Read for SpoolReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.resolver.read_at(&self.file, buffer, self.offset)?;
        if self.punch_holes && count > 0 {
            fallocate(&self.file, PUNCH_HOLE_FLAGS, self.offset, count as u64)?;
        }
        self.offset += count as u64;
        Ok(count)
    }
}

/// Returns the space that `file` needs to grow to `size`.
fn growth(file: &File, size: u64) -> Result<Usage, Failure> {
    let metadata = file.metadata().map_err(disk_failure)?;
    Ok(Usage { bytes: size.saturating_sub(metadata.len().max(metadata.blocks() * 512)), inodes: 0 })
}
