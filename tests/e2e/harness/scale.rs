//! Counts and time limits: relaxed in the ordinary suite, full with `LONGSHORE_FULL`.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// How much longer everything may take in the ordinary suite.
const SLACK: u32 = 8;
/// The ordinary suite shares the CPU between tests, so it only waits for conditions. Full runs check the times.
const MIN_WAIT: Duration = Duration::from_secs(90);

/// What the switch says.
fn switch() -> String {
    std::env::var("LONGSHORE_FULL").unwrap_or_default()
}

/// Whether counts are the full ones.
pub(crate) fn full() -> bool {
    ["1", "slow"].contains(&switch().as_str())
}

/// A count: a small one in the ordinary suite.
pub(crate) fn scaled<T>(small: T, all: T) -> T {
    if full() { all } else { small }
}

/// Waits until `probe` gives a value, and tells how long that took.
///
/// # Panics
/// When it takes longer than [`limit`] of `mark`; the message holds the last complaint.
pub(crate) fn within<T>(mark: Duration, what: impl Display, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let (start, limit) = (Instant::now(), limit(mark).max(scaled(MIN_WAIT, Duration::ZERO)));
    loop {
        let complaint = match probe() {
            Ok(value) => {
                println!("{what}: {:.2} s", start.elapsed().as_secs_f64());
                return value;
            }
            Err(complaint) => complaint,
        };
        assert!(start.elapsed() <= limit, "{what}: not within {limit:?}: {complaint}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A time of the pass marks, as it holds in this run.
pub(crate) fn limit(mark: Duration) -> Duration {
    if switch() == "1" { mark } else { mark * SLACK }
}

/// So many seconds.
pub(crate) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
