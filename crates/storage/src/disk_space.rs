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

const EVERY: Duration = Duration::from_millis(500);
/// How many bytes of in-flight entries from the leader are still accepted after the level drops to `Full`.
const GRACE: u64 = 4 * 1024 * 1024;
/// Delay between retries while the disk is full.
const RETRY: Duration = Duration::from_secs(1);

/// The amount of free space, relative to the low-space threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The node rejects new writes and entries from the leader.
    Full,
    /// The node rejects new writes and must not lead.
    Short,
    Enough,
}

/// Monitors the free space on a directory's file system. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DiskSpace(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    low: u64,
    free: AtomicU64,
    level: watch::Sender<Level>,
    /// What is left of [`GRACE`].
    grace: AtomicU64,
    stop: CancellationToken,
}

impl DiskSpace {
    /// Creates a monitor and measures once. A threshold of 0 disables the limit. Cancelling `stop` ends polling and
    /// retries.
    pub fn new(folder: &Path, low: u64, stop: CancellationToken) -> Self {
        let monitor = Self(Arc::new(Inner {
            folder: folder.to_owned(),
            low,
            free: AtomicU64::new(u64::MAX),
            level: watch::Sender::new(Level::Enough),
            grace: AtomicU64::new(GRACE),
            stop,
        }));
        monitor.check();
        monitor
    }

    /// Polls the free space until the node stops.
    pub async fn run(self) {
        loop {
            tokio::select! {
                biased;
                () = self.0.stop.cancelled() => return,
                () = sleep(EVERY) => self.check(),
            }
        }
    }

    /// The level at the last poll.
    pub fn level(&self) -> Level {
        *self.0.level.borrow()
    }

    /// Returns a receiver that is notified when the level changes.
    pub fn changed(&self) -> watch::Receiver<Level> {
        self.0.level.subscribe()
    }

    /// Queries the file system for its free and total bytes.
    pub fn space(&self) -> Option<(u64, u64)> {
        let disk = rustix::fs::statvfs(&self.0.folder).ok()?;
        Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
    }

    /// Whether `bytes` can be written without dropping below the threshold. True if the free space is unknown.
    pub fn fits(&self, bytes: u64) -> bool {
        self.space().is_none_or(|(free, _)| free >= bytes.saturating_add(self.0.low))
    }

    /// Checks whether `bytes` of entries from the leader may be stored. At `Full`, only [`GRACE`] more bytes are
    /// accepted, to cover entries that were already in flight.
    ///
    /// # Errors
    /// `NoSpace` once that allowance is used up.
    pub fn accept(&self, bytes: usize) -> Result<(), Failure> {
        if self.level() > Level::Full {
            return Ok(());
        }
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let subtract = |grace: u64| grace.checked_sub(bytes);
        match self.0.grace.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract) {
            Ok(_) => Ok(()),
            Err(_) => Err(self.refusal()),
        }
    }

    /// The error that callers receive when a write is rejected for lack of space.
    pub fn refusal(&self) -> Failure {
        Failure::new(Code::NoSpace, self.to_string())
    }

    /// Runs `attempt`, and retries while it fails for lack of space. `operation` names it in the log.
    ///
    /// # Errors
    /// Any other error of `attempt`, or its last out-of-space error if the node stops.
    pub async fn retry_until_fits<T, F>(&self, operation: &str, mut attempt: impl FnMut() -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut logged = false;
        loop {
            match attempt().await {
                Err(error) if is_full(&error) && !self.0.stop.is_cancelled() => {
                    if !logged {
                        logged = true;
                        tracing::error!(operation, disk = %self, "the disk is full; retrying until space is available");
                    }
                    tokio::select! {
                        () = self.0.stop.cancelled() => return Err(error),
                        () = sleep(RETRY) => (),
                    }
                }
                result => return result,
            }
        }
    }

    fn check(&self) {
        let inner = &self.0;
        // If statvfs fails, the level stays as it is. A full disk then shows up as failed writes.
        let Some((free, _)) = self.space() else { return };
        inner.free.store(free, Ordering::Relaxed);
        let before = self.level();
        let now = next_level(before, free, inner.low);
        if now > Level::Full {
            inner.grace.store(GRACE, Ordering::Relaxed);
        }
        inner.level.send_if_modified(|level| std::mem::replace(level, now) != now);
        match (before, now) {
            (Level::Enough, Level::Short | Level::Full) => tracing::error!(disk = %self, "the disk is nearly full"),
            (Level::Short | Level::Full, Level::Enough) => tracing::info!(free, "the disk has enough free space again"),
            _ => (),
        }
    }
}

fn next_level(before: Level, free: u64, low: u64) -> Level {
    match before {
        _ if free < low / 2 => Level::Full,
        _ if free < low => Level::Short,
        Level::Short | Level::Full if free < low.saturating_mul(2) => Level::Short,
        _ => Level::Enough,
    }
}

impl fmt::Display for DiskSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let free_mib = self.0.free.load(Ordering::Relaxed) >> 20;
        let threshold_mib = self.0.low >> 20;
        let resume_mib = self.0.low.saturating_mul(2) >> 20;
        let dir = self.0.folder.display();
        write!(
            f,
            "{free_mib} MiB free in the data directory {dir}; below {threshold_mib} MiB (limits.disk_low_mib) this \
             control node rejects writes and does not lead; free some space there, and it resumes automatically at \
             {resume_mib} MiB"
        )
    }
}

/// Whether the error means that the disk is full or a quota is exceeded.
fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_stays_low_until_twice_the_threshold_is_free() {
        let frees = [200, 99, 101, 49, 51, 199, 200, 100];
        let levels = frees.iter().scan(Level::Enough, |level, free| {
            *level = next_level(*level, *free, 100);
            Some(*level)
        });
        use Level::{Enough, Full, Short};
        assert_eq!(levels.collect::<Vec<_>>(), [Enough, Short, Short, Full, Short, Short, Enough, Enough]);
        assert_eq!(next_level(Enough, 0, 0), Enough, "a threshold of 0 disables the limit");
    }

    #[tokio::test]
    async fn a_full_disk_accepts_four_more_mebibytes() {
        let folder = tempfile::tempdir().unwrap();
        // No disk has this much free space.
        let room = DiskSpace::new(folder.path(), u64::MAX, CancellationToken::new());
        assert_eq!(room.level(), Level::Full);
        let taken = (0..100).filter(|_| room.accept(1024 * 1024).is_ok()).count();
        assert_eq!(taken, 4);
        assert_eq!(room.accept(1024 * 1024).unwrap_err().code, Code::NoSpace);
        assert!(!room.fits(0));
        let enough = DiskSpace::new(folder.path(), 0, CancellationToken::new());
        assert!((0..100).all(|_| enough.accept(1024 * 1024).is_ok()));
    }

    #[tokio::test]
    async fn operation_is_retried_only_when_out_of_space() {
        let folder = tempfile::tempdir().unwrap();
        let room = DiskSpace::new(folder.path(), 0, CancellationToken::new());
        let mut left = 2;
        let work = || {
            left -= 1;
            std::future::ready(if left > 0 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(left) })
        };
        assert_eq!(room.retry_until_fits("a test", work).await.unwrap(), 0);
        let other = || std::future::ready(Err::<(), _>(io::ErrorKind::NotFound.into()));
        assert_eq!(room.retry_until_fits("a test", other).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
