//! Exponential backoff for retries.
//!
//! The ceiling doubles up to a cap, and the actual delay is drawn uniformly from zero to the ceiling ("full jitter"),
//! so that a thousand workers that lost the same node do not reconnect in lockstep.

use std::time::Duration;

/// Default ceiling of the first delay.
pub const DEFAULT_BASE_DELAY: Duration = Duration::from_millis(200);
/// Default cap on the delay.
pub const DEFAULT_MAX_DELAY: Duration = Duration::from_secs(10);

/// Exponential backoff with full jitter.
#[derive(Debug, Clone)]
pub struct Backoff {
    base: Duration,
    cap: Duration,
    /// The number of delays since the last reset, which determines the current ceiling.
    attempt: u32,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(DEFAULT_BASE_DELAY, DEFAULT_MAX_DELAY)
    }
}

impl Backoff {
    /// Creates a backoff whose ceiling starts at `base` and doubles up to `cap`.
    pub const fn new(base: Duration, cap: Duration) -> Self {
        Self { base, cap, attempt: 0 }
    }

    /// Returns a new backoff whose delays are `factor` times as long.
    #[must_use]
    pub const fn scaled(&self, factor: u32) -> Self {
        Self::new(self.base.saturating_mul(factor), self.cap.saturating_mul(factor))
    }

    /// Returns the delay before the next attempt, and raises the ceiling.
    #[expect(clippy::should_implement_trait, reason = "the sequence is infinite, so an Option would be noise")]
    pub fn next(&mut self) -> Duration {
        let ceiling = self.ceiling();
        self.attempt = self.attempt.saturating_add(1);
        ceiling.mul_f64(rand::random())
    }

    /// Resets the ceiling to the base delay. Call this only after a session was fully established. Otherwise a peer
    /// that accepts connections and drops them immediately is hammered with retries.
    pub const fn reset(&mut self) {
        self.attempt = 0;
    }

    /// The upper bound of the next random delay.
    fn ceiling(&self) -> Duration {
        self.base.saturating_mul(2_u32.saturating_pow(self.attempt)).min(self.cap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_the_cap_with_full_jitter_and_resets() {
        let mut backoff = Backoff::default();
        let ceilings: Vec<_> = (0..8).map(|_| (backoff.ceiling().as_millis(), backoff.next()).0).collect();
        assert_eq!(ceilings, [200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        let delays: Vec<_> = (0..200).map(|_| backoff.next()).collect();
        assert!(delays.iter().all(|delay| *delay <= DEFAULT_MAX_DELAY));
        assert!(
            delays.iter().any(|delay| *delay < DEFAULT_MAX_DELAY / 4)
                && delays.iter().any(|delay| *delay > DEFAULT_MAX_DELAY * 3 / 4)
        );
        backoff.attempt = u32::MAX;
        assert!(backoff.next() <= DEFAULT_MAX_DELAY);
        backoff.reset();
        assert_eq!(backoff.ceiling(), DEFAULT_BASE_DELAY);
    }
}
