//! Adapts the size of JetStream pull requests to the speed of the link and the flow.
//!
//! The server disconnects a client that needs more than 10 s for the data sent to it, and redelivers messages that are
//! unacknowledged after `ack_wait`. So a request asks for only a few seconds of data.

use async_nats::jetstream::consumer::Config;
use std::time::Duration;

pub(super) const MAX_BATCH_MESSAGES: usize = 2048;
/// The initial and smallest size: one second at 128 kbit/s.
const MIN_BYTES: usize = 16 << 10;
const MAX_BYTES: usize = 4 << 20;
const MAX_GROWTH_FACTOR: usize = 4;
/// The bounds on how long one request should take. The link is idle for one round trip per request.
const MIN_DURATION: Duration = Duration::from_secs(1);
const MAX_DURATION: Duration = Duration::from_secs(3);

/// The limits of one pull request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Limits {
    pub(super) messages: usize,
    /// `None` for no limit.
    pub(super) bytes: Option<usize>,
}

/// What one pull request has received.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) messages: usize,
    pub(super) bytes: usize,
    /// The size of the largest message.
    pub(super) largest: usize,
    pub(super) has_redeliveries: bool,
}

/// Computes the limits of each request from the result of the previous one.
pub(super) struct PullSize {
    bytes: usize,
    /// The expected size of the next messages. `usize::MAX` if unknown.
    message_bytes: usize,
    expects_redeliveries: bool,
    target_duration: Duration,
    /// The limits that the consumer's configuration sets on a request.
    max_messages: usize,
    max_bytes: usize,
}

impl PullSize {
    pub(super) fn new(config: &Config) -> Self {
        let limit = |configured: i64, max: usize| if configured > 0 { max.min(configured as usize) } else { max };
        Self {
            bytes: MIN_BYTES,
            message_bytes: usize::MAX,
            expects_redeliveries: false,
            target_duration: (config.ack_wait / 4).clamp(MIN_DURATION, MAX_DURATION),
            max_messages: limit(config.max_batch, MAX_BATCH_MESSAGES),
            max_bytes: limit(config.max_bytes, MAX_BYTES),
        }
    }

    pub(super) fn limits(&self) -> Limits {
        let bytes = self.bytes.min(self.max_bytes);
        // The server never sends a message that exceeds the byte limit. If that message is a redelivery, NATS 2.9 also
        // postpones it by another `ack_wait`.
        if self.message_bytes > bytes || self.expects_redeliveries {
            Limits { messages: (bytes / self.message_bytes).clamp(1, self.max_messages), bytes: None }
        } else {
            Limits { messages: self.max_messages, bytes: Some(bytes) }
        }
    }

    /// Records that `batch` was received and emitted in `duration`.
    pub(super) fn record(&mut self, batch: &Batch, duration: Duration) {
        let achievable = batch.bytes as f64 * self.target_duration.div_duration_f64(duration);
        self.bytes = (achievable as usize).clamp(MIN_BYTES, MAX_BYTES.min(MAX_GROWTH_FACTOR * self.bytes));
        // A request also ends empty if the next message exceeds its byte limit.
        self.message_bytes = if batch.messages == 0 { usize::MAX } else { batch.largest.max(1) };
        self.expects_redeliveries = batch.has_redeliveries;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pulls messages of `size` bytes ten times over a link of `rate` bytes per second, and returns the next limits.
    fn pull(pull_size: &mut PullSize, size: usize, rate: f64) -> Limits {
        for _ in 0..10 {
            let limits = pull_size.limits();
            let messages = limits.messages.min(limits.bytes.map_or(usize::MAX, |bytes| bytes / size));
            let batch = Batch { messages, bytes: messages * size, largest: size, has_redeliveries: false };
            pull_size.record(&batch, Duration::from_secs_f64(0.05 + batch.bytes as f64 / rate));
        }
        pull_size.limits()
    }

    #[test]
    fn a_request_takes_a_few_seconds_at_any_speed_and_any_message_fits() {
        let mut pull_size = PullSize::new(&Config { ack_wait: Duration::from_secs(15), ..Config::default() });
        assert!(matches!(pull(&mut pull_size, 1000, 64e3).bytes, Some(150_000..200_000)));
        assert_eq!(pull(&mut pull_size, 1000, 1e8).bytes, Some(MAX_BYTES));
        assert!(matches!(pull(&mut pull_size, 1000, 16e3).bytes, Some(40_000..50_000)));
        assert_eq!(pull(&mut pull_size, 500_000, 16e3), Limits { messages: 1, bytes: None });
    }

    #[test]
    fn the_limits_of_the_consumer_are_respected() {
        let mut pull_size = PullSize::new(&Config { max_batch: 5, max_bytes: 9000, ..Config::default() });
        assert_eq!(pull(&mut pull_size, 1000, 1e8), Limits { messages: 5, bytes: Some(9000) });
    }
}
