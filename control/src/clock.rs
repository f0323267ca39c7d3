//! The cluster's time, by which things are stamped, expire and are deleted.
//!
//! It is the machine's clock as long as that agrees with what `timekeeper` has learned from the
//! voters. In between, it advances with a clock that nobody can set, so a jump has no effect until it is confirmed.

use longshore_wire::diagnostics::MAX_CLOCK_OFFSET_MS;
use rustix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The machine's clock is used while it is this close to the cluster's time, which is measured less exactly.
const TOLERANCE_MS: u64 = 2000;

/// The cluster's Unix time at this machine's boot, in milliseconds; 0 until it is known.
static BOOT_TIME_MS: AtomicU64 = AtomicU64::new(0);
/// The largest difference that was seen between the clocks of agreeing voters, or between two agreements.
static SPREAD_MS: AtomicU64 = AtomicU64::new(0);

/// The time to which the cluster's time has last jumped ahead.
static JUMP_TIME_MS: AtomicU64 = AtomicU64::new(0);

/// The cluster's time in Unix milliseconds. Until that is known, it is the machine's.
pub(crate) fn now_ms() -> u64 {
    let (own_ms, boot_time_ms) = (machine_ms(), BOOT_TIME_MS.load(Ordering::Relaxed));
    let cluster_ms = boot_time_ms + uptime_ms();
    if boot_time_ms == 0 || own_ms.abs_diff(cluster_ms) <= TOLERANCE_MS { own_ms } else { cluster_ms }
}

/// The machine's clock in Unix milliseconds, or 0 if it is before 1970.
pub(crate) fn machine_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Whether the cluster's time is known.
pub(crate) fn is_set() -> bool {
    BOOT_TIME_MS.load(Ordering::Relaxed) > 0
}

/// Sets the cluster's time. `spread_ms` is how far the clocks that agree on it are apart.
pub(crate) fn set(time_ms: u64, spread_ms: u64) {
    let boot_time_ms = time_ms.saturating_sub(uptime_ms()).max(1);
    let previous_ms = BOOT_TIME_MS.swap(boot_time_ms, Ordering::Relaxed);
    let step_ms = if previous_ms == 0 { 0 } else { boot_time_ms.saturating_sub(previous_ms) };
    if step_ms > MAX_CLOCK_OFFSET_MS {
        JUMP_TIME_MS.store(time_ms, Ordering::Relaxed);
    } else {
        SPREAD_MS.fetch_max(spread_ms.max(step_ms), Ordering::Relaxed);
    }
}

/// The time that has certainly passed since another control node made this stamp.
pub(crate) fn least_age(stamp_ms: u64) -> Duration {
    let error_ms = 2 * TOLERANCE_MS + SPREAD_MS.load(Ordering::Relaxed);
    let stamp_ms = stamp_ms.max(JUMP_TIME_MS.load(Ordering::Relaxed));
    Duration::from_millis(now_ms().saturating_sub(stamp_ms).saturating_sub(error_ms))
}

/// Includes the time in which the machine was suspended.
fn uptime_ms() -> u64 {
    millis(Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
