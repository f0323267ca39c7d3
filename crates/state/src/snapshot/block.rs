//! The checksummed blocks of a snapshot. This module handles lengths and checksums, and treats contents as opaque.

use super::{FORMAT, SnapshotError};
use std::io::{self, ErrorKind, Read, Write};

/// A block is written once it reaches this size.
const TARGET_BLOCK_BYTES: usize = 64 * 1024;
/// Longer blocks count as corrupt. This exceeds any single record, such as a 1 MiB value or a manifest of 10,000 files.
const MAX_BLOCK_BYTES: usize = 64 * 1024 * 1024;
/// The size of a length or checksum field.
const FIELD_BYTES: usize = 4;

/// Writes a snapshot's records as checksummed blocks.
pub(super) struct BlockWriter<'a, W> {
    out: &'a mut W,
    /// The number of the next block.
    number: u64,
    /// The payload of the block that has not been written yet.
    pending: Vec<u8>,
}

impl<'a, W: Write> BlockWriter<'a, W> {
    pub(super) fn new(out: &'a mut W) -> Self {
        Self { out, number: 0, pending: Vec::with_capacity(TARGET_BLOCK_BYTES) }
    }

    /// Adds a record to the current block.
    pub(super) fn push(&mut self, record: &[u8]) -> io::Result<()> {
        self.pending.extend_from_slice(&checked_length(record)?.to_be_bytes());
        self.pending.extend_from_slice(record);
        if self.pending.len() >= TARGET_BLOCK_BYTES { self.flush_block() } else { Ok(()) }
    }

    /// Writes the current block, unless it is empty.
    pub(super) fn flush_block(&mut self) -> io::Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let payload = std::mem::take(&mut self.pending);
        self.write_block(&payload)?;
        self.pending = payload;
        self.pending.clear();
        Ok(())
    }

    /// Writes `payload` as a separate block.
    pub(super) fn write_block(&mut self, payload: &[u8]) -> io::Result<()> {
        let length = checked_length(payload)?;
        self.out.write_all(&length.to_be_bytes())?;
        self.out.write_all(&checksum(self.number, length, payload).to_be_bytes())?;
        self.number += 1;
        self.out.write_all(payload)
    }
}

/// Reads and verifies the checksummed blocks of a snapshot.
pub(super) struct BlockReader<'a, R> {
    input: &'a mut R,
    /// The number of the next block.
    number: u64,
}

impl<'a, R: Read> BlockReader<'a, R> {
    pub(super) fn new(input: &'a mut R) -> Self {
        Self { input, number: 0 }
    }

    /// Reads and verifies one block. The buffer grows only as data arrives, so a corrupt length cannot exhaust memory.
    pub(super) fn next_block(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let block = self.number;
        let mut head = [[0; FIELD_BYTES]; 2];
        fill(self.input, head.as_flattened_mut(), block)?;
        let [length, sum] = head.map(u32::from_be_bytes);
        let size = usize::try_from(length).unwrap_or(usize::MAX);
        if size > MAX_BLOCK_BYTES {
            return Err(SnapshotError::Corrupt { block });
        }
        let mut payload = Vec::with_capacity(size.min(2 * TARGET_BLOCK_BYTES));
        self.input.by_ref().take(u64::from(length)).read_to_end(&mut payload).map_err(SnapshotError::Read)?;
        if payload.len() < size {
            return Err(SnapshotError::Truncated { block });
        }
        if checksum(block, length, &payload) != sum {
            return Err(SnapshotError::Corrupt { block });
        }
        self.number += 1;
        Ok(payload)
    }

    /// The error for a malformed payload in the block that was just read.
    pub(super) fn corrupt_error(&self) -> SnapshotError {
        SnapshotError::Corrupt { block: self.number.saturating_sub(1) }
    }

    /// The error for an undecodable record in the block that was just read.
    pub(super) fn record_error(&self, error: &longshore_wire::DecodeError) -> SnapshotError {
        SnapshotError::Record { block: self.number.saturating_sub(1), reason: error.to_string() }
    }
}

/// Iterates over the records of a block. Yields an error if a length exceeds the remaining bytes.
pub(super) fn records(mut payload: &[u8]) -> impl Iterator<Item = Result<&[u8], ()>> {
    std::iter::from_fn(move || {
        if payload.is_empty() {
            return None;
        }
        let split = payload.split_first_chunk::<FIELD_BYTES>().and_then(|(length, rest)| {
            rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX))
        });
        // Stop at the first error, because the rest cannot be trusted.
        payload = split.map_or(&[], |(_, rest)| rest);
        Some(split.map(|(record, _)| record).ok_or(()))
    })
}

/// Fills `buffer`, or reports that the stream is truncated in `block`.
pub(super) fn fill(input: &mut impl Read, buffer: &mut [u8], block: u64) -> Result<(), SnapshotError> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => SnapshotError::Truncated { block },
        _ => SnapshotError::Read(error),
    })
}

/// The length of `bytes` as a `u32`. Fails if it exceeds `MAX_BLOCK_BYTES`.
fn checked_length(bytes: &[u8]) -> io::Result<u32> {
    match u32::try_from(bytes.len()) {
        Ok(length) if bytes.len() <= MAX_BLOCK_BYTES => Ok(length),
        _ => Err(io::Error::new(
            ErrorKind::InvalidData,
            format!("a record of {} bytes is too long for a snapshot", bytes.len()),
        )),
    }
}

/// The checksum covers the block number, so that reordered blocks are detected.
fn checksum(number: u64, length: u32, payload: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&FORMAT.to_be_bytes());
    sum.update(&number.to_be_bytes());
    sum.update(&length.to_be_bytes());
    sum.update(payload);
    sum.finalize()
}
