//! Computes a session's ping schedule and liveness timeout. Pure logic without IO.

use super::SessionOptions;
use longshore_wire::heartbeat::{HEARTBEAT, METERED_HEARTBEAT};
use longshore_wire::lease::LeaseLength;
use std::cmp::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// While heartbeats replace pings, a ping is still sent once in this many intervals to measure the round-trip time.
const PROBE: u32 = 24;

/// The keep-alive timing of one session.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeepAlive {
    ping_every: Duration,
    pub(super) lost_after: Duration,
    heartbeat: Option<Duration>,
}

/// Clamps a heartbeat interval that the peer chose. It must not make this side spin, or hide a dead peer for long.
pub(super) fn allowed(heartbeat: Duration) -> Duration {
    heartbeat.clamp(LeaseLength::MIN.scale(HEARTBEAT), METERED_HEARTBEAT)
}

impl KeepAlive {
    pub(super) fn new(options: &SessionOptions, heartbeat: Option<Duration>) -> Self {
        let SessionOptions { ping_every, lost_after, .. } = options;
        let every = heartbeat.unwrap_or(HEARTBEAT);
        let (ping_every, lost_after) = match every.cmp(&HEARTBEAT) {
            Ordering::Less => (every.min(*ping_every), (every * 3).min(*lost_after)),
            Ordering::Equal => (*ping_every, *lost_after),
            Ordering::Greater => (every.max(*ping_every), (every * 12 / 5).max(*lost_after)),
        };
        Self { ping_every, lost_after, heartbeat }
    }

    /// Returns when the next ping is due. `idle_since` is the last activity in the less recently used direction: a side
    /// that only receives must also send pings, because the peer's ping may be queued behind bulk data.
    pub(super) fn next_ping(self, last: Instant, quiet: Instant) -> Instant {
        let Some(heartbeat) = self.heartbeat else { return last + self.ping_every };
        // Allow some slack, so that a slightly late heartbeat does not trigger a ping.
        let slack = self.ping_every.min(self.lost_after.saturating_sub(self.ping_every)) / 4;
        (quiet + self.ping_every + slack).min(last + heartbeat * PROBE).max(last + self.ping_every)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep_alive(heartbeat_s: Option<u64>) -> KeepAlive {
        KeepAlive::new(&SessionOptions::default(), heartbeat_s.map(Duration::from_secs).map(allowed))
    }

    #[test]
    fn the_liveness_timeout_scales_with_the_heartbeat_interval() {
        let heartbeats = [None, Some(0), Some(1), Some(4), Some(5), Some(25), Some(u64::MAX)];
        let lost = heartbeats.map(|heartbeat| keep_alive(heartbeat).lost_after.as_millis());
        assert_eq!(lost, [10_000, 2499, 3000, 10_000, 10_000, 60_000, 60_000]);
    }

    #[test]
    fn with_heartbeats_pings_are_sent_only_when_idle() {
        let start = Instant::now();
        let due = |heartbeat, quiet_s| {
            (keep_alive(heartbeat).next_ping(start, start + Duration::from_secs(quiet_s)) - start).as_millis()
        };
        assert_eq!(due(None, 4), 5000);
        assert_eq!([due(Some(5), 0), due(Some(5), 40), due(Some(5), 119)], [6250, 46_250, 120_000]);
        assert_eq!([due(Some(1), 0), due(Some(25), 0)], [1250, 31_250]);
    }
}
