//! Rate-limits the log lines that unauthenticated peers can trigger, so that they cannot fill the disk.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Maximum lines per period: enough to identify every machine in an office that has the wrong secret.
const MAX_LINES_PER_PERIOD: u64 = 100;
const RATE_LIMIT_PERIOD: Duration = Duration::from_secs(60);

/// A rate limit for one kind of log line.
#[derive(Debug)]
pub struct LogLimit {
    /// The events being logged, as a plural noun phrase for the suppression warning.
    subject: &'static str,
    /// The start of the current period, and the number of lines requested in it.
    period: Mutex<Option<(Instant, u64)>>,
}

impl LogLimit {
    /// Creates a limit. `subject` is a plural noun phrase for the events being logged, such as "rejected handshakes".
    pub const fn new(subject: &'static str) -> Self {
        Self { subject, period: Mutex::new(None) }
    }

    /// Counts one line and returns whether it may be written. Logs a warning when suppression starts.
    pub fn allow(&self) -> bool {
        self.allow_at(Instant::now())
    }

    fn allow_at(&self, now: Instant) -> bool {
        let mut period = self.period.lock().unwrap_or_else(PoisonError::into_inner);
        let (started, lines) = match *period {
            Some((started, lines)) if now - started < RATE_LIMIT_PERIOD => (started, lines),
            _ => (now, 0),
        };
        *period = Some((started, lines + 1));
        drop(period);
        if lines == MAX_LINES_PER_PERIOD {
            tracing::warn!(
                "more than {MAX_LINES_PER_PERIOD} {} within one minute; suppressing further log messages of this kind",
                self.subject
            );
        }
        lines < MAX_LINES_PER_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_resets_in_each_period() {
        let limit = LogLimit::new("rejections");
        let start = Instant::now();
        let allowed = |now| (0..1000).filter(|_| limit.allow_at(now)).count();
        assert_eq!([start, start + RATE_LIMIT_PERIOD / 2, start + RATE_LIMIT_PERIOD].map(allowed), [100, 0, 100]);
    }
}
