//! Limits the log lines that peers without a secret can cause, so that they cannot fill a disk.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Lines in one period: enough to see each machine of an office that has the wrong secret.
const LINES: u64 = 100;
const PERIOD: Duration = Duration::from_secs(60);

/// Counts the log lines of one kind.
#[derive(Debug)]
pub struct LogLimit {
    what: &'static str,
    /// When the period began, and the lines since.
    period: Mutex<Option<(Instant, u64)>>,
}

impl LogLimit {
    /// `what` the lines are about, in the plural.
    pub const fn new(what: &'static str) -> Self {
        Self { what, period: Mutex::new(None) }
    }

    /// Whether one more line may be written. The log says when lines are left out.
    pub fn allows(&self) -> bool {
        self.allows_at(Instant::now())
    }

    fn allows_at(&self, now: Instant) -> bool {
        let mut period = self.period.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, lines) = period.filter(|(since, _)| now - *since < PERIOD).unwrap_or((now, 0));
        *period = Some((since, lines + 1));
        drop(period);
        if lines == LINES {
            tracing::warn!("more than {LINES} {} in this minute; the log leaves out the rest", self.what);
        }
        lines < LINES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_cut_anew_in_each_period() {
        let (limit, start) = (LogLimit::new("refusals"), Instant::now());
        let allowed = |now| (0..1000).filter(|_| limit.allows_at(now)).count();
        assert_eq!([start, start + PERIOD / 2, start + PERIOD].map(allowed), [100, 0, 100]);
    }
}
