//! Removes selected records from the built-in topic `events`. In every other topic, only the oldest records go.

use super::Topics;
use super::chunk::{Chunk, RecordRef};
use super::partition::Partition;
use longshore_wire::topic::EVENTS;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Topics {
    /// The size of the records in a partition of the built-in topic.
    pub(crate) fn event_bytes(&self, partition: u32) -> u64 {
        self.get(EVENTS).and_then(|topic| topic.partitions.get(&partition)).map_or(0, |partition| partition.bytes)
    }

    /// How much a record adds to [`Self::event_bytes`].
    pub(crate) fn stored_bytes(record: RecordRef<'_>) -> u64 {
        record.size() as u64
    }

    /// Removes the records at `offsets`. The others keep their offsets, so readers see gaps. Copies the partition.
    pub(crate) fn remove_events(&mut self, partition: u32, offsets: &BTreeSet<u64>) {
        let Some(topic) = self.by_name.get_mut(EVENTS).map(Arc::make_mut) else { return };
        topic.modify_partition(partition, |partition| {
            let mut rest = Partition::default();
            for chunk in Chunk::pack(partition.scan(0).filter(|record| !offsets.contains(&record.offset))) {
                rest.push(chunk);
            }
            rest.end = partition.end;
            rest.gaps = std::mem::take(&mut partition.gaps);
            *partition = rest;
        });
    }
}
