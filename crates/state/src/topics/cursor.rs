//! Reads the records of one partition in order, from its segments and then from memory.

use super::chunk::{Chunk, RecordRef};
use super::partition::Partition;
use super::segment::{Block, Front, Segment, SegmentFiles, SegmentId};

/// A segment whose file is missing or damaged on this node. Another node may have it.
#[derive(Debug)]
pub struct Unreadable(pub Segment);

pub(super) struct Cursor<'a> {
    partition: &'a Partition,
    files: &'a dyn SegmentFiles,
    /// The records from the cursor's position to the end of their chunk or block. `None` at the partition's end.
    chunk: Option<Chunk>,
    /// If those are on disk: their segment, and the size of its blocks after them.
    on_disk: Option<(&'a Segment, usize)>,
    /// The blocks of the segment that was read last.
    blocks: Option<(SegmentId, Vec<Block>)>,
    /// The number and the size of the records that were skipped because no node has them.
    pub(super) lost: (u64, u64),
    /// Whether a lost record at the front of a segment appears as an empty one.
    has_placeholders: bool,
    /// Whether to read the next files into the page cache.
    pub(super) prefetches: bool,
}

impl<'a> Cursor<'a> {
    /// Opens a cursor at the first record from `offset` on.
    pub(super) fn new(partition: &'a Partition, files: &'a dyn SegmentFiles, offset: u64) -> Result<Self, Unreadable> {
        Self::open(partition, files, offset, false)
    }

    /// Opens a cursor for retention. It stops at the front of each lost segment, whose age the state knows, so that
    /// records which a backup can bring back are not dropped before their time.
    pub(super) fn oldest(partition: &'a Partition, files: &'a dyn SegmentFiles) -> Result<Self, Unreadable> {
        Self::open(partition, files, 0, true)
    }

    fn open(
        partition: &'a Partition,
        files: &'a dyn SegmentFiles,
        offset: u64,
        has_placeholders: bool,
    ) -> Result<Self, Unreadable> {
        let mut cursor = Self {
            partition,
            files,
            chunk: None,
            on_disk: None,
            blocks: None,
            lost: (0, 0),
            has_placeholders,
            prefetches: false,
        };
        cursor.seek(offset)?;
        Ok(cursor)
    }

    pub(super) fn peek(&self) -> Option<RecordRef<'_>> {
        self.chunk.as_ref()?.records().next()
    }

    pub(super) fn advance(&mut self) -> Result<(), Unreadable> {
        let Some(chunk) = &mut self.chunk else { return Ok(()) };
        chunk.pop();
        let (is_exhausted, end) = (chunk.count == 0, chunk.end());
        if !is_exhausted {
            return Ok(());
        }
        // A reader that has finished one file will probably read the next two.
        if self.prefetches
            && self.on_disk.is_some_and(|(segment, _)| segment.end == end)
            && let Some(next) = self.partition.segment_from(end)
        {
            [Some(next), self.partition.segment_from(next.end)]
                .into_iter()
                .flatten()
                .for_each(|it| self.files.prefetch(it));
        }
        self.seek(end)
    }

    /// The cursor's position, if it is in a segment.
    pub(super) fn front(&self) -> Option<Front> {
        let RecordRef { offset, seq, time_ms, .. } = self.peek()?;
        let bytes = self.on_disk?.1 + self.chunk.as_ref()?.bytes().len();
        Some(Front { offset, seq, time_ms, bytes: bytes as u64 })
    }

    fn seek(&mut self, mut offset: u64) -> Result<(), Unreadable> {
        self.on_disk = None;
        self.chunk = loop {
            let Some(segment) = self.partition.segment_from(offset) else { break self.partition.chunk_from(offset) };
            offset = offset.max(segment.front.offset);
            if self.blocks.as_ref().is_none_or(|(id, _)| *id != segment.id) {
                self.blocks = segment.read_blocks(self.files).map(|blocks| (segment.id, blocks));
            }
            let blocks = self.blocks.as_ref().map_or(&[][..], |(_, blocks)| blocks);
            let block = blocks.get(blocks.partition_point(|block| block.offsets.end <= offset));
            if let Some((chunk, block)) = block.and_then(|it| Some((segment.read_records(self.files, it)?, it))) {
                self.on_disk = Some((segment, segment.size - block.range.end));
                break Some(chunk);
            }
            if !self.files.is_lost(segment) {
                return Err(Unreadable(segment.clone()));
            }
            if self.has_placeholders && offset == segment.front.offset {
                let (Front { seq, time_ms, bytes, .. }, mut record) = (segment.front, Vec::new());
                RecordRef { offset, seq, time_ms, written_ms: None, node: None, key: None, value: &[] }
                    .encode(&mut record);
                self.on_disk = Some((segment, (bytes as usize).saturating_sub(record.len())));
                break Some(Chunk::new(offset, record));
            }
            let (end, bytes) =
                block.map_or((segment.end, segment.front.bytes), |it| (it.offsets.end, it.range.len() as u64));
            self.lost = (self.lost.0 + end - offset, self.lost.1 + bytes);
            offset = end;
        };
        while let Some(chunk) = self.chunk.as_mut().filter(|chunk| chunk.first_offset < offset) {
            chunk.pop();
        }
        Ok(())
    }
}
