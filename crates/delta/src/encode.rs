//! Encodes single pieces.

use crate::align::align;
use crate::index::Match;
use crate::piece::{Header, MAX_RANGES, read_dictionary};
use crate::{Base, Index, MAX_DICTIONARY_BYTES, WINDOW_LOG};
use std::cmp::Reverse;
use std::io::{self, Write as _};
use std::ops::Range;
use zstd::stream::write::Encoder;
use zstd::zstd_safe::CParameter;

/// A piece is encoded once for all workers, so it gets a higher level than a whole download.
const COMPRESSION_LEVEL: i32 = 9;
/// A decoder produces output only for whole blocks. Small ones show progress on a slow link.
const COMPRESSED_BLOCK_BYTES: u32 = 16 * 1024;
/// A piece that is this small with a dictionary is not worth a second attempt.
const SMALL_PIECE_BYTES: usize = 4096;
/// Most pieces are unchanged, and searching this much of one is enough to find it in the base.
const HEAD_BYTES: usize = 64 * 1024;
/// The most bytes on each side of a match that are assumed to have moved along with it.
const MAX_REACH_BYTES: usize = 128 * 1024;
/// Extra bytes on each side of a range, for content that has shifted slightly.
const MARGIN_BYTES: usize = 512;

/// Encodes `content`, the bytes of the target at `start`. It must have between 1 and [`crate::PIECE_BYTES`] bytes.
///
/// # Errors
/// If the base cannot be read.
pub fn encode_piece(base: &dyn Base, index: &Index, start: usize, content: &[u8]) -> io::Result<Vec<u8>> {
    if let Some(range) = index.find_shared(start..start + content.len()) {
        return Ok(copy(range, start, content));
    }
    let head = &content[..content.len().min(HEAD_BYTES)];
    if let Some(range) = find_copy(base, &index.matches(start, head), content) {
        return Ok(copy(range, start, content));
    }
    let matches = index.matches(start, content);
    if let Some(range) = find_copy(base, &matches, content) {
        return Ok(copy(range, start, content));
    }
    let piece = compress(base, select_ranges(&matches, content.len(), index.base_size()), start, content)?;
    if piece.len() <= SMALL_PIECE_BYTES {
        return Ok(piece);
    }
    let Some(ranges) = align(base, index.base_size(), &matches, content) else { return Ok(piece) };
    Ok(std::cmp::min_by_key(piece, subtract(base, ranges, start, content)?, Vec::len))
}

/// Like [`encode_piece`], but refers to no base.
///
/// # Errors
/// If compression fails.
pub fn encode_plain_piece(start: usize, content: &[u8]) -> io::Result<Vec<u8>> {
    compress(&Vec::new(), Vec::new(), start, content)
}

/// Encodes the rest of `piece`, which is `content` at `start`, with the same dictionary. This needs no index.
///
/// # Errors
/// If the piece is malformed, or the base cannot be read.
pub fn trim_piece(base: &dyn Base, mut piece: &[u8], start: usize, content: &[u8]) -> io::Result<Vec<u8>> {
    let Header { size, is_subtracted, mut ranges, .. } = Header::read(&mut piece).map_err(io::Error::other)?;
    if !is_subtracted {
        return compress(base, ranges, start, content);
    }
    let mut skipped = size.saturating_sub(content.len());
    ranges.retain_mut(|range| {
        let length = range.len().min(skipped);
        skipped -= length;
        range.start += length;
        range.start < range.end
    });
    subtract(base, ranges, start, content)
}

/// Returns the range of the base that equals `content`, if the first or last match is in one.
fn find_copy(base: &dyn Base, matches: &[Match], content: &[u8]) -> Option<Range<usize>> {
    let mut candidate = vec![0; content.len()];
    [matches.first()?, matches.last()?].into_iter().find_map(|found| {
        let start = found.in_base.checked_sub(found.in_piece)?;
        base.read_into(&mut candidate, start as u64).ok()?;
        (candidate == content).then(|| start..start + content.len())
    })
}

/// Selects the parts of the base that probably resemble the piece: each match, extended as far as its neighbours are.
fn select_ranges(matches: &[Match], piece_size: usize, base_size: usize) -> Vec<Range<usize>> {
    let mut ranges = Vec::with_capacity(matches.len());
    let mut previous = 0;
    for (number, found) in matches.iter().enumerate() {
        let next = matches.get(number + 1).map_or(piece_size, |next| next.in_piece);
        let before = (found.in_piece - previous).min(MAX_REACH_BYTES) + MARGIN_BYTES;
        let after = (next - found.in_piece).min(MAX_REACH_BYTES) + MARGIN_BYTES;
        ranges.push(found.in_base.saturating_sub(before)..(found.in_base + after).min(base_size));
        previous = found.in_piece;
    }
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|range, merged| {
        let overlaps = range.start <= merged.end;
        if overlaps {
            merged.end = merged.end.max(range.end);
        }
        overlaps
    });
    // Where the limits do not allow all ranges, the longest ones are the most useful.
    ranges.sort_by_key(|range| Reverse(range.len()));
    ranges.truncate(MAX_RANGES);
    let mut budget = MAX_DICTIONARY_BYTES;
    ranges.retain_mut(|range| {
        let length = range.len().min(budget);
        budget -= length;
        range.end = range.start + length;
        length > 0
    });
    ranges.sort_unstable_by_key(|range| range.start);
    ranges
}

/// Encodes a piece that equals this range of the base.
fn copy(range: Range<usize>, start: usize, content: &[u8]) -> Vec<u8> {
    let (size, dictionary_crc) = (content.len(), crc32fast::hash(content));
    Header { start, size, payload_size: 0, dictionary_crc, is_subtracted: false, ranges: vec![range] }.to_bytes()
}

/// Encodes a piece with the ranges as its dictionary.
fn compress(base: &dyn Base, ranges: Vec<Range<usize>>, start: usize, content: &[u8]) -> io::Result<Vec<u8>> {
    let mut dictionary = Vec::new();
    read_dictionary(base, &ranges, &mut dictionary)?;
    let payload = frame(content, &dictionary, COMPRESSION_LEVEL)?;
    let dictionary_crc = crc32fast::hash(&dictionary);
    let header = Header {
        start,
        size: content.len(),
        payload_size: payload.len(),
        dictionary_crc,
        is_subtracted: false,
        ranges,
    };
    Ok([header.to_bytes(), payload].concat())
}

/// Encodes what remains of a piece after subtracting the ranges, which are as long as it is.
fn subtract(base: &dyn Base, ranges: Vec<Range<usize>>, start: usize, content: &[u8]) -> io::Result<Vec<u8>> {
    let mut aligned = Vec::new();
    read_dictionary(base, &ranges, &mut aligned)?;
    let remainder: Vec<u8> = content.iter().zip(&aligned).map(|(new, old)| new.wrapping_sub(*old)).collect();
    let payload = frame(&remainder, &[], COMPRESSION_LEVEL)?;
    let dictionary_crc = crc32fast::hash(&aligned);
    let header =
        Header { start, size: content.len(), payload_size: payload.len(), dictionary_crc, is_subtracted: true, ranges };
    Ok([header.to_bytes(), payload].concat())
}

pub(crate) fn frame(content: &[u8], prefix: &[u8], level: i32) -> io::Result<Vec<u8>> {
    let mut encoder = Encoder::with_ref_prefix(Vec::new(), level, prefix)?;
    encoder.set_pledged_src_size(Some(content.len() as u64))?;
    encoder.window_log(WINDOW_LOG)?;
    // Tar headers and code repeat so often that the ordinary search misses the long matches.
    encoder.long_distance_matching(!prefix.is_empty())?;
    encoder.set_parameter(CParameter::TargetCBlockSize(COMPRESSED_BLOCK_BYTES))?;
    encoder.write_all(content)?;
    encoder.finish()
}
