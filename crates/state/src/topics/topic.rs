//! One topic: chooses the partition of each record, and applies retention by count, size and age.

use super::checkpoints::Checkpoints;
use super::chunk::{Chunk, RecordRef, Stamp};
use super::creators::{Creator, ForeignCommits};
use super::partition::Partition;
use super::streams::Streams;
use crate::shares::Usage;
use imbl::{OrdMap, OrdSet};
use longshore_wire::topic::{EVENTS, NewRecord, OffsetRange, Retention, Seek};
use longshore_wire::{Code, Failure};
use std::fmt;
use std::sync::Arc;

/// Record times stay monotonic across backward steps up to this size, because proposers' clocks differ. A larger step
/// is taken as the correction of a wrong clock.
const CLOCK_SKEW_MS: u64 = 60_000;
/// Maximum number of records that one command expires, so that apply never stalls. The leader repeats the command.
const MAX_EXPIRED_PER_COMMAND: usize = 100_000;

/// An append-only list of records in partitions. Cloning is cheap.
#[derive(Clone)]
pub struct Topic {
    /// Distinguishes this topic from an earlier one with the same name.
    pub(super) id: u64,
    pub(super) name: Arc<str>,
    /// The retention policy.
    pub(super) keep: Retention,
    /// How many records were ever appended.
    pub(super) appended: u64,
    /// The partition of the next record without a key.
    pub(super) round_robin: u32,
    /// The topic's time: that of the last append, or of a checkpoint that has advanced it. In Unix milliseconds.
    pub(super) last_ms: u64,
    /// A `seq`, and a time by which the records before it existed. It stands in for their timestamps while those are in
    /// the future. From feature level 14.
    pub(super) existed_by: (u64, u64),
    pub(super) partitions: OrdMap<u32, Arc<Partition>>,
    /// Committed offsets by group and partition.
    pub(super) groups: OrdMap<Arc<str>, OrdMap<u32, u64>>,
    /// The creator of each group, from feature level 10.
    pub(super) creators: OrdMap<Arc<str>, Creator>,
    /// By group.
    pub(super) foreign_commits: OrdMap<Arc<str>, ForeignCommits>,
    /// The last seek by group and partition.
    pub(super) last_seeks: OrdMap<Arc<str>, OrdMap<u32, Seek>>,
    /// The number of the last seek in any group; 0 before the first.
    pub(super) seeks: u64,
    pub(super) checkpoints: Checkpoints,
    /// How many checkpoints have advanced the topic's time.
    pub(super) advances: u64,
    /// How far the streams of workers' outboxes have been delivered.
    pub(super) streams: Streams,
    /// The `seq` and partition number of each partition's oldest record.
    oldest: OrdSet<(u64, u32)>,
    /// The number of stored records.
    records: u64,
    /// The size of the stored records, as the quota counts it.
    bytes: u64,
    /// The part of `bytes` that is in segments.
    pub(super) sealed_bytes: u64,
    /// The size of the records in memory that each worker has appended, by its name.
    pub(super) worker_bytes: Usage,
    /// The same for the records in segments.
    pub(super) sealed_worker_bytes: Usage,
}

impl Topic {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The retention policy.
    pub const fn retention(&self) -> Retention {
        self.keep
    }

    /// The number of partitions.
    pub fn partitions(&self) -> u32 {
        u32::try_from(self.partitions.len()).unwrap_or(u32::MAX)
    }

    /// The timestamp of the last append, in Unix milliseconds.
    pub(crate) const fn last_append_ms(&self) -> u64 {
        self.last_ms
    }

    /// The number of stored records.
    pub const fn records(&self) -> u64 {
        self.records
    }

    /// The size of the stored records, as the quota counts it.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) const fn memory_bytes(&self) -> u64 {
        self.bytes - self.sealed_bytes
    }

    /// How many records were ever appended.
    pub const fn appended(&self) -> u64 {
        self.appended
    }

    /// Returns the topic's id, and its numbers of appended records, of seeks and of advances of its time. Readers wait
    /// for a change of these.
    pub const fn version(&self) -> (u64, u64, u64, u64) {
        (self.id, self.appended, self.seeks, self.advances)
    }

    /// Iterates over a partition's records in memory from offset `from` on. Does not report gaps.
    pub fn scan(&self, partition: u32, from: u64) -> impl Iterator<Item = RecordRef<'_>> {
        self.partitions.get(&partition).into_iter().flat_map(move |partition| partition.scan(from))
    }

    /// Whether retention by age would remove a record at `now_ms`.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.oldest_partition().and_then(Partition::oldest).is_some_and(|oldest| self.is_expired(oldest, now_ms))
    }

    /// Whether retention by age would remove the record with this `seq` and time.
    pub(super) fn is_expired(&self, (seq, time_ms): (u64, u64), now_ms: u64) -> bool {
        let Retention::AgeMs(age) = self.keep else { return false };
        let time_ms = if seq < self.existed_by.0 && is_future(time_ms, now_ms) { self.existed_by.1 } else { time_ms };
        time_ms.saturating_add(age) <= now_ms
    }

    /// Whether the oldest record would block retention by age, because a wrong clock has stamped it in the future.
    pub fn is_undated(&self, now_ms: u64) -> bool {
        let oldest = self.oldest_partition().and_then(Partition::oldest);
        matches!(self.keep, Retention::AgeMs(_))
            && oldest.is_some_and(|(seq, time_ms)| seq >= self.existed_by.0 && is_future(time_ms, now_ms))
    }

    /// Dates such records by the next one with a possible timestamp, or else by the present.
    pub(super) fn date_records(&mut self, now_ms: u64) {
        if let Some(partition) = self.oldest_partition().filter(|_| self.is_undated(now_ms)) {
            let sealed = partition.segments().map(|segment| (segment.front.seq, segment.front.time_ms));
            let mut stamps = sealed.chain(partition.scan(0).map(|record| (record.seq, record.time_ms)));
            let next = stamps.find(|(_, time_ms)| !is_future(*time_ms, now_ms));
            drop(stamps);
            self.existed_by = next.unwrap_or((self.appended, now_ms));
        }
    }

    fn oldest_partition(&self) -> Option<&Partition> {
        self.oldest.get_min().and_then(|(_, number)| self.partitions.get(number)).map(Arc::as_ref)
    }

    /// Whether changing the retention to `keep` would drop a stored record at once, or by its age until `until_ms`.
    pub fn would_drop_records(&self, keep: Retention, until_ms: u64) -> bool {
        let changed = Self { keep, ..self.clone() };
        match (self.keep, keep) {
            // Such a change is rejected in any case.
            _ if self.name() == EVENTS => false,
            (_, Retention::Records(0) | Retention::Bytes(0) | Retention::AgeMs(0)) => false,
            (Retention::AgeMs(old), Retention::AgeMs(new)) if new >= old => false,
            (_, Retention::AgeMs(_)) => changed.has_expired(until_ms),
            (_, Retention::Consumed) => self.partitions.iter().any(|(n, it)| it.lag(self.consumed(*n)) < it.records),
            _ => changed.exceeds_size(),
        }
    }

    pub(super) fn new(id: u64, name: &str, partitions: u32, keep: Retention) -> Self {
        let empty = Arc::new(Partition::default());
        Self {
            id,
            name: name.into(),
            keep,
            appended: 0,
            round_robin: 0,
            last_ms: 0,
            existed_by: (0, 0),
            partitions: (0..partitions.max(1)).map(|number| (number, Arc::clone(&empty))).collect(),
            groups: OrdMap::new(),
            creators: OrdMap::new(),
            foreign_commits: OrdMap::new(),
            last_seeks: OrdMap::new(),
            seeks: 0,
            checkpoints: Checkpoints::default(),
            advances: 0,
            streams: Streams::new(),
            oldest: OrdSet::new(),
            records: 0,
            bytes: 0,
            sealed_bytes: 0,
            worker_bytes: Usage::default(),
            sealed_worker_bytes: Usage::default(),
        }
    }

    pub(super) fn partition(&self, number: u32) -> Result<&Partition, Failure> {
        self.partitions.get(&number).map(Arc::as_ref).ok_or_else(|| {
            let name = &self.name;
            let last = self.partitions() - 1;
            Failure::new(
                Code::Invalid,
                format!("topic '{name}' has no partition {number}; its partitions are 0 to {last}"),
            )
        })
    }

    /// Looks up a partition, and checks that `offset` is not beyond its end.
    pub(super) fn partition_at(&self, number: u32, offset: u64) -> Result<&Partition, Failure> {
        let partition = self.partition(number)?;
        if offset > partition.end {
            let name = &self.name;
            let end = partition.end;
            let message = format!("offset {offset} is in the future: partition {number} of '{name}' ends at {end}");
            return Err(Failure::new(Code::Invalid, message));
        }
        Ok(partition)
    }

    pub(super) const fn advance_time(&mut self, now_ms: u64) {
        if now_ms > self.last_ms || self.last_ms - now_ms > CLOCK_SKEW_MS {
            self.last_ms = now_ms;
        }
    }

    /// Appends records to their partitions, applies retention by count or size, and returns their offsets.
    pub(super) fn append(&mut self, records: &[NewRecord], stamp: Stamp<'_>) -> Vec<OffsetRange> {
        let Stamp { now_ms, written_ms, node } = stamp;
        self.advance_time(now_ms);
        let time_ms = self.last_ms;
        let mut placed: Vec<_> = records
            .iter()
            .zip(self.appended..)
            .map(|(record, seq)| (self.choose_partition(record), seq, record))
            .collect();
        let first = placed.first().map(|(number, ..)| *number);
        placed.sort_by_key(|(number, ..)| (Some(*number) != first, *number));
        let mut ranges = Vec::with_capacity(1);
        let bytes_before = self.bytes;
        for run in placed.chunk_by(|a, b| a.0 == b.0) {
            self.modify_partition(run[0].0, |partition| {
                let count = u32::try_from(run.len()).unwrap_or(u32::MAX);
                ranges.push(OffsetRange { partition: run[0].0, offset: partition.end, count });
                let stored = run.iter().zip(partition.end..).map(|((_, seq, record), offset)| RecordRef {
                    offset,
                    seq: *seq,
                    time_ms,
                    written_ms,
                    node,
                    key: record.key.as_deref(),
                    value: &record.value,
                });
                for chunk in Chunk::pack(stored) {
                    partition.push(chunk);
                }
            });
        }
        self.worker_bytes.add(node, self.bytes - bytes_before);
        self.appended += records.len() as u64;
        self.trim_to_size();
        ranges
    }

    /// Applies retention by count or size. The newest record is always retained.
    pub(super) fn trim_to_size(&mut self) {
        while self.exceeds_size() && self.pop() {}
    }

    /// Drops the oldest records in memory, up to this `seq`.
    pub(super) fn trim_until(&mut self, seq: u64) {
        while self.oldest.get_min().is_some_and(|(oldest, _)| *oldest < seq) && self.pop() {}
    }

    pub(super) const fn exceeds_size(&self) -> bool {
        self.is_above_size(self.records, self.bytes)
    }

    pub(super) const fn is_above_size(&self, records: u64, bytes: u64) -> bool {
        match self.keep {
            Retention::Records(max) => records > max,
            Retention::Bytes(max) => bytes > max && records > 1,
            Retention::All | Retention::AgeMs(_) | Retention::Consumed => false,
        }
    }

    /// Deletes up to `MAX_EXPIRED_PER_COMMAND` records that have exceeded the retention age.
    pub(super) fn expire(&mut self, now_ms: u64) {
        for _ in 0..MAX_EXPIRED_PER_COMMAND {
            if !(self.has_expired(now_ms) && self.pop()) {
                break;
            }
        }
    }

    /// Modifies a partition, and updates the totals and the index of oldest records.
    pub(super) fn modify_partition(&mut self, number: u32, change: impl FnOnce(&mut Partition)) {
        let Some(partition) = self.partitions.get_mut(&number).map(Arc::make_mut) else { return };
        let oldest = |partition: &Partition| partition.oldest().map(|(seq, _)| (seq, number));
        let before = oldest(partition);
        let records = partition.records;
        let (bytes, sealed_bytes) = (partition.bytes, partition.sealed_bytes);
        change(partition);
        self.records = self.records - records + partition.records;
        self.bytes = self.bytes - bytes + partition.bytes;
        self.sealed_bytes = self.sealed_bytes - sealed_bytes + partition.sealed_bytes;
        let after = oldest(partition);
        if before != after {
            self.oldest.extend(after);
            if let Some(before) = before {
                self.oldest.remove(&before);
            }
        }
    }

    /// Adds a chunk from a snapshot to a partition.
    pub(super) fn restore_chunk(&mut self, number: u32, chunk: Chunk) {
        for record in chunk.records() {
            self.worker_bytes.add(record.node, record.size() as u64);
        }
        self.modify_partition(number, |partition| partition.push(chunk));
    }

    /// Removes a partition's records below `offset`, unless its oldest ones are in a segment.
    pub(super) fn trim(&mut self, number: u32, offset: u64) {
        let Some(partition) = self.partitions.get(&number).filter(|it| !it.has_segments()) else { return };
        if !self.worker_bytes.is_empty() {
            for record in partition.scan(0).take_while(|record| record.offset < offset) {
                self.worker_bytes.subtract(record.node, record.size() as u64);
            }
        }
        self.modify_partition(number, |partition| partition.trim(offset));
    }

    /// Removes the oldest record across all partitions. Returns false if there is none, or if it is in a segment.
    fn pop(&mut self) -> bool {
        let Some(&(_, number)) = self.oldest.get_min() else { return false };
        let in_memory = self.partitions.get(&number).filter(|partition| !partition.has_segments());
        let Some(record) = in_memory.and_then(|partition| partition.scan(0).next()) else { return false };
        self.worker_bytes.subtract(record.node, record.size() as u64);
        self.modify_partition(number, Partition::pop);
        true
    }

    /// Chooses a record's partition. The hash must never change: it is documented, and stored records depend on it.
    fn choose_partition(&mut self, record: &NewRecord) -> u32 {
        let count = self.partitions();
        match (record.partition, &record.key) {
            (Some(number), _) => number,
            (None, Some(key)) => super::partition_of(key, count),
            (None, None) => {
                let number = self.round_robin;
                self.round_robin = (number + 1) % count;
                number
            }
        }
    }
}

const fn is_future(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms.saturating_add(CLOCK_SKEW_MS)
}

impl fmt::Debug for Topic {
    /// Prints only counts, because records may hold secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topic").field("name", &self.name).field("records", &self.records).finish_non_exhaustive()
    }
}
