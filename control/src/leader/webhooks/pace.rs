//! Decides when a webhook's next message is due. New events are sent soon and repeated events are delayed, so that an
//! outage produces few messages.
//!
//! A *subject* is a hash of what an event is about. Events with the same subject are repeats.

use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long the first event of a batch waits for others with the same cause.
const GROUP_WAIT: Duration = Duration::from_secs(2);
/// The interval between messages grows by this much for each recent message.
const INTERVAL_STEP: Duration = Duration::from_secs(5);
/// Maximum interval between webhook messages if the batch has an event about a subject that was not reported recently.
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between webhook messages whose events are all about subjects that were already reported repeatedly.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// How long messages and subjects count as recent.
const RECENT_WINDOW: Duration = Duration::from_secs(900);
/// How many times a subject (what an event is about, such as the loss of one node) is reported before it counts as a
/// repeat.
const REPEAT_THRESHOLD: u8 = 2;
/// Maximum number of event subjects (what an event is about) that are tracked to detect repeats: enough for a few per
/// worker in a large fleet.
const MAX_SUBJECTS: usize = 50_000;

/// Tracks what was recently sent to a webhook.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The send times of recent messages.
    messages: Vec<Instant>,
    /// For each subject (a hash of what an event is about): how many times it was reported, and the time of the last
    /// report.
    subjects: HashMap<u64, (u8, Instant)>,
}

impl Pacer {
    /// Returns when to send a batch with these subjects, given the arrival time of its first event.
    pub(super) fn due_at(&self, first_event_at: Instant, mut subjects: impl Iterator<Item = u64>) -> Instant {
        let is_new = |subject| self.subjects.get(&subject).is_none_or(|(count, _)| *count < REPEAT_THRESHOLD);
        let interval = if subjects.any(is_new) {
            MAX_INTERVAL.min(INTERVAL_STEP * u32::try_from(self.messages.len()).unwrap_or(u32::MAX))
        } else {
            REPEAT_INTERVAL
        };
        self.messages.last().map_or(first_event_at, |last| *last + interval).max(first_event_at + GROUP_WAIT)
    }

    /// Records that a message with these subjects was sent, and evicts entries that are no longer recent.
    pub(super) fn record_sent(&mut self, now: Instant, subjects: impl Iterator<Item = u64>) {
        self.messages.retain(|sent| now - *sent < RECENT_WINDOW);
        self.messages.push(now);
        self.subjects.retain(|_, (_, sent)| now - *sent < RECENT_WINDOW);
        for subject in subjects {
            let count = self.subjects.get(&subject).map_or(0, |(count, _)| *count);
            if count > 0 || self.subjects.len() < MAX_SUBJECTS {
                self.subjects.insert(subject, (count.saturating_add(1), now));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one hour, and returns the seconds at which messages are sent. `event` gives the subject of the event
    /// at each second, if there is one.
    fn simulate(event: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        let start = Instant::now();
        let mut pacer = Pacer::default();
        let mut waiting = Vec::new();
        let mut sent = Vec::new();
        let mut first_event_at = start;
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            if waiting.is_empty() {
                first_event_at = now;
            }
            waiting.extend(event(second));
            if pacer.due_at(first_event_at, waiting.iter().copied()) <= now {
                pacer.record_sent(now, waiting.drain(..));
                sent.push(second);
            }
        }
        sent
    }

    /// Simulates a flapping worker: returns an event subject every 10 seconds, alternating between two.
    fn flap(second: u64) -> Option<u64> {
        second.is_multiple_of(10).then_some(second % 20)
    }

    #[test]
    fn flapping_worker_is_reported_every_five_minutes() {
        let sent = simulate(flap);
        assert_eq!((&sent[..6], sent.len()), (&[2, 12, 22, 37, 337, 637][..], 15));
    }

    #[test]
    fn flapping_does_not_delay_new_subjects() {
        assert!(simulate(|second| if second == 1001 { Some(99) } else { flap(second) }).contains(&1001));
    }

    #[test]
    fn outage_spreading_over_30_seconds_produces_four_messages() {
        assert_eq!(simulate(|second| (second < 30 || second == 3000).then_some(second)), [2, 7, 17, 32, 3002]);
    }
}
