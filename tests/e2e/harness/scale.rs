//! Counts and time limits: relaxed in the ordinary suite, full with `LONGSHORE_FULL`.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// The factor by which time limits are relaxed unless `LONGSHORE_FULL=1`.
const SLACK: u32 = 8;
/// The minimum timeout in the ordinary suite, where tests share the CPU. Only full runs enforce the time limits.
const MIN_WAIT: Duration = Duration::from_secs(90);

fn switch() -> String {
    std::env::var("LONGSHORE_FULL").unwrap_or_default()
}

/// Returns whether tests should use their full counts.
pub(crate) fn full() -> bool {
    ["1", "slow"].contains(&switch().as_str())
}

/// Selects a count: `reduced` in the ordinary suite, `full_size` in a full run.
pub(crate) fn scaled<T>(small: T, all: T) -> T {
    if full() { all } else { small }
}

/// Polls `probe` until it returns `Ok`, and prints the elapsed time.
///
/// # Panics
/// Panics with the probe's last error after the [`limit`] for `target`.
pub(crate) fn within<T>(mark: Duration, what: impl Display, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let start = Instant::now();
    let limit = limit(mark).max(scaled(MIN_WAIT, Duration::ZERO));
    loop {
        let complaint = match probe() {
            Ok(value) => {
                println!("{what}: {:.2} s", start.elapsed().as_secs_f64());
                return value;
            }
            Err(complaint) => complaint,
        };
        assert!(start.elapsed() <= limit, "{what}: timed out after {limit:?}: {complaint}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the time limit that this run enforces for a target time.
pub(crate) fn limit(mark: Duration) -> Duration {
    if switch() == "1" { mark } else { mark * SLACK }
}

pub(crate) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
