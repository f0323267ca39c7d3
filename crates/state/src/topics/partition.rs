//! One partition: its chunks by offset, and the gaps that restores have left.
//!
//! Readers hold clones of the state, so a chunk cannot grow in place. Instead, each append adds a small chunk to the
//! tail, and a full tail is joined into one chunk. The allocator rounds sizes up by as much as a quarter, so chunks are
//! finally moved into blocks of a size that it serves exactly. Each record is copied a fixed number of times, however
//! much is stored.

use super::chunk::{Chunk, RecordRef, is_full};
use imbl::OrdMap;
use longshore_wire::topic::PartitionInfo;
use std::ops::{Bound, Range};

/// Maximum number of unmerged chunks at the end of a partition. A longer tail makes cloning more expensive, and a
/// shorter one increases the chunk overhead per record.
const MAX_TAIL_CHUNKS: usize = 32;
/// The size of an allocation that chunks share: a power of two, minus the size of an `Arc`'s reference counts.
const BLOCK_BYTES: usize = 512 * 1024 - 16;

/// The stored records of one topic partition.
#[derive(Clone, Default)]
pub(super) struct Partition {
    /// The merged chunks, keyed by the offset after each chunk's last record. No chunk is empty.
    sealed: OrdMap<u64, Chunk>,
    /// The small chunks of recent appends, which have not been merged yet.
    tail: Vec<Chunk>,
    /// Records from this offset on have not been moved into a block yet.
    unpacked_from: u64,
    /// The size of those records. It is an overestimate if retention has removed some.
    unpacked_bytes: u64,
    /// Offsets that restores have skipped, oldest first.
    pub(super) gaps: Vec<Range<u64>>,
    /// The offset that the next appended record gets.
    pub(super) end: u64,
    /// The number of stored records.
    pub(super) records: u64,
    /// The encoded size of the stored records.
    pub(super) bytes: u64,
}

impl Partition {
    /// The offset of the oldest stored record, or `end` if there is none.
    pub(super) fn start(&self) -> u64 {
        self.front().map_or(self.end, |chunk| chunk.first_offset)
    }

    pub(super) fn oldest(&self) -> Option<RecordRef<'_>> {
        self.front()?.records().next()
    }

    pub(super) fn info(&self) -> PartitionInfo {
        PartitionInfo { start: self.start(), end: self.end, records: self.records, bytes: self.bytes }
    }

    /// Iterates over the records from offset `from` on.
    pub(super) fn scan(&self, from: u64) -> impl Iterator<Item = RecordRef<'_>> {
        let sealed = self.sealed.range((Bound::Excluded(from), Bound::Unbounded)).map(|(_, chunk)| chunk);
        let tail = self.tail.iter().skip_while(move |chunk| chunk.end() <= from);
        sealed.chain(tail).flat_map(Chunk::records).skip_while(move |record| record.offset < from)
    }

    /// The number of stored records from an offset on.
    pub(super) fn lag(&self, offset: u64) -> u64 {
        if self.count_offsets(0) == self.records {
            return self.count_offsets(offset);
        }
        // Records were removed from the middle, which happens only in the topic `events`.
        let sealed = self.sealed.range((Bound::Excluded(offset), Bound::Unbounded)).map(|(_, chunk)| chunk);
        sealed.chain(&self.tail).map(|chunk| chunk.end().saturating_sub(chunk.first_offset.max(offset))).sum()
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
            self.seal();
        }
        self.end = self.end.max(chunk.end());
        self.records += u64::from(chunk.count);
        self.bytes += chunk.bytes().len() as u64;
        self.tail.push(chunk);
        let (records, bytes) = self.tail.iter().fold((0, 0), |sum, c| (sum.0 + c.count, sum.1 + c.bytes().len()));
        if self.tail.len() >= MAX_TAIL_CHUNKS || is_full(records, bytes) {
            self.seal();
        }
    }

    /// Removes the oldest record.
    pub(super) fn pop(&mut self) {
        let key = self.sealed.get_min().map(|(key, _)| *key);
        let Some(chunk) = key.and_then(|key| self.sealed.get_mut(&key)).or(self.tail.first_mut()) else { return };
        self.bytes -= chunk.pop();
        self.records -= 1;
        match (chunk.count, key) {
            (0, Some(key)) => drop(self.sealed.remove(&key)),
            (0, None) => drop(self.tail.remove(0)),
            _ => {}
        }
    }

    /// Removes the records below `offset`.
    pub(super) fn trim(&mut self, offset: u64) {
        while let Some((key, chunk)) = self.sealed.get_min().filter(|(key, _)| *key <= offset).cloned() {
            self.records -= u64::from(chunk.count);
            self.bytes -= chunk.bytes().len() as u64;
            self.sealed.remove(&key);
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
        self.sealed.get_min().map(|(_, chunk)| chunk).or(self.tail.first())
    }

    /// Merges the tail into one chunk, and packs chunks into blocks once they fill one.
    fn seal(&mut self) {
        if let Some(chunk) = Chunk::join(&std::mem::take(&mut self.tail)) {
            self.unpacked_bytes = self.bytes.min(self.unpacked_bytes + chunk.bytes().len() as u64);
            self.sealed.insert(chunk.end(), chunk);
        }
        while self.unpacked_bytes > BLOCK_BYTES as u64 && self.fill_block().is_some() {}
    }

    /// Moves the oldest unpacked records into a block. A record that is larger than a block gets a block of its own.
    fn fill_block(&mut self) -> Option<()> {
        let mut capacity = BLOCK_BYTES.max(self.scan(self.unpacked_from).next()?.size());
        let mut block = Vec::new();
        let mut rest = None;
        for (_, chunk) in self.sealed.range((Bound::Excluded(self.unpacked_from), Bound::Unbounded)) {
            let Some(remaining) = capacity.checked_sub(chunk.bytes().len()) else {
                let front = rest.insert(chunk.clone()).split_front(capacity);
                if front.count > 0 {
                    block.push(front);
                }
                break;
            };
            block.push(chunk.clone());
            capacity = remaining;
        }
        Chunk::share(&mut block);
        self.unpacked_from = block.last()?.end();
        self.unpacked_bytes =
            self.unpacked_bytes.saturating_sub(block.iter().map(|chunk| chunk.bytes().len() as u64).sum());
        self.sealed.extend(block.into_iter().chain(rest).map(|chunk| (chunk.end(), chunk)));
        Some(())
    }
}
