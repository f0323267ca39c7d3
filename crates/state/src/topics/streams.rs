//! Appends the batches of workers' outboxes exactly once. Each topic remembers how far every stream has come.

use super::{QuotaRule, Stamp, Topic, Topics};
use imbl::OrdMap;
use longshore_wire::outbox::OutboxBatch;
use longshore_wire::topic::NewRecord;
use longshore_wire::{Failure, NodeId, RequestId};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Maximum number of streams that a topic remembers. Each of 10,000 workers keeps at least its last seven.
const MAX_STREAMS: usize = 100_000;

pub(super) type Streams = OrdMap<RequestId, Stream>;

/// The progress of one stream. Stored in snapshots.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Stream {
    /// The worker that last delivered. A cloned disk brings a stream to a second one.
    node: NodeId,
    /// The number after the highest delivered one.
    next: u64,
    /// The topic's count of appended records at that time, which orders streams by last use.
    used: u64,
}

/// What a batch has changed.
pub(crate) struct Delivered {
    /// The number of records that were no repeats.
    pub(crate) appended: u64,
    /// The number of records of the stream that precede the batch, and that this topic never received.
    pub(crate) missing: u64,
}

impl Topics {
    /// Returns a topic's id and the next number that it expects of a stream, or zeros if it does not exist.
    pub(crate) fn stream_position(&self, topic: &str, stream: RequestId) -> (u64, u64) {
        self.get(topic).map_or((0, 0), |topic| (topic.id, topic.streams.get(&stream).map_or(0, |stream| stream.next)))
    }

    /// Moves a stream to the start of an empty batch, past records that its worker no longer has.
    pub(crate) fn skip_stream(&mut self, node: NodeId, batch: &OutboxBatch) -> Result<Delivered, Failure> {
        let missing = batch.first.saturating_sub(self.stream_position(&batch.topic, batch.stream).1);
        self.modify(&batch.topic, |topic| {
            if missing > 0 {
                topic.advance_stream(batch.stream, node, batch.first);
            }
            Delivered { appended: 0, missing }
        })
    }

    /// Appends the records of a batch that the topic does not have yet: all of them, or none.
    pub(crate) fn deliver(
        &mut self,
        node: NodeId,
        batch: &OutboxBatch,
        stamp: Stamp<'_>,
        rule: QuotaRule,
    ) -> Result<Delivered, Failure> {
        let topic = self.find(&batch.topic)?;
        let expected = topic.streams.get(&batch.stream).map_or(0, |stream| stream.next);
        let mut changed = self.clone();
        let mut next = batch.first;
        let mut appended = 0;
        for append in &batch.appends {
            let count = append.records.len() as u64;
            // A worker never splits an append, so it is either new or a repeat as a whole.
            if next >= expected {
                let records = wrap_partitions(&append.records, topic.partitions());
                let stamp = Stamp { written_ms: Some(append.written_ms), ..stamp };
                changed.append_records(&batch.topic, &records, stamp, rule)?;
                appended += count;
            }
            next = next.saturating_add(count);
        }
        if appended == 0 {
            return Ok(Delivered { appended, missing: 0 });
        }
        changed.modify(&batch.topic, |topic| topic.advance_stream(batch.stream, node, next))?;
        *self = changed;
        Ok(Delivered { appended, missing: batch.first.saturating_sub(expected) })
    }
}

impl Topic {
    fn advance_stream(&mut self, id: RequestId, node: NodeId, next: u64) {
        self.streams.insert(id, Stream { node, next, used: self.appended });
        evict(&mut self.streams, MAX_STREAMS);
    }
}

/// An offline worker cannot check a partition number, and rejecting it now would block all later records.
fn wrap_partitions(records: &[NewRecord], partitions: u32) -> Cow<'_, [NewRecord]> {
    let mut records = Cow::Borrowed(records);
    if records.iter().any(|record| record.partition >= Some(partitions)) {
        for record in records.to_mut() {
            record.partition = record.partition.map(|number| number % partitions);
        }
    }
    records
}

/// Forgets a quarter of a full table: the oldest streams of the workers that have the most. A worker in a crash loop
/// therefore cannot displace the stream of one that is offline.
fn evict(streams: &mut Streams, max: usize) {
    if streams.len() <= max {
        return;
    }
    let mut newest_first = Vec::from_iter(streams.iter());
    newest_first.sort_by_key(|(_, stream)| Reverse(stream.used));
    let mut counts = BTreeMap::<NodeId, usize>::new();
    let mut ranked = Vec::new();
    for (id, stream) in newest_first {
        let rank = counts.entry(stream.node).or_default();
        ranked.push((*rank, *id, *stream));
        *rank += 1;
    }
    ranked.sort_by_key(|(rank, ..)| *rank);
    *streams = ranked.into_iter().take(max - max / 4).map(|(_, id, stream)| (id, stream)).collect();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_of_one_worker_displace_only_its_own_streams() {
        let mut streams = Streams::new();
        for used in 0..100_u64 {
            let node = NodeId::from_u128(used.min(2).into());
            streams.insert(RequestId::from_u128(used.into()), Stream { node, next: 1, used });
            evict(&mut streams, 8);
            assert!(streams.len() <= 8);
        }
        assert!([0, 1, 98, 99].iter().all(|id| streams.contains_key(&RequestId::from_u128(*id))));
    }
}
