//! Consecutive records in one immutable allocation, shared by all clones of the state. Snapshots and segments
//! store the same layout:
//!
//! ```text
//! seq (8) │ time (8) │ key length (2, 0 = no key) │ value length (4) │ key │ value      (little-endian)
//! ```
//!
//! In a record from an outbox, the top bit of the value length is set, and the time of writing (8) follows it. In a
//! record of a task, the next bit is set, and the length (1) and name of its worker come before the key.

use std::ops::Range;
use std::sync::Arc;

/// The size of a record's fixed fields.
const HEADER_BYTES: usize = 22;
const WRITTEN_FLAG: u32 = 1 << 31;
const NODE_FLAG: u32 = 1 << 30;
/// The size at which a chunk is full; the chunk ends with the record that reaches it. Together with `MAX_RECORDS`, this
/// bounds the cost of a read, which scans its first chunk from the start.
const MAX_BYTES: usize = 32 * 1024;
/// Maximum number of records per chunk.
const MAX_RECORDS: u32 = 256;

/// What the cluster adds to each record of an append. See [`RecordRef`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stamp<'a> {
    pub(super) now_ms: u64,
    pub(super) written_ms: Option<u64>,
    pub(super) node: Option<&'a str>,
}

impl<'a> Stamp<'a> {
    pub(crate) const fn new(now_ms: u64, node: Option<&'a str>) -> Self {
        Self { now_ms, written_ms: None, node }
    }
}

/// A stored record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// The record's offset in its partition.
    pub offset: u64,
    /// How many records were appended to the topic before this one. This orders records across partitions.
    pub seq: u64,
    /// Append time in Unix milliseconds.
    pub time_ms: u64,
    /// When a worker's outbox accepted the record, in Unix milliseconds.
    pub written_ms: Option<u64>,
    /// The name of the worker whose task has appended the record.
    pub node: Option<&'a str>,
    pub key: Option<&'a str>,
    pub value: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// The record's encoded size in bytes, including its header.
    pub(super) fn size(&self) -> usize {
        header_bytes(self.written_ms, self.node) + self.key.map_or(0, str::len) + self.value.len()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let key = self.key.unwrap_or_default();
        out.reserve(self.size());
        out.extend_from_slice(&self.seq.to_le_bytes());
        out.extend_from_slice(&self.time_ms.to_le_bytes());
        out.extend_from_slice(&u16::try_from(key.len()).expect("the key length was validated").to_le_bytes());
        let value_length = u32::try_from(self.value.len()).expect("the value length was validated");
        let flags = self.written_ms.map_or(0, |_| WRITTEN_FLAG) | self.node.map_or(0, |_| NODE_FLAG);
        out.extend_from_slice(&(value_length | flags).to_le_bytes());
        if let Some(written_ms) = self.written_ms {
            out.extend_from_slice(&written_ms.to_le_bytes());
        }
        if let Some(node) = self.node {
            out.push(u8::try_from(node.len()).expect("a node's name has at most 128 bytes"));
            out.extend_from_slice(node.as_bytes());
        }
        out.extend_from_slice(key.as_bytes());
        out.extend_from_slice(self.value);
    }

    fn decode(offset: u64, input: &mut &'a [u8]) -> Option<Self> {
        let (seq, rest) = input.split_first_chunk()?;
        let (time_ms, rest) = rest.split_first_chunk()?;
        let (key_length, rest) = rest.split_first_chunk()?;
        let (value_length, rest) = rest.split_first_chunk()?;
        let value_length = u32::from_le_bytes(*value_length);
        let (written, rest) = rest.split_at_checked(if value_length & WRITTEN_FLAG == 0 { 0 } else { 8 })?;
        let written_ms = written.try_into().ok().map(u64::from_le_bytes);
        let (node, rest) = if value_length & NODE_FLAG == 0 {
            (None, rest)
        } else {
            let (length, rest) = rest.split_first()?;
            let (name, rest) = rest.split_at_checked((*length).into())?;
            (std::str::from_utf8(name).ok(), rest)
        };
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes(*key_length).into())?;
        let (value, rest) = rest.split_at_checked((value_length & !(WRITTEN_FLAG | NODE_FLAG)) as usize)?;
        *input = rest;
        let key = if key.is_empty() { None } else { std::str::from_utf8(key).ok() };
        Some(Self {
            offset,
            seq: u64::from_le_bytes(*seq),
            time_ms: u64::from_le_bytes(*time_ms),
            written_ms,
            node,
            key,
            value,
        })
    }
}

/// Records with consecutive offsets. Cloning is cheap.
#[derive(Clone)]
pub(super) struct Chunk {
    pub(super) first_offset: u64,
    /// The number of records in the chunk.
    pub(super) count: u32,
    /// The range of `data` that retention has left.
    span: Range<usize>,
    data: Arc<[u8]>,
}

impl Chunk {
    /// Wraps encoded records.
    pub(super) fn new(first: u64, data: Vec<u8>) -> Self {
        let chunk = Self { first_offset: first, count: 0, span: 0..data.len(), data: data.into() };
        Self { count: chunk.records().map(|_| 1).sum(), ..chunk }
    }

    /// Packs records into chunks. A gap in the offsets starts a new chunk.
    pub(super) fn pack<'a>(records: impl Iterator<Item = RecordRef<'a>>) -> impl Iterator<Item = Self> {
        let mut records = records.peekable();
        std::iter::from_fn(move || {
            let first = records.peek()?.offset;
            let mut count = 0;
            let mut data = Vec::new();
            while !is_full(count, data.len())
                && let Some(record) = records.next_if(|record| record.offset == first + u64::from(count))
            {
                record.encode(&mut data);
                count += 1;
            }
            Some(Self { first_offset: first, count, span: 0..data.len(), data: data.into() })
        })
    }

    /// Concatenates consecutive chunks.
    pub(super) fn join(parts: &[Self]) -> Option<Self> {
        let [head, _, ..] = parts else { return parts.first().cloned() };
        let data = parts.iter().map(Self::bytes).collect::<Vec<_>>().concat();
        Some(Self {
            first_offset: head.first_offset,
            count: parts.iter().map(|part| part.count).sum(),
            span: 0..data.len(),
            data: data.into(),
        })
    }

    /// The offset after the chunk's last record.
    pub(super) fn end(&self) -> u64 {
        self.first_offset + u64::from(self.count)
    }

    /// The chunk's encoded records.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.data[self.span.clone()]
    }

    pub(super) fn records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let mut rest = self.bytes();
        (self.first_offset..).map_while(move |offset| RecordRef::decode(offset, &mut rest))
    }

    /// Removes the first record without copying the others, and returns its size.
    pub(super) fn pop(&mut self) -> u64 {
        let size = self.records().next().map_or(0, |record| record.size());
        self.first_offset += 1;
        self.count -= 1;
        self.span.start += size;
        size as u64
    }
}

/// The size of a record without its key and value.
pub(super) fn header_bytes(written_ms: Option<u64>, node: Option<&str>) -> usize {
    HEADER_BYTES + written_ms.map_or(0, |_| 8) + node.map_or(0, |name| 1 + name.len())
}

/// Whether a chunk with this many records and bytes has reached either limit.
pub(super) const fn is_full(records: u32, bytes: usize) -> bool {
    records >= MAX_RECORDS || bytes >= MAX_BYTES
}
