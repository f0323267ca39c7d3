//! Remembers which messages a JetStream consumer has received, to detect duplicates and lost messages.

use async_nats::datetime::DateTime;
use async_nats::jetstream::message::Info;
use lru::LruCache;
use std::num::NonZeroUsize;

/// Exceeds the number of unacknowledged messages that a consumer created by this connector allows.
const REMEMBERED_MESSAGES: NonZeroUsize = NonZeroUsize::new(16 << 10).expect("the number is not zero");

/// The recent deliveries of one consumer to this process.
pub(super) struct History {
    /// When the consumer was created. One that is created again delivers its messages again on purpose.
    pub(super) created: DateTime,
    /// The stream sequence numbers of the latest messages, and when they were stored. A stream reuses its numbers after
    /// a restore, or after a power failure has discarded its newest messages.
    received: LruCache<u64, DateTime>,
    /// The consumer's sequence number of the latest delivery, and the highest stream sequence number up to then.
    /// `None` if that is unknown.
    position: Option<(u64, u64)>,
}

impl History {
    pub(super) fn new(created: DateTime, position: Option<(u64, u64)>) -> Self {
        Self { created, received: LruCache::new(REMEMBERED_MESSAGES), position }
    }

    /// Records a message, and returns whether this process has received it before. The server redelivers a message if
    /// its transfer takes longer than `ack_wait`, or if its acknowledgement is lost with a connection.
    pub(super) fn is_duplicate(&mut self, info: &Info) -> bool {
        self.received.put(info.stream_sequence, info.published) == Some(info.published)
    }

    /// Records a delivery, and returns how many of the stream's messages the consumer has skipped before it.
    pub(super) fn skipped_before(&mut self, info: &Info) -> u64 {
        // A gap in the consumer's sequence is a delivery to another task.
        let previous = self.position.take().filter(|(delivery, _)| delivery + 1 == info.consumer_sequence);
        let Some((_, highest)) = previous else {
            if info.delivered == 1 {
                self.position = Some((info.consumer_sequence, info.stream_sequence));
            }
            return 0;
        };
        self.position = Some((info.consumer_sequence, highest.max(info.stream_sequence)));
        info.stream_sequence.saturating_sub(highest + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn message(stream_sequence: u64) -> Info<'static> {
        Info {
            domain: None,
            acc_hash: None,
            stream: "",
            consumer: "",
            stream_sequence,
            consumer_sequence: 1,
            delivered: 1,
            pending: 0,
            published: DateTime::UNIX_EPOCH,
            token: None,
        }
    }

    #[test]
    fn a_new_message_with_a_reused_sequence_number_is_not_a_duplicate() {
        let mut history = History::new(DateTime::UNIX_EPOCH, None);
        let after_restore = Info { published: DateTime::UNIX_EPOCH + Duration::from_secs(1), ..message(7) };
        let deliveries = [&message(7), &after_restore, &after_restore];
        assert_eq!(deliveries.map(|info| history.is_duplicate(info)), [false, false, true]);
    }

    #[test]
    fn a_gap_counts_as_skipped_only_if_no_other_task_can_have_the_messages() {
        let mut history = History::new(DateTime::UNIX_EPOCH, Some((4, 10)));
        // The sequence numbers of the consumer and the stream, the delivery count, and the expected results.
        let deliveries = [
            (5, 11, 1, 0, false),
            (6, 15, 1, 3, false),
            (7, 11, 2, 0, true),
            (8, 16, 1, 0, false),
            (12, 20, 1, 0, false),
        ];
        for (consumer_sequence, stream_sequence, delivered, skipped, is_duplicate) in deliveries {
            let info = Info { consumer_sequence, delivered, ..message(stream_sequence) };
            assert_eq!((history.skipped_before(&info), history.is_duplicate(&info)), (skipped, is_duplicate));
        }
    }
}
