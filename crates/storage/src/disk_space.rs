//! Monitors the free space on the file system of the data directory.
//!
//! ```text
//!              free < threshold        free < threshold / 2
//!  Sufficient ───────────────────▶ Low ────────────────────▶ Full
//!      ▲                           │ ▲                        │
//!      └─ free ≥ 2 × threshold ────┘ └─ free ≥ threshold / 2 ─┘
//! ```
//!
//! At `Low` a node does not lead and rejects new writes. At `Full` it also rejects the leader's entries. Both levels
//! leave enough space to store votes. This module only measures and reports; the consensus module acts on the level.

use longshore_wire::{Code, Failure};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How often the free disk space is measured.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many bytes of in-flight entries from the leader are still accepted after the level drops to `Full`.
const GRACE_BYTES: u64 = 4 * 1024 * 1024;
/// Records leave a twentieth of the disk to other data, but no more than this.
const MAX_RECORD_RESERVE_BYTES: u64 = 1 << 30;
/// Delay between retries while the disk is full.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The amount of free space, relative to the low-space threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// The node rejects new writes and entries from the leader.
    Full,
    /// The node rejects new writes and must not lead.
    Low,
    /// There is enough free space for normal operation.
    Sufficient,
}

/// Monitors the free space on a directory's file system. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DiskSpace(Arc<Inner>);

/// The state that all clones of a `DiskSpace` monitor share.
#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    /// Free space below this amount counts as `SpaceLevel::Low`. 0 disables the limit.
    threshold_bytes: u64,
    free_bytes: AtomicU64,
    level: watch::Sender<SpaceLevel>,
    /// How many more bytes of the leader's entries are accepted while the level is `Full`.
    grace_bytes: AtomicU64,
    /// Cancelled when the node stops, which ends polling and retries.
    stop: CancellationToken,
}

impl DiskSpace {
    /// Creates a monitor and measures once. A threshold of 0 disables the limit. Cancelling `stop` ends polling and
    /// retries.
    pub fn new(dir: &Path, threshold_bytes: u64, stop: CancellationToken) -> Self {
        let monitor = Self(Arc::new(Inner {
            dir: dir.to_owned(),
            threshold_bytes,
            free_bytes: AtomicU64::new(u64::MAX),
            level: watch::Sender::new(SpaceLevel::Sufficient),
            grace_bytes: AtomicU64::new(GRACE_BYTES),
            stop,
        }));
        monitor.poll();
        monitor
    }

    /// Polls the free space until the node stops.
    pub async fn run(self) {
        loop {
            tokio::select! {
                biased;
                () = self.0.stop.cancelled() => return,
                () = sleep(POLL_INTERVAL) => self.poll(),
            }
        }
    }

    /// The level at the last poll.
    pub fn level(&self) -> SpaceLevel {
        *self.0.level.borrow()
    }

    /// Returns a receiver that is notified when the level changes.
    pub fn subscribe(&self) -> watch::Receiver<SpaceLevel> {
        self.0.level.subscribe()
    }

    /// Queries the file system for its free and total bytes.
    pub fn free_and_total_bytes(&self) -> Option<(u64, u64)> {
        let disk = rustix::fs::statvfs(&self.0.dir).ok()?;
        Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
    }

    /// The data directory's lock file, with which a caller can test whether the disk is still writable.
    pub fn lock_file(&self) -> PathBuf {
        self.0.dir.join(crate::layout::LOCK_FILE)
    }

    /// Whether `bytes` can be written without dropping below the threshold. True if the free space is unknown.
    pub fn fits(&self, bytes: u64) -> bool {
        self.free_and_total_bytes().is_none_or(|(free, _)| free >= bytes.saturating_add(self.0.threshold_bytes))
    }

    /// Whether the disk has room for more records. They must leave some to keys, rollouts and the log.
    pub fn has_room_for_records(&self) -> bool {
        self.0.threshold_bytes == 0 || self.fits(self.0.threshold_bytes.saturating_add(self.record_reserve()))
    }

    /// What records leave free, beyond what housekeeping does.
    pub fn record_reserve(&self) -> u64 {
        self.free_and_total_bytes().map_or(0, |(_, total)| MAX_RECORD_RESERVE_BYTES.min(total / 20))
    }

    /// The size of the largest new upload, which must leave as much free above the threshold as it takes.
    pub fn upload_room(&self) -> Option<u64> {
        self.free_and_total_bytes().map(|(free, _)| free.saturating_sub(self.0.threshold_bytes) / 2)
    }

    /// How many bytes are missing for housekeeping to write `bytes` to `dir`, so that the node still accepts writes, or
    /// would resume them. None are if `dir` is on another file system.
    pub fn shortfall(&self, dir: &Path, bytes: u64) -> u64 {
        let device = |path: &Path| rustix::fs::stat(path).ok().map(|stat| stat.st_dev);
        match self.free_and_total_bytes() {
            Some((free, _)) if device(dir) == device(&self.0.dir) => {
                self.0.threshold_bytes.saturating_mul(2).saturating_add(bytes).saturating_sub(free)
            }
            _ => 0,
        }
    }

    /// Checks whether `bytes` of entries from the leader may be stored. At `Full`, only `GRACE_BYTES` more bytes are
    /// accepted, to cover entries that were already in flight.
    ///
    /// # Errors
    /// `NoSpace` once that allowance is used up.
    pub fn admit_entries(&self, bytes: usize) -> Result<(), Failure> {
        if self.level() > SpaceLevel::Full {
            return Ok(());
        }
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let subtract = |grace: u64| grace.checked_sub(bytes);
        match self.0.grace_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract) {
            Ok(_) => Ok(()),
            Err(_) => Err(self.no_space_error()),
        }
    }

    /// The error that callers receive when a write is rejected for lack of space.
    pub fn no_space_error(&self) -> Failure {
        Failure::new(Code::NoSpace, self.to_string())
    }

    /// Runs `attempt`, and retries while it fails for lack of space. `operation` names it in the log.
    ///
    /// # Errors
    /// Any other error of `attempt`, or its last out-of-space error if the node stops.
    pub async fn retry_while_full<T, F>(&self, operation: &str, mut attempt: impl FnMut() -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut logged = false;
        loop {
            match attempt().await {
                Err(error) if is_out_of_space(&error) && !self.0.stop.is_cancelled() => {
                    if !logged {
                        logged = true;
                        tracing::error!(operation, disk = %self, "the disk is full; retrying until space is available");
                    }
                    tokio::select! {
                        () = self.0.stop.cancelled() => return Err(error),
                        () = sleep(RETRY_DELAY) => (),
                    }
                }
                result => return result,
            }
        }
    }

    /// Measures the free space, updates the level, and logs when space runs low or recovers.
    fn poll(&self) {
        let inner = &self.0;
        // If statvfs fails, the level stays as it is. A full disk then shows up as failed writes.
        let Some((free, _)) = self.free_and_total_bytes() else { return };
        inner.free_bytes.store(free, Ordering::Relaxed);
        let previous = self.level();
        let current = next_level(previous, free, inner.threshold_bytes);
        if current > SpaceLevel::Full {
            inner.grace_bytes.store(GRACE_BYTES, Ordering::Relaxed);
        }
        inner.level.send_if_modified(|level| std::mem::replace(level, current) != current);
        match (previous, current) {
            (SpaceLevel::Sufficient, SpaceLevel::Low | SpaceLevel::Full) => {
                tracing::error!(disk = %self, "the disk is nearly full")
            }
            (SpaceLevel::Low | SpaceLevel::Full, SpaceLevel::Sufficient) => {
                tracing::info!(free, "the disk has enough free space again")
            }
            _ => (),
        }
    }
}

/// Returns the level for `free` bytes. After dropping, the level is `Sufficient` again only at twice the threshold.
fn next_level(previous: SpaceLevel, free: u64, threshold: u64) -> SpaceLevel {
    match previous {
        _ if free < threshold / 2 => SpaceLevel::Full,
        _ if free < threshold => SpaceLevel::Low,
        SpaceLevel::Low | SpaceLevel::Full if free < threshold.saturating_mul(2) => SpaceLevel::Low,
        _ => SpaceLevel::Sufficient,
    }
}

impl fmt::Display for DiskSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let free_mib = self.0.free_bytes.load(Ordering::Relaxed) >> 20;
        let threshold_mib = self.0.threshold_bytes >> 20;
        let resume_mib = self.0.threshold_bytes.saturating_mul(2) >> 20;
        let dir = self.0.dir.display();
        write!(
            f,
            "{free_mib} MiB free in the data directory {dir}; below {threshold_mib} MiB (limits.disk_low_mib) this \
             control node rejects writes and does not lead; free some space there, or delete topics, keys or apps, and it \
             resumes automatically at \
             {resume_mib} MiB"
        )
    }
}

/// Whether the error means that the disk is full or a quota is exceeded.
fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_stays_low_until_twice_the_threshold_is_free() {
        let free_bytes = [200, 99, 101, 49, 51, 199, 200, 100];
        let levels = free_bytes.iter().scan(SpaceLevel::Sufficient, |level, free| {
            *level = next_level(*level, *free, 100);
            Some(*level)
        });
        use SpaceLevel::{Full, Low, Sufficient};
        assert_eq!(levels.collect::<Vec<_>>(), [Sufficient, Low, Low, Full, Low, Low, Sufficient, Sufficient]);
        assert_eq!(next_level(Sufficient, 0, 0), Sufficient, "a threshold of 0 disables the limit");
    }

    #[tokio::test]
    async fn full_disk_accepts_entries_up_to_grace_limit() {
        let dir = tempfile::tempdir().unwrap();
        // No disk has this much free space.
        let disk_space = DiskSpace::new(dir.path(), u64::MAX, CancellationToken::new());
        assert_eq!(disk_space.level(), SpaceLevel::Full);
        let accepted = (0..100).filter(|_| disk_space.admit_entries(1024 * 1024).is_ok()).count();
        assert_eq!(accepted, 4);
        assert_eq!(disk_space.admit_entries(1024 * 1024).unwrap_err().code, Code::NoSpace);
        assert!(!disk_space.fits(0));
        let unlimited = DiskSpace::new(dir.path(), 0, CancellationToken::new());
        assert!((0..100).all(|_| unlimited.admit_entries(1024 * 1024).is_ok()));
    }

    #[tokio::test]
    async fn operation_is_retried_only_when_out_of_space() {
        let dir = tempfile::tempdir().unwrap();
        let disk_space = DiskSpace::new(dir.path(), 0, CancellationToken::new());
        let mut attempts_left = 2;
        let attempt = || {
            attempts_left -= 1;
            std::future::ready(if attempts_left > 0 {
                Err(io::ErrorKind::StorageFull.into())
            } else {
                Ok(attempts_left)
            })
        };
        assert_eq!(disk_space.retry_while_full("a test", attempt).await.unwrap(), 0);
        let not_found = || std::future::ready(Err::<(), _>(io::ErrorKind::NotFound.into()));
        assert_eq!(disk_space.retry_while_full("a test", not_found).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
