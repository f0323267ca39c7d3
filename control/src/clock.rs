//! The wall clock, for display and for timestamps that other machines compare with their own clocks. No safety
//! property depends on it.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time in Unix milliseconds, or 0 if the clock is before 1970.
pub(crate) fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}
