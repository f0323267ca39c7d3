//! One partition: its older records in segments, its newer ones in chunks, and the gaps that restores have left.
//!
//! Readers hold clones of the state, so a chunk cannot grow in place. Instead, each append adds a small chunk to the
//! tail, and a full tail is joined into one chunk.

use super::chunk::{Chunk, RecordRef, is_full};
use super::segment::{Front, Segment};
use imbl::OrdMap;
use longshore_wire::topic::PartitionInfo;
use std::ops::{Bound, Range};

/// Maximum number of unmerged chunks at the end of a partition. A longer tail makes cloning more expensive, and a
/// shorter one increases the chunk overhead per record.
const MAX_TAIL_CHUNKS: usize = 32;

/// The stored records of one topic partition.
#[derive(Clone, Default)]
pub(super) struct Partition {
    /// Keyed by the offset after each segment's last record. They precede all chunks.
    segments: OrdMap<u64, Segment>,
    /// The merged chunks, keyed in the same way. No chunk is empty.
    merged: OrdMap<u64, Chunk>,
    /// The small chunks of recent appends, which have not been merged yet.
    tail: Vec<Chunk>,
    /// Offsets that restores have skipped, oldest first.
    pub(super) gaps: Vec<Range<u64>>,
    /// The offset that the next appended record gets.
    pub(super) end: u64,
    /// The number of stored records.
    pub(super) records: u64,
    /// The encoded size of the stored records.
    pub(super) bytes: u64,
    /// The part of `bytes` that is in segments.
    pub(super) sealed_bytes: u64,
}

impl Partition {
    /// The offset of the oldest stored record, or `end` if there is none.
    pub(super) fn start(&self) -> u64 {
        match self.segments.get_min() {
            Some((_, segment)) => segment.front.offset,
            None => self.front().map_or(self.end, |chunk| chunk.first_offset),
        }
    }

    /// The `seq` and the time of the oldest record.
    pub(super) fn oldest(&self) -> Option<(u64, u64)> {
        match self.segments.get_min() {
            Some((_, segment)) => Some((segment.front.seq, segment.front.time_ms)),
            None => self.front()?.records().next().map(|record| (record.seq, record.time_ms)),
        }
    }

    pub(super) fn info(&self) -> PartitionInfo {
        PartitionInfo { start: self.start(), end: self.end, records: self.records, bytes: self.bytes }
    }

    pub(super) const fn memory_bytes(&self) -> u64 {
        self.bytes - self.sealed_bytes
    }

    pub(super) fn has_segments(&self) -> bool {
        !self.segments.is_empty()
    }

    pub(super) fn segments(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.segments.values()
    }

    /// The first segment that has records from offset `from` on.
    pub(super) fn segment_from(&self, from: u64) -> Option<&Segment> {
        self.segments.get_next(&from.checked_add(1)?).map(|(_, segment)| segment)
    }

    /// The first chunk that has records from offset `from` on.
    pub(super) fn chunk_from(&self, from: u64) -> Option<Chunk> {
        self.chunks_from(from).next().cloned()
    }

    /// Iterates over the records in memory from offset `from` on.
    pub(super) fn scan(&self, from: u64) -> impl Iterator<Item = RecordRef<'_>> {
        self.chunks_from(from).flat_map(Chunk::records).skip_while(move |record| record.offset < from)
    }

    fn chunks_from(&self, from: u64) -> impl Iterator<Item = &Chunk> {
        let merged = self.merged.range((Bound::Excluded(from), Bound::Unbounded)).map(|(_, chunk)| chunk);
        merged.chain(self.tail.iter().skip_while(move |chunk| chunk.end() <= from))
    }

    /// The number of stored records from an offset on.
    pub(super) fn lag(&self, offset: u64) -> u64 {
        if self.count_offsets(0) == self.records {
            return self.count_offsets(offset);
        }
        // Records were removed from the middle, which happens only in the topic `events`. It has no segments.
        self.chunks_from(offset).map(|chunk| chunk.end() - chunk.first_offset.max(offset)).sum()
    }

    /// The number of offsets that were assigned from `offset` on, not counting those before the oldest stored record.
    fn count_offsets(&self, offset: u64) -> u64 {
        let from = offset.max(self.start());
        let skipped: u64 = self.gaps.iter().map(|gap| gap.end.saturating_sub(gap.start.max(from))).sum();
        self.end.saturating_sub(from).saturating_sub(skipped)
    }

    pub(super) fn push(&mut self, chunk: Chunk) {
        if chunk.count == 0 {
            return;
        }
        if self.tail.last().is_some_and(|last| last.end() != chunk.first_offset) {
            self.merge_tail();
        }
        self.end = self.end.max(chunk.end());
        self.records += u64::from(chunk.count);
        self.bytes += chunk.bytes().len() as u64;
        self.tail.push(chunk);
        let (records, bytes) = self.tail.iter().fold((0, 0), |sum, c| (sum.0 + c.count, sum.1 + c.bytes().len()));
        if self.tail.len() >= MAX_TAIL_CHUNKS || is_full(records, bytes) {
            self.merge_tail();
        }
    }

    /// Adds a segment, in place of the records in memory that it holds.
    pub(super) fn push_segment(&mut self, segment: Segment) {
        self.trim(segment.end);
        self.records += segment.end - segment.front.offset;
        self.bytes += segment.front.bytes;
        self.sealed_bytes += segment.front.bytes;
        self.segments.insert(segment.end, segment);
    }

    /// Removes the records in segments below the offset `next`. `front` describes the one at that offset.
    pub(super) fn trim_segments(&mut self, next: u64, front: Option<Front>) {
        while let Some((end, segment)) = self.segments.get_min().filter(|(_, it)| it.front.offset < next).cloned() {
            self.segments.remove(&end);
            let rest = front.filter(|_| next < end);
            let freed = segment.front.bytes - rest.map_or(0, |rest| rest.bytes);
            self.records -= rest.map_or(end, |rest| rest.offset) - segment.front.offset;
            self.bytes -= freed;
            self.sealed_bytes -= freed;
            if let Some(front) = rest {
                let mut segment = segment;
                segment.front = front;
                self.segments.insert(end, segment);
            }
        }
    }

    /// Removes the oldest record in memory.
    pub(super) fn pop(&mut self) {
        let key = self.merged.get_min().map(|(key, _)| *key);
        let Some(chunk) = key.and_then(|key| self.merged.get_mut(&key)).or(self.tail.first_mut()) else { return };
        self.bytes -= chunk.pop();
        self.records -= 1;
        match (chunk.count, key) {
            (0, Some(key)) => drop(self.merged.remove(&key)),
            (0, None) => drop(self.tail.remove(0)),
            _ => {}
        }
    }

    /// Removes the records in memory below `offset`.
    pub(super) fn trim(&mut self, offset: u64) {
        while let Some((key, chunk)) = self.merged.get_min().filter(|(key, _)| *key <= offset).cloned() {
            self.records -= u64::from(chunk.count);
            self.bytes -= chunk.bytes().len() as u64;
            self.merged.remove(&key);
        }
        while self.front().is_some_and(|chunk| chunk.first_offset < offset) {
            self.pop();
        }
    }

    /// Advances the end offset to at least `offset` after a restore, and records the skipped offsets as a gap.
    pub(super) fn skip_to(&mut self, offset: u64) {
        let end = offset.max(self.end + 1);
        self.gaps.push(self.end..end);
        self.end = end;
    }

    /// The oldest chunk.
    fn front(&self) -> Option<&Chunk> {
        self.merged.get_min().map(|(_, chunk)| chunk).or(self.tail.first())
    }

    fn merge_tail(&mut self) {
        if let Some(chunk) = Chunk::join(&std::mem::take(&mut self.tail)) {
            self.merged.insert(chunk.end(), chunk);
        }
    }
}
