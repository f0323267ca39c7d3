//! Rate-limits the log lines that unauthenticated peers can trigger, so that they cannot fill the disk.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Maximum lines per period: enough to identify every machine in an office that has the wrong secret.
const LINES: u64 = 100;
const PERIOD: Duration = Duration::from_secs(60);

/// A rate limit for one kind of log line.
#[derive(Debug)]
pub struct LogLimit {
    what: &'static str,
    /// The start of the current period, and the number of lines requested in it.
    period: Mutex<Option<(Instant, u64)>>,
}

impl LogLimit {
    /// Creates a limit. `subject` is a plural noun phrase for the events being logged, such as "rejected handshakes".
    pub const fn new(what: &'static str) -> Self {
        Self { what, period: Mutex::new(None) }
    }

    /// Counts one line and returns whether it may be written. Logs a warning when suppression starts.
    pub fn allows(&self) -> bool {
        self.allows_at(Instant::now())
    }

    fn allows_at(&self, now: Instant) -> bool {
        let mut period = self.period.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, lines) = match *period {
            Some((since, lines)) if now - since < PERIOD => (since, lines),
            _ => (now, 0),
        };
        *period = Some((since, lines + 1));
        drop(period);
        if lines == LINES {
            tracing::warn!("more than {LINES} {} in this minute; suppressing further messages", self.what);
        }
        lines < LINES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_resets_in_each_period() {
        let limit = LogLimit::new("rejections");
        let start = Instant::now();
        let allowed = |now| (0..1000).filter(|_| limit.allows_at(now)).count();
        assert_eq!([start, start + PERIOD / 2, start + PERIOD].map(allowed), [100, 0, 100]);
    }
}
