//! How much space is free on the disk of the data directory.
//!
//! ```text
//!            below `low`            below half of it
//!  Enough ──────────────▶ Short ──────────────────────▶ Full
//!     ▲                     │  ▲                          │
//!     └── twice `low` ──────┘  └── above half of `low` ───┘
//! ```
//!
//! A node that is short of space does not lead and accepts no new writes. A full one also refuses the leader's entries. Both
//! levels leave enough space for votes. This file only measures and reports; the group acts on it.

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

/// How often the disk is looked at.
const EVERY: Duration = Duration::from_millis(500);
/// Bytes of the leader's entries that are still accepted when the disk has just run full.
const GRACE: u64 = 4 * 1024 * 1024;
/// Pause before another try while the disk is full.
const RETRY: Duration = Duration::from_secs(1);

/// How much room there is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The leader's entries are refused, too.
    Full,
    /// New writes are refused, and another node must lead.
    Short,
    /// There is enough.
    Enough,
}

/// The disk below a directory. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DiskSpace(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    low: u64,
    free: AtomicU64,
    level: watch::Sender<Level>,
    /// Bytes that may yet be taken of what was under way when the disk ran full.
    grace: AtomicU64,
    stop: CancellationToken,
}

impl DiskSpace {
    /// Judges the disk of this directory; `low` in bytes, 0 for one that is never judged short. What waits for room gives up
    /// when `stop` is cancelled.
    pub fn new(folder: &Path, low: u64, stop: CancellationToken) -> Self {
        let level = watch::Sender::new(Level::Enough);
        let (free, grace) = (AtomicU64::new(u64::MAX), AtomicU64::new(GRACE));
        let room = Self(Arc::new(Inner { folder: folder.to_owned(), low, free, level, grace, stop }));
        room.check();
        room
    }

    /// Looks at the disk until the node stops.
    pub async fn run(self) {
        loop {
            tokio::select! {
                biased;
                () = self.0.stop.cancelled() => return,
                () = sleep(EVERY) => self.check(),
            }
        }
    }

    /// How much there is.
    pub fn level(&self) -> Level {
        *self.0.level.borrow()
    }

    /// Wakes when that has changed.
    pub fn changed(&self) -> watch::Receiver<Level> {
        self.0.level.subscribe()
    }

    /// Bytes free below the directory, and bytes of the whole file system, as it says now.
    pub fn space(&self) -> Option<(u64, u64)> {
        let disk = rustix::fs::statvfs(&self.0.folder).ok()?;
        Some((disk.f_bavail.saturating_mul(disk.f_frsize), disk.f_blocks.saturating_mul(disk.f_frsize)))
    }

    /// Whether so many bytes may be written without running short.
    pub fn fits(&self, bytes: u64) -> bool {
        self.space().is_none_or(|(free, _)| free >= bytes.saturating_add(self.0.low))
    }

    /// Accepts so many bytes of the leader's entries. A full disk accepts only a little more: entries that were on their way
    /// when it ran full.
    ///
    /// # Errors
    /// `NoSpace` when nothing more is taken.
    pub fn accept(&self, bytes: usize) -> Result<(), Failure> {
        if self.level() > Level::Full {
            return Ok(());
        }
        let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
        let left = |grace: u64| grace.checked_sub(bytes);
        let taken = self.0.grace.fetch_update(Ordering::Relaxed, Ordering::Relaxed, left);
        taken.map(drop).map_err(|_| self.refusal())
    }

    /// The sentence about too little room.
    pub fn refusal(&self) -> Failure {
        Failure::new(Code::NoSpace, self.to_string())
    }

    /// Repeats work that fails for lack of space, until it succeeds, fails otherwise, or the node stops.
    ///
    /// # Errors
    /// What the work says.
    pub async fn retry_until_fits<T, F>(&self, what: &str, mut work: impl FnMut() -> F) -> io::Result<T>
    where
        F: Future<Output = io::Result<T>>,
    {
        let mut told = false;
        loop {
            match work().await {
                Err(error) if is_full(&error) && !self.0.stop.is_cancelled() => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::error!(what, room = %self, "the disk is full; trying again until there is space");
                    }
                    tokio::select! {
                        () = self.0.stop.cancelled() => return Err(error),
                        () = sleep(RETRY) => (),
                    }
                }
                ended => return ended,
            }
        }
    }

    fn check(&self) {
        let inner = &self.0;
        // A disk that does not say how full it is is judged by what it refuses.
        let Some((free, _)) = self.space() else { return };
        inner.free.store(free, Ordering::Relaxed);
        let before = self.level();
        let now = next_level(before, free, inner.low);
        if now > Level::Full {
            inner.grace.store(GRACE, Ordering::Relaxed);
        }
        inner.level.send_if_modified(|level| std::mem::replace(level, now) != now);
        match (before, now) {
            (Level::Enough, Level::Short | Level::Full) => tracing::error!(room = %self, "the disk is nearly full"),
            (Level::Short | Level::Full, Level::Enough) => tracing::info!(free, "there is room on the disk again"),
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
        let Inner { folder, low, free, .. } = &*self.0;
        let (free, low, enough) = (free.load(Ordering::Relaxed) >> 20, low >> 20, low.saturating_mul(2) >> 20);
        let folder = folder.display();
        write!(
            f,
            "{free} MiB are free below the data directory {folder}; below {low} MiB (limits.disk_low_mib) this control node takes no writes and \
             does not lead: make room there, from {enough} MiB on it goes on by itself"
        )
    }
}

/// Whether an error says that the disk, or the share of it, is full.
fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_short_until_twice_the_limit_is_free() {
        let frees = [200, 99, 101, 49, 51, 199, 200, 100];
        let levels = frees.iter().scan(Level::Enough, |level, free| {
            *level = next_level(*level, *free, 100);
            Some(*level)
        });
        use Level::{Enough, Full, Short};
        assert_eq!(levels.collect::<Vec<_>>(), [Enough, Short, Short, Full, Short, Short, Enough, Enough]);
        assert_eq!(next_level(Enough, 0, 0), Enough, "never judged");
    }

    #[tokio::test]
    async fn a_full_disk_accepts_four_more_mebibytes() {
        let folder = tempfile::tempdir().unwrap();
        // No disk has so much.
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
    async fn work_that_failed_for_lack_of_space_is_repeated() {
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
