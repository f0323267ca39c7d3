//! Moves old records from memory into segments, and applies retention to them. From feature level 14.
//!
//! Apply drops the oldest record only while that is in memory. To drop one in a segment, it would have to read the
//! file. The leader does that instead, and commits the result as a [`Trim`].

use super::cursor::{Cursor, Unreadable};
use super::segment::{Front, Segment, SegmentFiles};
use super::{Topic, Topics};
use longshore_wire::Failure;
use longshore_wire::topic::{EVENTS, Retention};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The size of the newest records that all topics together keep in memory.
const MEMORY_BYTES: u64 = 16 << 20;
/// Each partition adds this to that size, so that no segment is smaller.
const PARTITION_MEMORY_BYTES: u64 = 32 << 10;
/// Limits the segments that one log entry builds, so that apply never stalls.
const MAX_SEALED_BYTES: u64 = 32 << 20;
/// Limits what the leader reads for one [`Trim`].
const MAX_TRIMMED_BYTES: u64 = 256 << 20;

/// The records in segments that a topic's retention drops. It has no effect if the topic has changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trim {
    topic: String,
    topic_id: u64,
    keep: Retention,
    cuts: Vec<Cut>,
    /// The records in memory with a lower `seq` are dropped too, so that the oldest always go first.
    until_seq: u64,
    /// The size of the dropped records that each worker has appended.
    worker_bytes: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Cut {
    partition: u32,
    /// The partition's oldest offset before the cut.
    start: u64,
    /// The offset after the last dropped record.
    end: u64,
    /// The offset at which the partition continues. It may lie after a gap, or after records that are lost.
    next: u64,
    /// The record at that offset, if it is in a segment.
    front: Option<Front>,
}

impl Topics {
    /// Iterates over the segments from the one with this number on, each with its topic.
    pub fn segments(&self, from: u64) -> impl Iterator<Item = (&Topic, &Segment)> {
        self.iter().filter(|topic| topic.sealed_bytes > 0).flat_map(move |topic| {
            let partitions = topic.partitions.values();
            let newest = partitions.flat_map(move |it| it.segments().rev().take_while(move |it| it.id.number >= from));
            newest.map(move |segment| (topic, segment))
        })
    }

    /// The number that the next segment gets.
    pub const fn next_segment(&self) -> u64 {
        self.next_segment
    }

    /// The size of the records that are not in segments.
    pub fn memory_bytes(&self) -> u64 {
        self.iter().map(Topic::memory_bytes).sum()
    }

    /// Whether the next log entry would move records into a segment.
    pub fn exceeds_memory(&self) -> bool {
        let topics = || self.iter().filter(|topic| topic.name() != EVENTS);
        let allowance = || topics().map(|topic| u64::from(topic.partitions()) * PARTITION_MEMORY_BYTES).sum::<u64>();
        self.bytes - self.sealed_bytes > MEMORY_BYTES && self.bytes - self.sealed_bytes > MEMORY_BYTES + allowance()
    }

    /// Moves the oldest records of the partitions that use the most memory into segments.
    pub(crate) fn seal(&mut self) {
        let limit = self.next_segment + MAX_SEALED_BYTES;
        while self.next_segment < limit && self.exceeds_memory() {
            let topics = self.iter().filter(|topic| topic.name() != EVENTS);
            let partitions =
                topics.flat_map(|topic| topic.partitions.iter().map(move |(number, it)| (topic, *number, it)));
            let Some((topic, number, partition)) = partitions.max_by_key(|(.., it)| it.memory_bytes()) else { return };
            let Some(segment) = Segment::build(self.next_segment, partition.scan(0)) else { return };
            let name = topic.name.clone();
            self.next_segment += segment.size as u64;
            let _ = self.modify(&name, |topic| topic.seal(number, segment));
        }
    }

    pub(crate) fn trim(&mut self, trim: &Trim) -> Result<(), Failure> {
        self.modify(&trim.topic, |topic| {
            let is_current = |cut: &Cut| {
                let is_consumed = topic.keep != Retention::Consumed || topic.consumed(cut.partition) >= cut.end;
                is_consumed && topic.partition(cut.partition).is_ok_and(|partition| partition.start() == cut.start)
            };
            if topic.id != trim.topic_id || topic.keep != trim.keep || !trim.cuts.iter().all(is_current) {
                return;
            }
            for cut in &trim.cuts {
                topic.modify_partition(cut.partition, |partition| partition.trim_segments(cut.next, cut.front));
            }
            trim.worker_bytes
                .iter()
                .for_each(|(worker, bytes)| topic.sealed_worker_bytes.subtract(Some(worker), *bytes));
            if topic.sealed_bytes == 0 {
                // Nobody can tell who has appended the records that were lost.
                topic.sealed_worker_bytes = Default::default();
            }
            topic.trim_until(trim.until_seq);
            topic.trim_to_size();
            topic.trim_consumed(trim.cuts.iter().map(|cut| cut.partition));
        })
    }
}

impl Topic {
    fn seal(&mut self, number: u32, segment: Segment) {
        let mut moved = BTreeMap::<_, u64>::new();
        for record in self.scan(number, 0).take_while(|record| record.offset < segment.end) {
            *moved.entry(record.node).or_default() += record.size() as u64;
        }
        for (worker, bytes) in
            Vec::from_iter(moved.into_iter().map(|(worker, bytes)| (worker.map(str::to_owned), bytes)))
        {
            self.worker_bytes.subtract(worker.as_deref(), bytes);
            self.sealed_worker_bytes.add(worker.as_deref(), bytes);
        }
        self.modify_partition(number, |partition| partition.push_segment(segment));
    }

    /// Whether retention would drop a record in a segment at `now_ms`.
    pub fn needs_trim(&self, now_ms: u64) -> bool {
        let is_consumed = || self.partitions.iter().any(|(n, it)| it.has_segments() && it.start() < self.consumed(*n));
        self.sealed_bytes > 0
            && if self.keep == Retention::Consumed {
                is_consumed()
            } else {
                self.exceeds_size() || self.has_expired(now_ms)
            }
    }

    /// Reads the oldest records, to find those that retention drops at `now_ms`. Returns `None` if none is in a segment.
    ///
    /// # Errors
    /// If a segment must be fetched first.
    pub fn plan_trim(&self, now_ms: u64, files: &dyn SegmentFiles) -> Result<Option<Trim>, Unreadable> {
        let cursors = self.partitions.values().map(|partition| Cursor::oldest(partition, files));
        let mut cursors = cursors.collect::<Result<Vec<_>, _>>()?;
        let consumed = Vec::from_iter((0..self.partitions()).map(|number| self.consumed(number)));
        let mut heap: BinaryHeap<_> =
            (0..).zip(&cursors).map(|(number, it)| Reverse((it.peek().map(|it| it.seq), number))).collect();
        let (mut records, mut bytes, mut until_seq) = (self.records(), self.bytes(), 0);
        let (mut ends, mut worker_bytes) = (BTreeMap::new(), BTreeMap::<String, u64>::new());
        while let Some(Reverse((_, number))) = heap.pop().filter(|_| self.bytes() - bytes < MAX_TRIMMED_BYTES) {
            let cursor = &mut cursors[number];
            let (lost_records, lost_bytes) = std::mem::take(&mut cursor.lost);
            (records, bytes) = (records.saturating_sub(lost_records), bytes.saturating_sub(lost_bytes));
            let Some(record) = cursor.peek() else { continue };
            match self.keep {
                Retention::Consumed if record.offset >= consumed[number] || cursor.front().is_none() => continue,
                Retention::Consumed => {}
                _ if self.is_above_size(records, bytes) || self.is_expired((record.seq, record.time_ms), now_ms) => {
                    until_seq = record.seq
                }
                _ => break,
            }
            (records, bytes) = (records.saturating_sub(1), bytes.saturating_sub(record.size() as u64));
            // Apply can drop the records in memory by itself.
            if cursor.front().is_some() {
                ends.insert(number, record.offset + 1);
                if let Some(worker) = record.node {
                    *worker_bytes.entry(worker.to_owned()).or_default() += record.size() as u64;
                }
            }
            cursor.advance()?;
            heap.push(Reverse((cursor.peek().map(|record| record.seq), number)));
        }
        let cuts = Vec::from_iter(ends.into_iter().map(|(number, end)| {
            let (front, partition) = (cursors[number].front(), &self.partitions[&(number as u32)]);
            let next =
                front.map_or_else(|| partition.segments().next_back().map_or(end, |last| last.end), |it| it.offset);
            Cut { partition: number as u32, start: partition.start(), end, next, front }
        }));
        let trim =
            Trim { topic: self.name().to_owned(), topic_id: self.id, keep: self.keep, cuts, until_seq, worker_bytes };
        Ok((!trim.cuts.is_empty()).then_some(trim))
    }
}
