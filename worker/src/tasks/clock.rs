//! The clock of all deadlines of tasks: milliseconds of `CLOCK_BOOTTIME`. It is the same for all processes of a machine, cannot be
//! set, and counts while the machine sleeps.

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime, timerfd_create,
    timerfd_settime,
};
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tokio::io::{Interest, unix::AsyncFd};

/// The time now.
pub(crate) fn boot_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1000 + millis(Duration::from_nanos(u64::try_from(now.tv_nsec).unwrap_or(0)))
}

/// A duration in milliseconds.
pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Waits by this clock. The timers of tokio stand still while the machine sleeps.
pub(super) struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    #[expect(deprecated, reason = "its replacement is unsafe; an owned descriptor keeps the promise asked for")]
    pub(super) fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        AsyncFd::with_interest(timer, Interest::READABLE).map(Self)
    }

    /// Resolves at this time; never without one.
    pub(super) async fn until(&self, at: Option<u64>) -> io::Result<()> {
        let Some(at) = at else { return std::future::pending().await };
        let it_value = Timespec::try_from(Duration::from_millis(at)).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &once)?;
        while boot_ms() < at {
            self.0.readable().await?.clear_ready();
        }
        Ok(())
    }
}
