//! The clock for all task deadlines: `CLOCK_BOOTTIME` in milliseconds. All processes of a machine share it, it cannot
//! be set, and it keeps counting while the machine is suspended.

use longshore_wire::diagnostics::clock_skew_ms;
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime, timerfd_create,
    timerfd_settime,
};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::io::{Interest, unix::AsyncFd};

/// Returns the milliseconds since boot, including time spent suspended.
pub(crate) fn boot_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1000 + millis(Duration::from_nanos(u64::try_from(now.tv_nsec).unwrap_or(0)))
}

/// Returns the wall-clock time in Unix milliseconds, for schedules and reports.
pub(crate) fn unix_ms() -> u64 {
    millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}

/// The time by which maintenance windows open: the machine's own, unless the cluster's shows it to be wrong.
#[derive(Debug, Default)]
pub(crate) struct ClusterClock {
    /// The cluster's Unix time at this machine's boot; 0 until an owner has sent its time.
    boot_unix_ms: AtomicU64,
}

impl ClusterClock {
    pub(crate) fn set(&self, unix_ms: u64) {
        self.boot_unix_ms.store(unix_ms.saturating_sub(boot_ms()), Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.boot_unix_ms.load(Ordering::Relaxed) > 0
    }

    /// Whether the two clocks disagree. The owner may be the one that is wrong, and be corrected later.
    pub(crate) fn differs(&self) -> bool {
        clock_skew_ms(self.unix_ms(), unix_ms()).is_some()
    }

    /// The time since a file was modified. It is zero if that is unknown, or while the clocks differ.
    pub(crate) fn file_age(&self, path: &Path) -> Duration {
        if self.differs() {
            return Duration::ZERO;
        }
        let modified = path.metadata().and_then(|metadata| metadata.modified());
        modified.ok().and_then(|time| time.elapsed().ok()).unwrap_or_default()
    }

    pub(crate) fn unix_ms(&self) -> u64 {
        let (own_ms, boot_unix_ms) = (unix_ms(), self.boot_unix_ms.load(Ordering::Relaxed));
        let cluster_ms = boot_unix_ms.saturating_add(boot_ms());
        if boot_unix_ms > 0 && clock_skew_ms(own_ms, cluster_ms).is_some() { cluster_ms } else { own_ms }
    }
}

/// Converts a duration to milliseconds, saturating at `u64::MAX`.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A timer on the boot clock. Tokio's timers do not advance while the machine is suspended.
pub(crate) struct BootTimer(AsyncFd<OwnedFd>);

impl BootTimer {
    #[expect(deprecated, reason = "the replacement is unsafe, and an `OwnedFd` already meets its safety contract")]
    pub(crate) fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        AsyncFd::with_interest(timer, Interest::READABLE).map(Self)
    }

    /// Sleeps until the given [`boot_ms`] time, or forever if it is `None`.
    pub(crate) async fn sleep_until(&self, deadline: Option<u64>) -> io::Result<()> {
        let Some(deadline) = deadline else { return std::future::pending().await };
        let it_value = Timespec::try_from(Duration::from_millis(deadline)).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &once)?;
        while boot_ms() < deadline {
            self.0.readable().await?.clear_ready();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_time_replaces_only_a_wrong_clock() {
        const DAY_MS: u64 = 86_400_000;
        let clock = ClusterClock::default();
        clock.set(unix_ms() + 30_000);
        assert!(clock.unix_ms() <= unix_ms() && !clock.differs());
        let tomorrow = unix_ms() + DAY_MS;
        clock.set(tomorrow);
        assert!((tomorrow..tomorrow + DAY_MS).contains(&clock.unix_ms()) && clock.differs());
    }

    #[test]
    fn files_do_not_age_while_the_clocks_differ() {
        let (clock, file) = (ClusterClock::default(), tempfile::NamedTempFile::new().unwrap());
        file.as_file().set_modified(SystemTime::now() - Duration::from_hours(48)).unwrap();
        clock.set(unix_ms());
        assert!(clock.file_age(file.path()) >= Duration::from_hours(48));
        clock.set(unix_ms() - 48 * 3_600_000);
        assert_eq!(clock.file_age(file.path()), Duration::ZERO);
    }
}
