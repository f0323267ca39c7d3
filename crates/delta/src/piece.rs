//! The header of a piece. All its numbers are 32-bit big-endian.
//!
//! ```text
//! start  size  payload size  CRC-32 of the dictionary  range count  (offset  length)…  payload
//! ```
//!
//! The dictionary is the concatenation of the ranges. The payload is one Zstandard frame, or is empty if the piece
//! equals its dictionary. If the top bit of the range count is set, the frame instead holds the piece minus the
//! dictionary, byte by byte.

use crate::{Base, DecodeError, MAX_DICTIONARY_BYTES, PIECE_BYTES};
use std::io::{self, Read};
use std::ops::Range;

/// The most ranges in one header.
pub(crate) const MAX_RANGES: usize = 4096;
/// Set in the range count of a piece from which its dictionary was subtracted.
const SUBTRACTED_FLAG: u32 = 1 << 31;
/// Zstandard expands incompressible data by much less than this allows.
const MAX_PAYLOAD_BYTES: usize = PIECE_BYTES + PIECE_BYTES / 16;

pub(crate) struct Header {
    /// The piece's offset in the target.
    pub(crate) start: u32,
    /// The number of target bytes in the piece.
    pub(crate) size: usize,
    pub(crate) payload_size: usize,
    pub(crate) dictionary_crc: u32,
    /// Whether the payload holds the piece minus the dictionary.
    pub(crate) is_subtracted: bool,
    pub(crate) ranges: Vec<Range<u32>>,
}

impl Header {
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let range_count = self.ranges.len() as u32 | if self.is_subtracted { SUBTRACTED_FLAG } else { 0 };
        let fixed = [self.start, self.size as u32, self.payload_size as u32, self.dictionary_crc, range_count];
        let ranges = self.ranges.iter().flat_map(|range| [range.start, range.end - range.start]);
        fixed.into_iter().chain(ranges).flat_map(u32::to_be_bytes).collect()
    }

    /// Reads a header, and checks every limit before anything is allocated for it.
    pub(crate) fn read(input: &mut impl Read) -> Result<Self, DecodeError> {
        let start = read_u32(input)?;
        let size = read_u32(input)? as usize;
        let payload_size = read_u32(input)? as usize;
        let dictionary_crc = read_u32(input)?;
        let flagged_count = read_u32(input)?;
        let is_subtracted = flagged_count & SUBTRACTED_FLAG != 0;
        let range_count = (flagged_count & !SUBTRACTED_FLAG) as usize;
        if size == 0 || size > PIECE_BYTES || payload_size > MAX_PAYLOAD_BYTES || range_count > MAX_RANGES {
            return Err(DecodeError::Invalid("a piece is empty or too large"));
        }
        let mut ranges = Vec::with_capacity(range_count);
        let mut dictionary_size = 0_u64;
        for _ in 0..range_count {
            let offset = read_u32(input)?;
            let length = read_u32(input)?;
            dictionary_size += u64::from(length);
            match offset.checked_add(length) {
                Some(end) if dictionary_size <= MAX_DICTIONARY_BYTES as u64 => ranges.push(offset..end),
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
pub(crate) fn read_dictionary(base: &dyn Base, ranges: &[Range<u32>], dictionary: &mut Vec<u8>) -> io::Result<()> {
    dictionary.resize(ranges.iter().map(ExactSizeIterator::len).sum(), 0);
    let mut filled = 0;
    for range in ranges {
        base.read_into(&mut dictionary[filled..filled + range.len()], range.start.into())?;
        filled += range.len();
    }
    Ok(())
}

fn read_u32(input: &mut impl Read) -> Result<u32, DecodeError> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes).map_err(DecodeError::Io)?;
    Ok(u32::from_be_bytes(bytes))
}
