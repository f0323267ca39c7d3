//! When a session pings, and when it is lost. Pure.

use super::SessionOptions;
use longshore_wire::heartbeat::{HEARTBEAT, METERED_HEARTBEAT};
use longshore_wire::lease::LeaseLength;
use std::cmp::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Beside heartbeats, one interval in so many has a ping all the same: it measures the round trip.
const PROBE: u32 = 24;

/// The times of one session.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeepAlive {
    ping_every: Duration,
    pub(super) lost_after: Duration,
    heartbeat: Option<Duration>,
}

/// The peer names the interval. It must neither make this side spin, nor look alive for long after its end.
pub(super) fn allowed(heartbeat: Duration) -> Duration {
    heartbeat.clamp(LeaseLength::MIN.scale(HEARTBEAT), METERED_HEARTBEAT)
}

impl KeepAlive {
    pub(super) fn new(options: &SessionOptions, heartbeat: Option<Duration>) -> Self {
        let (SessionOptions { ping_every, lost_after, .. }, every) = (options, heartbeat.unwrap_or(HEARTBEAT));
        let (ping_every, lost_after) = match every.cmp(&HEARTBEAT) {
            Ordering::Less => (every.min(*ping_every), (every * 3).min(*lost_after)),
            Ordering::Equal => (*ping_every, *lost_after),
            Ordering::Greater => (every.max(*ping_every), (every * 12 / 5).max(*lost_after)),
        };
        Self { ping_every, lost_after, heartbeat }
    }

    /// When the ping after the one at `last` is due. One direction has been silent since `quiet`: a side that only receives must
    /// speak too, since the peer's ping may wait behind bulk data.
    pub(super) fn next_ping(self, last: Instant, quiet: Instant) -> Instant {
        let Some(heartbeat) = self.heartbeat else { return last + self.ping_every };
        // A heartbeat that is a little late must not cost a ping.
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
    fn the_time_until_a_loss_follows_the_heartbeat() {
        let heartbeats = [None, Some(0), Some(1), Some(4), Some(5), Some(25), Some(u64::MAX)];
        let lost = heartbeats.map(|heartbeat| keep_alive(heartbeat).lost_after.as_millis());
        assert_eq!(lost, [10_000, 2499, 3000, 10_000, 10_000, 60_000, 60_000]);
    }

    #[test]
    fn beside_heartbeats_pings_only_fill_silence() {
        let start = Instant::now();
        let due = |heartbeat, quiet_s| {
            (keep_alive(heartbeat).next_ping(start, start + Duration::from_secs(quiet_s)) - start).as_millis()
        };
        assert_eq!(due(None, 4), 5000);
        assert_eq!([due(Some(5), 0), due(Some(5), 40), due(Some(5), 119)], [6250, 46_250, 120_000]);
        assert_eq!([due(Some(1), 0), due(Some(25), 0)], [1250, 31_250]);
    }
}
