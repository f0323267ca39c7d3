//! Explains failed connections in a task's log, at a limited rate.

use longshore_util::token_bucket::{Limit, TokenBucket};
use longshore_wire::shorten;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

const LINE_LIMIT: Limit = Limit { tokens_per_second: 0.1, burst: 10.0 };
/// How long the same line is not repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const MAX_LINE_BYTES: usize = 1024;

/// The log of one upstream of a task.
#[derive(Default)]
pub(super) struct FailureLog {
    bucket: TokenBucket,
    /// The latest line, and when it was written.
    last: Option<(String, Instant)>,
    /// The number of failures since then.
    omitted: u64,
}

impl FailureLog {
    /// Sends a line to the task's guard, unless it is a recent repetition or above the rate limit.
    pub(super) fn write(&mut self, guard: &mpsc::Sender<String>, text: String, now: Instant) {
        let is_repeated = self.last.as_ref().is_some_and(|(last, at)| *last == text && now < *at + REPEAT_INTERVAL);
        if is_repeated || !self.bucket.try_take(LINE_LIMIT, now) {
            self.omitted += 1;
            return;
        }
        // A message from another node must not forge further lines.
        let mut line = shorten(text.replace(char::is_control, " "), MAX_LINE_BYTES);
        if self.omitted > 0 {
            line += &format!(" (earlier failures not logged: {})", self.omitted);
        }
        if guard.try_send(line).is_ok() {
            self.last = Some((text, now));
            self.omitted = 0;
        }
    }

    /// Lets the next failure be logged even if it equals the last one.
    pub(super) fn forget_last(&mut self) {
        self.last = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_and_frequent_failures_are_counted_instead_of_logged() {
        let (guard, mut lines) = mpsc::channel(100);
        let (mut log, now) = (FailureLog::default(), Instant::now());
        for at in [now, now, now, now + REPEAT_INTERVAL] {
            log.write(&guard, "no\nprovider".into(), at);
        }
        assert_eq!(lines.try_recv().unwrap(), "no provider");
        assert_eq!(lines.try_recv().unwrap(), "no provider (earlier failures not logged: 2)");
        for number in 0..50 {
            log.write(&guard, number.to_string(), now + REPEAT_INTERVAL);
        }
        assert_eq!(lines.len(), 9);
    }
}
