//! Aligns a piece with the base, byte for byte, so that the base can be subtracted from it.
//!
//! When machine code moves, every few bytes an address changes, mostly by the same amount. That defeats a dictionary,
//! but leaves a remainder of zeros and a few repeated values. The idea is that of bsdiff.

use crate::Base;
use crate::index::Match;
use crate::piece::MAX_RANGES;
use std::ops::Range;

/// Returns ranges of the base whose concatenation resembles `content`, and is as long. `None` if there are none.
pub(crate) fn align(base: &dyn Base, base_size: usize, matches: &[Match], content: &[u8]) -> Option<Vec<Range<usize>>> {
    let mut ranges = Vec::new();
    let mut previous = matches.first()?;
    let mut start = 0;
    for found in matches {
        if found.in_base + previous.in_piece != previous.in_base + found.in_piece {
            let gap = previous.in_piece..found.in_piece;
            let end = gap.start + best_split(base, [previous, found], gap, content);
            ranges.push(in_base(previous, start..end, base_size)?);
            start = end;
        }
        previous = found;
    }
    ranges.push(in_base(previous, start..content.len(), base_size)?);
    ranges.retain(|range| !range.is_empty());
    (ranges.len() <= MAX_RANGES).then_some(ranges)
}

/// Returns the range of the base that corresponds to `in_piece` around a match, moved to lie inside the base.
fn in_base(found: &Match, in_piece: Range<usize>, base_size: usize) -> Option<Range<usize>> {
    let start = (found.in_base + in_piece.start).saturating_sub(found.in_piece);
    let start = start.min(base_size.checked_sub(in_piece.len())?);
    Some(start..start + in_piece.len())
}

/// Returns how many bytes of the gap between two matches should follow the first, so that the most bytes are equal.
fn best_split(base: &dyn Base, matches: [&Match; 2], gap: Range<usize>, content: &[u8]) -> usize {
    let [first, second] = matches.map(|found| {
        let mut bytes = vec![0; gap.len()];
        let start = (found.in_base + gap.start).checked_sub(found.in_piece)?;
        base.read_into(&mut bytes, start as u64).ok().map(|()| bytes)
    });
    let Some(first) = first else { return 0 };
    let Some(second) = second else { return gap.len() };
    let mut score = 0;
    let mut best = (0, 0);
    for (offset, byte) in content[gap].iter().enumerate() {
        score += i32::from(*byte == first[offset]) - i32::from(*byte == second[offset]);
        best = best.max((score, offset + 1));
    }
    best.1
}
