//! The header of a piece. All its numbers are 32-bit big-endian.
//!
//! ```text
//! start  size  payload size  CRC-32 of the dictionary  range count  (offset  length)…  payload
//! ```
//!
//! The dictionary is the concatenation of the ranges. The payload is one Zstandard frame, or is empty if the piece
//! equals its dictionary. If the top bit of the range count is set, the frame instead holds the piece minus the
//! dictionary, byte by byte.
//!
//! The next bit is set only if the piece or a range lies beyond 4 GiB. The high half of the start then follows the range
//! count, and that of each offset precedes it.

use crate::{Base, DecodeError, MAX_DICTIONARY_BYTES, MAX_FILE_BYTES, PIECE_BYTES};
use std::io::{self, Read};
use std::ops::Range;

/// The most ranges in one header.
pub(crate) const MAX_RANGES: usize = 4096;
/// Set in the range count of a piece from which its dictionary was subtracted.
const SUBTRACTED_FLAG: u32 = 1 << 31;
/// Set in the range count of a piece whose offsets have 64 bits.
const WIDE_FLAG: u32 = 1 << 30;
/// Zstandard expands incompressible data by much less than this allows.
const MAX_PAYLOAD_BYTES: usize = PIECE_BYTES + PIECE_BYTES / 16;

pub(crate) struct Header {
    /// The piece's offset in the target.
    pub(crate) start: usize,
    /// The number of target bytes in the piece.
    pub(crate) size: usize,
    pub(crate) payload_size: usize,
    pub(crate) dictionary_crc: u32,
    /// Whether the payload holds the piece minus the dictionary.
    pub(crate) is_subtracted: bool,
    pub(crate) ranges: Vec<Range<usize>>,
}

impl Header {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let is_wide = self.ranges.iter().map(|range| range.end).chain([self.start]).any(|offset| offset >> 32 > 0);
        let high_half = |offset: usize| is_wide.then_some((offset >> 32) as u32);
        let flags = if self.is_subtracted { SUBTRACTED_FLAG } else { 0 } | if is_wide { WIDE_FLAG } else { 0 };
        let range_count = self.ranges.len() as u32 | flags;
        let mut words =
            vec![self.start as u32, self.size as u32, self.payload_size as u32, self.dictionary_crc, range_count];
        words.extend(high_half(self.start));
        for range in &self.ranges {
            words.extend(high_half(range.start));
            words.extend([range.start as u32, range.len() as u32]);
        }
        words.into_iter().flat_map(u32::to_be_bytes).collect()
    }

    /// Reads a header, and checks every limit before anything is allocated for it.
    pub(crate) fn read(input: &mut impl Read) -> Result<Self, DecodeError> {
        let low_start = read_u32(input)? as usize;
        let size = read_u32(input)? as usize;
        let payload_size = read_u32(input)? as usize;
        let dictionary_crc = read_u32(input)?;
        let flagged_count = read_u32(input)?;
        let is_subtracted = flagged_count & SUBTRACTED_FLAG != 0;
        let range_count = (flagged_count & !(SUBTRACTED_FLAG | WIDE_FLAG)) as usize;
        if size == 0 || size > PIECE_BYTES || payload_size > MAX_PAYLOAD_BYTES || range_count > MAX_RANGES {
            return Err(DecodeError::Invalid("a piece is empty or too large"));
        }
        let is_wide = flagged_count & WIDE_FLAG != 0;
        let read_high_half = |input: &mut _| Ok(if is_wide { (read_u32(input)? as usize) << 32 } else { 0 });
        let start = read_high_half(input)? | low_start;
        let max_end = if is_wide { MAX_FILE_BYTES } else { u32::MAX as usize };
        let mut ranges = Vec::with_capacity(range_count);
        let mut dictionary_size = 0_u64;
        for _ in 0..range_count {
            let offset = read_high_half(input)? | read_u32(input)? as usize;
            let length = read_u32(input)?;
            dictionary_size += u64::from(length);
            match offset.checked_add(length as usize) {
                Some(end) if end <= max_end && dictionary_size <= MAX_DICTIONARY_BYTES as u64 => {
                    ranges.push(offset..end)
                }
                _ => return Err(DecodeError::Invalid("a dictionary is too large")),
            }
        }
        if (is_subtracted || payload_size == 0) && dictionary_size != size as u64 {
            return Err(DecodeError::Invalid("a piece differs in size from its ranges"));
        }
        Ok(Self { start, size, payload_size, dictionary_crc, is_subtracted, ranges })
    }
}

/// Replaces the content of `dictionary` with these ranges of the base.
pub(crate) fn read_dictionary(base: &dyn Base, ranges: &[Range<usize>], dictionary: &mut Vec<u8>) -> io::Result<()> {
    dictionary.resize(ranges.iter().map(ExactSizeIterator::len).sum(), 0);
    let mut filled = 0;
    for range in ranges {
        base.read_into(&mut dictionary[filled..filled + range.len()], range.start as u64)?;
        filled += range.len();
    }
    Ok(())
}

fn read_u32(input: &mut impl Read) -> Result<u32, DecodeError> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes).map_err(DecodeError::Io)?;
    Ok(u32::from_be_bytes(bytes))
}
