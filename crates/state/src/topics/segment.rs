//! A segment: consecutive records of one partition that have moved from memory into an immutable file.
//!
//! ```text
//! magic (8) │ first offset (8) │ for each block: records (4), length (4), CRC-32 (4) │ the blocks      (little-endian)
//! ```
//!
//! A block holds records in the layout of a chunk. The state has the checksum of everything before the blocks, so
//! every byte that is read is verified against the state. Apply builds the same bytes on every node, and does no IO:
//! the bytes stay with the segment until its node has written them.

use super::chunk::{Chunk, RecordRef};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

const MAGIC: &[u8; 8] = b"LSHTOP1\n";
const ENTRY_BYTES: usize = 12;
/// A block ends with the record that reaches this size. A read of one record costs one block.
const BLOCK_BYTES: usize = 16 * 1024;
/// A segment ends with the record that reaches this size.
const SEGMENT_BYTES: usize = 4 * 1024 * 1024;

/// Names a segment's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SegmentId {
    /// The total size of all earlier segments of the cluster.
    pub number: u64,
    /// Of the header. It also tells segments apart whose numbers a restore has given out twice.
    pub checksum: u32,
}

/// Cloning is cheap. Field names are part of the snapshot format.
#[derive(Clone, Serialize, Deserialize)]
pub struct Segment {
    pub id: SegmentId,
    /// The size of the file.
    pub size: usize,
    blocks: usize,
    /// The offset after the last record.
    pub(super) end: u64,
    pub(super) front: Front,
    /// The contents of the file, until this node has stored it. All clones of the state share this.
    #[serde(skip)]
    unwritten: Arc<Mutex<Option<Arc<[u8]>>>>,
}

/// A segment's oldest record that retention has not dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Front {
    pub(super) offset: u64,
    pub(super) seq: u64,
    pub(super) time_ms: u64,
    /// The size of the segment's records from here on.
    pub(super) bytes: u64,
}

/// A node's files of segments.
pub trait SegmentFiles {
    /// Returns `None` if the range cannot be read.
    fn read(&self, segment: &Segment, range: Range<usize>) -> Option<Vec<u8>>;

    /// Whether no node has the parts of the segment that this one lacks.
    fn is_lost(&self, segment: &Segment) -> bool;

    /// Starts to read a file into the page cache.
    fn prefetch(&self, _: &Segment) {}
}

/// Reads nothing, for a caller that must not block.
#[derive(Debug)]
pub struct NoFiles;

impl SegmentFiles for NoFiles {
    fn read(&self, _: &Segment, _: Range<usize>) -> Option<Vec<u8>> {
        None
    }

    fn is_lost(&self, _: &Segment) -> bool {
        false
    }
}

pub(super) struct Block {
    pub(super) offsets: Range<u64>,
    /// Its place in the file.
    pub(super) range: Range<usize>,
    checksum: u32,
}

impl Segment {
    /// Builds a segment from the leading records, up to a gap in their offsets. Returns `None` if there are none.
    pub(super) fn build<'a>(number: u64, records: impl Iterator<Item = RecordRef<'a>>) -> Option<Self> {
        let mut records = records.peekable();
        let RecordRef { offset, seq, time_ms, .. } = *records.peek()?;
        let (mut file, mut body, mut end) = ([*MAGIC, offset.to_le_bytes()].concat(), Vec::new(), offset);
        let mut blocks = 0;
        while body.len() < SEGMENT_BYTES && records.peek().is_some_and(|record| record.offset == end) {
            let (start, first) = (body.len(), end);
            while body.len() - start < BLOCK_BYTES
                && let Some(record) = records.next_if(|record| record.offset == end)
            {
                record.encode(&mut body);
                end += 1;
            }
            let entry = [(end - first) as u32, (body.len() - start) as u32, crc32fast::hash(&body[start..])];
            file.extend(entry.into_iter().flat_map(u32::to_le_bytes));
            blocks += 1;
        }
        let id = SegmentId { number, checksum: crc32fast::hash(&file) };
        let front = Front { offset, seq, time_ms, bytes: body.len() as u64 };
        file.append(&mut body);
        Some(Self { id, size: file.len(), blocks, end, front, unwritten: Arc::new(Mutex::new(Some(file.into()))) })
    }

    /// The contents of the file, if this node has yet to write it.
    pub fn unwritten(&self) -> Option<Arc<[u8]>> {
        self.unwritten.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the contents that this node has yet to write, or frees them once the file is durable.
    pub fn set_unwritten(&self, contents: Option<Arc<[u8]>>) {
        *self.unwritten.lock().unwrap_or_else(PoisonError::into_inner) = contents;
    }

    pub fn is_intact(&self, file: &[u8]) -> bool {
        let is_whole = |blocks: Vec<Block>| blocks.iter().all(|block| block.find_in(file).is_some());
        file.len() == self.size && self.parse_header(file).is_some_and(is_whole)
    }

    /// Puts a file together from the intact parts of these copies. Parts that none of them has are zeros.
    pub fn repair(&self, copies: &[Vec<u8>]) -> Vec<u8> {
        let mut file = vec![0; self.size];
        let Some((copy, blocks)) = copies.iter().find_map(|copy| Some((copy, self.parse_header(copy)?))) else {
            return file;
        };
        file[..self.header_bytes()].copy_from_slice(&copy[..self.header_bytes()]);
        for block in blocks {
            if let Some(bytes) = copies.iter().find_map(|copy| block.find_in(copy)) {
                file[block.range].copy_from_slice(bytes);
            }
        }
        file
    }

    pub(super) fn read_blocks(&self, files: &dyn SegmentFiles) -> Option<Vec<Block>> {
        self.parse_header(&self.read(files, 0..self.header_bytes())?)
    }

    pub(super) fn read_records(&self, files: &dyn SegmentFiles, block: &Block) -> Option<Chunk> {
        let bytes = self.read(files, block.range.clone()).filter(|bytes| crc32fast::hash(bytes) == block.checksum)?;
        Some(Chunk::new(block.offsets.start, bytes)).filter(|chunk| chunk.end() == block.offsets.end)
    }

    fn read(&self, files: &dyn SegmentFiles, range: Range<usize>) -> Option<Vec<u8>> {
        match self.unwritten() {
            Some(file) => file.get(range).map(<[u8]>::to_vec),
            None => files.read(self, range),
        }
    }

    const fn header_bytes(&self) -> usize {
        MAGIC.len() + size_of::<u64>() + self.blocks * ENTRY_BYTES
    }

    fn parse_header(&self, file: &[u8]) -> Option<Vec<Block>> {
        let header = file.get(..self.header_bytes()).filter(|header| crc32fast::hash(header) == self.id.checksum)?;
        let (offset, entries) = header.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (mut offset, mut position) = (u64::from_le_bytes(*offset), header.len());
        let mut blocks = Vec::with_capacity(self.blocks);
        for entry in entries.as_chunks::<4>().0.as_chunks::<3>().0 {
            let [records, length, checksum] = entry.map(u32::from_le_bytes);
            let (end, next) = (offset.checked_add(records.into())?, position.checked_add(length as usize)?);
            blocks.push(Block { offsets: offset..end, range: position..next, checksum });
            (offset, position) = (end, next);
        }
        (offset == self.end && position == self.size).then_some(blocks)
    }
}

impl std::fmt::Debug for Segment {
    /// Prints no contents, because records may hold secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.id.fmt(f)
    }
}

impl Block {
    fn find_in<'a>(&self, file: &'a [u8]) -> Option<&'a [u8]> {
        file.get(self.range.clone()).filter(|bytes| crc32fast::hash(bytes) == self.checksum)
    }
}
