//! Sizes outgoing WebSocket messages to the speed of the link.
//!
//! Neither end sees any progress until a whole message has passed. On a slow link, a large message could take longer
//! than the session's liveness timeout. On a fast link, small messages cost throughput.

use std::time::Duration;
use tokio::time::Instant;

/// The size on a slow link, which is that of a TLS record.
pub(super) const MIN_MESSAGE_BYTES: usize = 16 * 1024;
/// The size on a fast link. It fits a full data frame of a session and the control frames before it.
pub(super) const MAX_MESSAGE_BYTES: usize = 128 * 1024;
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(1);
/// A message may have this fraction of the bytes sent in the current period. The first bytes only fill the kernel's
/// buffer, and must not be enough to raise the size.
const MESSAGES_PER_PERIOD: usize = 8;

/// Measures the recent throughput of one connection.
pub(super) struct MessageSizer {
    period_start: Instant,
    sent_bytes: usize,
}

impl MessageSizer {
    pub(super) fn new(now: Instant) -> Self {
        Self { period_start: now, sent_bytes: 0 }
    }

    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.sent_bytes = self.sent_bytes.saturating_add(bytes);
    }

    /// Returns the maximum size of the next message.
    pub(super) fn max_bytes(&mut self, now: Instant) -> usize {
        if now >= self.period_start + MEASUREMENT_PERIOD {
            *self = Self::new(now);
        }
        (self.sent_bytes / MESSAGES_PER_PERIOD).clamp(MIN_MESSAGE_BYTES, MAX_MESSAGE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 100 full messages at this rate, and returns the size of the largest.
    fn largest_message(sizer: &mut MessageSizer, now: &mut Instant, bytes_per_second: f64) -> usize {
        let mut largest = 0;
        for _ in 0..100 {
            let bytes = sizer.max_bytes(*now);
            sizer.record_sent(bytes);
            *now += Duration::from_secs_f64(bytes as f64 / bytes_per_second);
            largest = largest.max(bytes);
        }
        largest
    }

    #[test]
    fn messages_are_small_on_a_slow_link_and_large_on_a_fast_one() {
        let mut now = Instant::now();
        let mut sizer = MessageSizer::new(now);
        assert_eq!(largest_message(&mut sizer, &mut now, 8e3), MIN_MESSAGE_BYTES);
        assert_eq!(largest_message(&mut sizer, &mut now, 1e8), MAX_MESSAGE_BYTES);
        now += MEASUREMENT_PERIOD;
        assert_eq!(largest_message(&mut sizer, &mut now, 8e3), MIN_MESSAGE_BYTES);
    }
}
