//! When a webhook's next message is due. News goes out soon and repeats wait, so that an outage makes few messages.

use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// The first event waits this long for others with the same cause.
const GROUP_WAIT: Duration = Duration::from_secs(2);
/// The interval between messages grows by this for each recent message.
const STEP: Duration = Duration::from_secs(5);
/// The longest that news waits.
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between messages that hold only repeats.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// How long messages and subjects count as recent.
const RECENT: Duration = Duration::from_secs(900);
/// How often a subject is news.
const NEWS: u8 = 2;
/// Most subjects that are tracked: a few for each worker of a large fleet.
const MAX_SUBJECTS: usize = 50_000;

/// What a webhook was sent recently.
#[derive(Debug, Default)]
pub(super) struct Pace {
    messages: Vec<Instant>,
    /// How often each subject was reported, and when last.
    subjects: HashMap<u64, (u8, Instant)>,
}

impl Pace {
    /// When to send a batch whose first event came at `opened`.
    pub(super) fn due(&self, opened: Instant, mut subjects: impl Iterator<Item = u64>) -> Instant {
        let interval = match subjects.any(|subject| self.subjects.get(&subject).is_none_or(|(count, _)| *count < NEWS))
        {
            true => MAX_INTERVAL.min(STEP * u32::try_from(self.messages.len()).unwrap_or(u32::MAX)),
            false => REPEAT_INTERVAL,
        };
        self.messages.last().map_or(opened, |last| *last + interval).max(opened + GROUP_WAIT)
    }

    pub(super) fn sent(&mut self, now: Instant, subjects: impl Iterator<Item = u64>) {
        self.messages.retain(|sent| now - *sent < RECENT);
        self.messages.push(now);
        self.subjects.retain(|_, (_, sent)| now - *sent < RECENT);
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

    /// The seconds of an hour at which messages go out, given the subject of each second's event.
    fn simulate(event: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        let (start, mut pace, mut waiting, mut sent) = (Instant::now(), Pace::default(), Vec::new(), Vec::new());
        let mut opened = start;
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            if waiting.is_empty() {
                opened = now;
            }
            waiting.extend(event(second));
            if pace.due(opened, waiting.iter().copied()) <= now {
                pace.sent(now, waiting.drain(..));
                sent.push(second);
            }
        }
        sent
    }

    fn flap(second: u64) -> Option<u64> {
        second.is_multiple_of(10).then_some(second % 20)
    }

    #[test]
    fn a_flapping_worker_is_reported_every_five_minutes() {
        let sent = simulate(flap);
        assert_eq!((&sent[..6], sent.len()), (&[2, 12, 22, 37, 337, 637][..], 15));
    }

    #[test]
    fn flapping_does_not_delay_news() {
        assert!(simulate(|second| if second == 1001 { Some(99) } else { flap(second) }).contains(&1001));
    }

    #[test]
    fn an_outage_that_spreads_for_half_a_minute_takes_four_messages() {
        assert_eq!(simulate(|second| (second < 30 || second == 3000).then_some(second)), [2, 7, 17, 32, 3002]);
    }
}
