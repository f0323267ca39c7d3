//! Describes a base to an encoder that does not have it (docs/internals/decisions/0038-differences.md).
//!
//! ```text
//! chunk spacing (4 bytes)  (hash (8 bytes)  offset (5 bytes))…
//! ```
//!
//! The numbers are big-endian. An entry stands for a whole [`Part`] that the target has too, or for a chunk of the rest.

use crate::index::GEAR;
use crate::part::gaps;
use crate::{Base, PIECE_BYTES, Part};
use sha2::{Digest as _, Sha256};
use std::io;
use std::ops::Range;

const TAR_BLOCK_BYTES: usize = 512;
/// Where a tar header has its magic.
const TAR_MAGIC: Range<usize> = 257..262;
/// The average size of a chunk, unless the base is too large for it.
const MIN_SPACING: usize = 8 * 1024;
const MAX_SPACING: usize = 64 * 1024;
/// Bounds a signature to 13 MiB. Any further chunks are left out.
const MAX_ENTRIES: usize = 1 << 20;
const ENTRY_BYTES: usize = 13;

#[derive(Debug, PartialEq, Eq)]
pub struct Signature {
    spacing: usize,
    /// Hashes with their offsets in the base, sorted.
    entries: Vec<(u64, usize)>,
}

impl Default for Signature {
    /// That of an empty base.
    fn default() -> Self {
        Self { spacing: MIN_SPACING, entries: Vec::new() }
    }
}

impl Signature {
    /// Reads a base, except the parts that the target shares with it. Those must be ordered by their start.
    ///
    /// # Errors
    /// If the base cannot be read.
    pub fn build(base: &dyn Base, size: usize, shared: &[Part]) -> io::Result<Self> {
        let gaps = gaps(size, shared.iter().map(|part| &part.range));
        let bytes: usize = gaps.iter().map(ExactSizeIterator::len).sum();
        let spacing = (bytes / (MAX_ENTRIES / 8)).clamp(MIN_SPACING, MAX_SPACING);
        let mut entries = Vec::from_iter(shared.iter().map(|part| (short_hash(&part.sha256), part.range.start)));
        for gap in gaps {
            for_each_chunk(base, gap, spacing, &mut |hash, chunk| {
                if entries.len() < MAX_ENTRIES {
                    entries.push((hash, chunk.start));
                }
            })?;
        }
        entries.sort_unstable();
        Ok(Self { spacing, entries })
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(4 + self.entries.len() * ENTRY_BYTES);
        bytes.extend((self.spacing as u32).to_be_bytes());
        for (hash, offset) in &self.entries {
            bytes.extend(hash.to_be_bytes());
            bytes.extend(&(*offset as u64).to_be_bytes()[3..]);
        }
        bytes
    }

    /// Returns `None` if the bytes are malformed.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let (spacing, entries) = bytes.split_at_checked(4)?;
        let spacing = number(spacing) as usize;
        if !(MIN_SPACING..=MAX_SPACING).contains(&spacing) || !entries.len().is_multiple_of(ENTRY_BYTES) {
            return None;
        }
        let entry = |bytes: &[u8]| (number(&bytes[..8]), number(&bytes[8..]) as usize);
        let mut entries = Vec::from_iter(entries.chunks(ENTRY_BYTES).map(entry));
        entries.sort_unstable();
        Some(Self { spacing, entries })
    }

    /// Returns where the base has this part.
    pub fn find_part(&self, part: &Part) -> Option<usize> {
        self.find(short_hash(&part.sha256), 0)
    }

    /// Returns the ranges of `gap` in a target that the base has too, in order, each with its offset in the base.
    pub(crate) fn shared_ranges(&self, target: &dyn Base, gap: Range<usize>) -> io::Result<Vec<(Range<usize>, usize)>> {
        let mut copies = Vec::<(Range<usize>, usize)>::new();
        if self.entries.is_empty() {
            return Ok(copies);
        }
        for_each_chunk(target, gap, self.spacing, &mut |hash, chunk| {
            let expected = copies.last().map_or(0, |(last, in_base)| in_base + (chunk.start - last.start));
            match (self.find(hash, expected), copies.last_mut()) {
                (Some(found), Some((last, _))) if found == expected && last.end == chunk.start => last.end = chunk.end,
                (Some(found), _) => copies.push((chunk, found)),
                (None, _) => {}
            }
        })?;
        Ok(copies)
    }

    /// Of several offsets with this hash, `preferred` wins.
    fn find(&self, hash: u64, preferred: usize) -> Option<usize> {
        let next = self.entries.partition_point(|entry| *entry < (hash, preferred));
        let neighbours = self.entries.get(next).into_iter().chain(self.entries[..next].last());
        neighbours.copied().find(|entry| entry.0 == hash).map(|(_, offset)| offset)
    }
}

fn short_hash(sha256: &[u8; 32]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|index| sha256[index]))
}

/// Cuts a range into chunks by its content. A tar header is a chunk of its own, because a fresh build changes the time
/// in each header of a layer, and little else.
fn for_each_chunk(
    file: &dyn Base,
    range: Range<usize>,
    spacing: usize,
    found: &mut dyn FnMut(u64, Range<usize>),
) -> io::Result<()> {
    let threshold = u64::MAX / spacing as u64;
    let (mut digest, mut start, mut gear) = (Sha256::new(), range.start, 0_u64);
    let mut cut = |digest: &mut Sha256, start: &mut usize, end: usize| {
        if end > *start {
            found(short_hash(&digest.finalize_reset().into()), *start..end);
            *start = end;
        }
    };
    let mut buffer = vec![0; PIECE_BYTES];
    let mut position = range.start;
    while position < range.end {
        // After a part that ends inside a block, a short read returns to the blocks of the tar.
        let unaligned = position.next_multiple_of(TAR_BLOCK_BYTES) - position;
        let bytes = &mut buffer[..(range.end - position).min(if unaligned > 0 { unaligned } else { PIECE_BYTES })];
        file.read_into(bytes, position as u64)?;
        for block in bytes.chunks(TAR_BLOCK_BYTES) {
            let mut hashed = 0;
            if block.get(TAR_MAGIC) == Some(b"ustar") {
                cut(&mut digest, &mut start, position);
                digest.update(block);
                cut(&mut digest, &mut start, position + block.len());
                hashed = block.len();
            } else {
                for (index, byte) in block.iter().enumerate() {
                    gear = (gear << 2).wrapping_add(GEAR[usize::from(*byte)]);
                    let size = position + index + 1 - start;
                    if (gear < threshold && size >= spacing / 8) || size >= spacing * 8 {
                        digest.update(&block[hashed..=index]);
                        hashed = index + 1;
                        cut(&mut digest, &mut start, position + hashed);
                    }
                }
            }
            digest.update(&block[hashed..]);
            position += block.len();
        }
    }
    cut(&mut digest, &mut start, range.end);
    Ok(())
}
