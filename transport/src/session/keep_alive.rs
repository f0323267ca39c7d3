//! Computes a session's ping schedule and liveness timeout. Pure logic without IO.

use super::SessionOptions;
use longshore_wire::heartbeat::{HEARTBEAT_INTERVAL, METERED_HEARTBEAT_INTERVAL};
use longshore_wire::lease::LeaseLength;
use std::cmp::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// While heartbeats replace pings, a ping is still sent once in this many intervals to measure the round-trip time.
const HEARTBEATS_PER_RTT_PROBE: u32 = 24;

/// The keep-alive timing of one session.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeepAlive {
    ping_interval: Duration,
    pub(super) liveness_timeout: Duration,
    /// The interval of the heartbeats that replace pings, if the session has any.
    heartbeat: Option<Duration>,
}

/// Clamps a heartbeat interval that the peer chose. It must not make this side spin, or hide a dead peer for long.
pub(super) fn clamp_heartbeat(heartbeat: Duration) -> Duration {
    heartbeat.clamp(LeaseLength::MIN.scale(HEARTBEAT_INTERVAL), METERED_HEARTBEAT_INTERVAL)
}

impl KeepAlive {
    pub(super) fn new(options: &SessionOptions, heartbeat: Option<Duration>) -> Self {
        let SessionOptions { ping_interval, liveness_timeout, .. } = options;
        let interval = heartbeat.unwrap_or(HEARTBEAT_INTERVAL);
        let (ping_interval, liveness_timeout) = match interval.cmp(&HEARTBEAT_INTERVAL) {
            Ordering::Less => (interval.min(*ping_interval), (interval * 3).min(*liveness_timeout)),
            Ordering::Equal => (*ping_interval, *liveness_timeout),
            Ordering::Greater => (interval.max(*ping_interval), (interval * 12 / 5).max(*liveness_timeout)),
        };
        Self { ping_interval, liveness_timeout, heartbeat }
    }

    /// Returns the timing for a link that is carrying more than heartbeats. Its pings tell a peer whose writes are
    /// blocked that this side still receives.
    pub(super) fn while_busy(self) -> Self {
        Self { heartbeat: None, ..self }
    }

    /// Returns when the next ping is due. `idle_since` is the last activity in the less recently used direction: a side
    /// that only receives must also send pings, because the peer's ping may be queued behind bulk data.
    pub(super) fn next_ping(self, last_ping: Instant, idle_since: Instant) -> Instant {
        let Some(heartbeat) = self.heartbeat else { return last_ping + self.ping_interval };
        // Allow some slack, so that a slightly late heartbeat does not trigger a ping.
        let slack = self.ping_interval.min(self.liveness_timeout.saturating_sub(self.ping_interval)) / 4;
        (idle_since + self.ping_interval + slack)
            .min(last_ping + heartbeat * HEARTBEATS_PER_RTT_PROBE)
            .max(last_ping + self.ping_interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep_alive(heartbeat_s: Option<u64>) -> KeepAlive {
        KeepAlive::new(&SessionOptions::default(), heartbeat_s.map(Duration::from_secs).map(clamp_heartbeat))
    }

    #[test]
    fn the_liveness_timeout_scales_with_the_heartbeat_interval() {
        let heartbeats = [None, Some(0), Some(1), Some(4), Some(5), Some(25), Some(u64::MAX)];
        let timeouts = heartbeats.map(|heartbeat| keep_alive(heartbeat).liveness_timeout.as_millis());
        assert_eq!(timeouts, [10_000, 2499, 3000, 10_000, 10_000, 60_000, 60_000]);
    }

    #[test]
    fn with_heartbeats_pings_are_sent_only_when_idle() {
        let start = Instant::now();
        let due = |heartbeat, idle_since_s| {
            (keep_alive(heartbeat).next_ping(start, start + Duration::from_secs(idle_since_s)) - start).as_millis()
        };
        assert_eq!(due(None, 4), 5000);
        assert_eq!([due(Some(5), 0), due(Some(5), 40), due(Some(5), 119)], [6250, 46_250, 120_000]);
        assert_eq!([due(Some(1), 0), due(Some(25), 0)], [1250, 31_250]);
    }
}
