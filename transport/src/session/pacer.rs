//! Limits the stream data that is in transit on a link. Pure logic without IO.
//!
//! Control frames overtake stream data only in the session's own queue, not in the buffers of TLS, the kernel, a proxy
//! or a modem. On a slow link those hold many seconds of data, which would delay heartbeats. The writer therefore
//! follows its data with probes, which are pings. A pong confirms the data before it, and its delay sets the limit.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The payload of a probe. Other pings carry their send time.
pub(super) const PROBE_PAYLOAD: [u8; 8] = [0xff; 8];

/// The intended time that data spends in buffers. A shorter one would yield the link to any competing download.
const TARGET_QUEUE_DELAY: Duration = Duration::from_millis(500);
/// Allowed on top of what the link delivers in time, so that data moves whatever the delay. One TLS record.
const MIN_LIMIT_BYTES: usize = 16 * 1024;
const INITIAL_LIMIT_BYTES: usize = 64 * 1024;
/// More than the windows of a session's streams allow.
const MAX_LIMIT_BYTES: usize = 256 * 1024 * 1024;
/// A probe follows each such fraction of the limit, and no frame is larger.
const PROBES_PER_LIMIT: usize = 4;
/// The limit grows to at most this multiple of the bytes that were in transit.
const MAX_GROWTH_FACTOR: f64 = 4.0;

/// The sending side's account of stream data in transit.
pub(super) struct Pacer {
    limit: usize,
    /// Bytes sent that no pong has confirmed.
    in_transit: usize,
    /// Bytes sent since the last probe.
    unprobed: usize,
    last_probe_at: Instant,
    /// Unanswered probes, oldest first. The limit bounds their number.
    probes: VecDeque<Probe>,
    /// The shortest round trip seen, which is taken as that of empty buffers.
    min_rtt: Duration,
}

struct Probe {
    sent_at: Instant,
    /// The bytes that its pong confirms.
    bytes: usize,
    /// The bytes in transit when it was sent.
    in_transit: usize,
}

impl Pacer {
    pub(super) fn new(now: Instant, rtt: Option<Duration>) -> Self {
        Self {
            limit: INITIAL_LIMIT_BYTES,
            in_transit: 0,
            unprobed: 0,
            last_probe_at: now,
            probes: VecDeque::new(),
            min_rtt: rtt.unwrap_or(Duration::MAX),
        }
    }

    /// Whether data must wait for a pong.
    pub(super) fn is_blocked(&self) -> bool {
        self.in_transit >= self.limit && !self.probes.is_empty()
    }

    pub(super) fn max_frame_bytes(&self) -> usize {
        self.limit / PROBES_PER_LIMIT
    }

    /// Records a data frame. Returns whether a probe must follow it.
    pub(super) fn on_sent(&mut self, bytes: usize, now: Instant) -> bool {
        self.in_transit += bytes;
        self.unprobed += bytes;
        // Probing by time notices a link that has become much slower than the limit assumes.
        let is_overdue = self.unprobed >= MIN_LIMIT_BYTES && now >= self.last_probe_at + TARGET_QUEUE_DELAY;
        if self.unprobed < self.max_frame_bytes() && !is_overdue {
            return false;
        }
        let bytes = std::mem::take(&mut self.unprobed);
        self.probes.push_back(Probe { sent_at: now, bytes, in_transit: self.in_transit });
        self.last_probe_at = now;
        true
    }

    /// Confirms the data before the oldest probe, and moves the limit to what the link delivers within the target.
    pub(super) fn on_pong(&mut self, now: Instant) {
        let Some(probe) = self.probes.pop_front() else { return };
        self.in_transit -= probe.bytes;
        let rtt = now.saturating_duration_since(probe.sent_at).max(Duration::from_micros(1));
        self.min_rtt = self.min_rtt.min(rtt);
        let factor = (self.min_rtt + TARGET_QUEUE_DELAY).div_duration_f64(rtt).min(MAX_GROWTH_FACTOR);
        let fitting = (MIN_LIMIT_BYTES + (probe.in_transit as f64 * factor) as usize).min(MAX_LIMIT_BYTES);
        // A fast pong after little data does not show that the link is slow.
        self.limit = if factor < 1.0 { fitting } else { fitting.max(self.limit) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends as much as the pacer allows over a link with an unlimited buffer. Returns the link's utilization, and
    /// the longest wait in its buffer.
    fn saturate(bytes_per_second: f64, rtt: Duration) -> (f64, Duration) {
        let start = Instant::now();
        let mut now = start;
        let mut pacer = Pacer::new(now, Some(rtt));
        let mut drained_at = now;
        let mut pongs = VecDeque::new();
        let mut busy = Duration::ZERO;
        let mut longest_wait = Duration::ZERO;
        while now < start + Duration::from_secs(120) {
            while !pacer.is_blocked() {
                let bytes = pacer.max_frame_bytes().min(64 * 1024);
                let time = Duration::from_secs_f64(bytes as f64 / bytes_per_second);
                drained_at = drained_at.max(now) + time;
                busy += time;
                if pacer.on_sent(bytes, now) {
                    pongs.push_back(drained_at + rtt);
                }
            }
            longest_wait = longest_wait.max(drained_at - now);
            now = pongs.pop_front().unwrap();
            pacer.on_pong(now);
        }
        (busy.div_duration_f64(drained_at - start), longest_wait)
    }

    #[test]
    fn links_are_filled_and_their_buffers_stay_short() {
        for (bytes_per_second, rtt_ms, max_wait_ms) in
            [(8e3, 50, 8500), (32e3, 50, 2500), (250e3, 1, 1000), (250e3, 600, 1500), (12e6, 200, 1000)]
        {
            let (utilization, wait) = saturate(bytes_per_second, Duration::from_millis(rtt_ms));
            assert!(utilization > 0.97 && wait.as_millis() < max_wait_ms, "{bytes_per_second}: {utilization} {wait:?}");
        }
    }
}
