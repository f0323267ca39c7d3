//! A token bucket for rate limiting. It never reads a clock: callers pass the current time.

use std::time::Instant;

/// The parameters of a [`TokenBucket`]. They are passed to each call, so they can change at run time.
#[derive(Debug, Clone, Copy)]
pub struct Limit {
    /// The sustained rate.
    pub tokens_per_second: f64,
    /// The capacity of the bucket. It must be at least 1, or no token can ever be taken.
    pub burst: f64,
}

/// A bucket that starts full and refills continuously.
#[derive(Debug, Default)]
pub struct TokenBucket {
    /// The number of tokens after the last [`Self::try_take`], and the time of that call.
    last_update: Option<(f64, Instant)>,
}

impl TokenBucket {
    /// Takes one token. Returns `false`, and takes nothing, if no whole token is available.
    pub fn try_take(&mut self, limit: Limit, now: Instant) -> bool {
        let mut tokens = self.available(limit, now);
        let is_allowed = tokens >= 1.0;
        if is_allowed {
            tokens -= 1.0;
        }
        self.last_update = Some((tokens, now));
        is_allowed
    }

    /// Whether the bucket is at capacity. A full bucket is equivalent to a new one, so it can be evicted.
    pub fn is_full(&self, limit: Limit, now: Instant) -> bool {
        self.available(limit, now) >= limit.burst
    }

    /// Returns the number of tokens at `now`, including the refill since the last update.
    fn available(&self, limit: Limit, now: Instant) -> f64 {
        let Some((tokens, updated_at)) = self.last_update else { return limit.burst };
        let elapsed = now.saturating_duration_since(updated_at);
        elapsed.as_secs_f64().mul_add(limit.tokens_per_second, tokens).min(limit.burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// The rate limit that the tests use: 2 tokens per second, with a burst of 10.
    const LIMIT: Limit = Limit { tokens_per_second: 2.0, burst: 10.0 };
    const SECOND: Duration = Duration::from_secs(1);

    /// Takes all available tokens and returns their number.
    fn drain(bucket: &mut TokenBucket, limit: Limit, now: Instant) -> usize {
        (0..1000).filter(|_| bucket.try_take(limit, now)).count()
    }

    #[test]
    fn starts_full_and_refills_up_to_the_burst() {
        let start = Instant::now();
        let mut bucket = TokenBucket::default();
        assert_eq!(drain(&mut bucket, LIMIT, start), 10);
        assert_eq!(drain(&mut bucket, LIMIT, start + SECOND), 2);
        assert_eq!(drain(&mut bucket, LIMIT, start + 3600 * SECOND), 10);
    }

    #[test]
    fn rejected_attempts_do_not_lose_partial_tokens() {
        let start = Instant::now();
        let limit = Limit { tokens_per_second: 0.25, burst: 1.0 };
        let mut bucket = TokenBucket::default();
        let allowed: Vec<u32> = (0..10).filter(|second| bucket.try_take(limit, start + *second * SECOND)).collect();
        assert_eq!(allowed, [0, 4, 8]);
    }

    #[test]
    fn a_lower_limit_applies_immediately() {
        let now = Instant::now();
        let mut bucket = TokenBucket::default();
        assert!(bucket.try_take(LIMIT, now));
        assert_eq!(drain(&mut bucket, Limit { burst: 3.0, ..LIMIT }, now), 3);
    }

    #[test]
    fn is_full_only_after_a_complete_refill() {
        let start = Instant::now();
        let mut bucket = TokenBucket::default();
        assert!(bucket.is_full(LIMIT, start));
        drain(&mut bucket, LIMIT, start);
        assert!(!bucket.is_full(LIMIT, start + 4 * SECOND));
        assert!(bucket.is_full(LIMIT, start + 5 * SECOND));
    }
}
