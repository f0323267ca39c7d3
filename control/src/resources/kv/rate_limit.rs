//! Limits the writes per second that the whole cluster accepts (`longshore cluster write-limit`).
//!
//! Each live control node enforces an equal share of the limit, so writes need no coordination between nodes.

use longshore_state::{Node, State};
use longshore_util::token_bucket::{Limit, TokenBucket};
use longshore_wire::{Code, Failure};
use std::sync::{Mutex, PoisonError};
use tokio::time::Instant;

/// The burst size, as a fraction of one second's writes.
const BURST_FRACTION: f64 = 0.25;

/// This node's share of the cluster-wide limit on key-value writes per second.
#[derive(Debug, Default)]
pub(super) struct WriteRateLimit(Mutex<TokenBucket>);

impl WriteRateLimit {
    /// Counts a write against the limit, or rejects it.
    ///
    /// # Errors
    /// [`Code::Busy`] if this node's share is currently exhausted.
    pub(super) fn check(&self, state: &State) -> Result<(), Failure> {
        let Some(limit) = state.cluster().and_then(|cluster| cluster.kv_write_limit) else { return Ok(()) };
        let nodes =
            u32::try_from(state.nodes().controls().filter(|node: &&Node| node.alive).count()).unwrap_or(u32::MAX);
        let share = f64::from(limit) / f64::from(nodes.max(1));
        let mut bucket = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if bucket.try_take(node_limit(share), Instant::now().into_std()) {
            return Ok(());
        }
        let message = format!(
            "write rate limit exceeded: the cluster allows {limit} key-value writes per second; try again later, or see `longshore cluster write-limit`"
        );
        Err(Failure::new(Code::Busy, message))
    }
}

/// The limit of a node whose share is `writes_per_second`.
fn node_limit(writes_per_second: f64) -> Limit {
    Limit { tokens_per_second: writes_per_second, burst: (writes_per_second * BURST_FRACTION).max(1.0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn node_admits_only_its_share_of_writes() {
        let start = Instant::now().into_std();
        let mut bucket = TokenBucket::default();
        let admitted = (0..10_000_u64)
            .filter(|millis| bucket.try_take(node_limit(50.0), start + Duration::from_millis(*millis)))
            .count();
        assert!(
            (500..=513).contains(&admitted),
            "{admitted} writes admitted in 10 s; expected 50 per second plus a burst"
        );
        let mut bucket = TokenBucket::default();
        let admitted_at_low_rate = (0..10_u64)
            .filter(|second| bucket.try_take(node_limit(0.25), start + Duration::from_secs(*second)))
            .count();
        assert_eq!(admitted_at_low_rate, 3, "one write each at 0 s, 4 s and 8 s");
    }
}
