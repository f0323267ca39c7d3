//! Finds where the content of a piece is in the base.
//!
//! A position is an *anchor* if the rolling hash of the 32 bytes before it is small. Equal content has the same anchors
//! wherever it is. The index is only a hint: a wrong match costs compression, never correctness.

use crate::part::{self, gaps};
use crate::{Base, MAX_FILE_BYTES, PIECE_BYTES, Part};
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::ops::Range;

/// The average distance between anchors, unless the base is too large for it.
const MIN_ANCHOR_SPACING: u64 = 256;
/// Bounds an index to about 8 MiB.
const MAX_ANCHORS: u64 = 1 << 20;
/// Anchors are at least this far apart, so that repetitive data does not make every position one.
const WINDOW_BYTES: usize = 32;
/// What a target adds beyond this may be a changed copy of a shared part, so the whole base is searched for it.
const MAX_GROWTH_BYTES: usize = 2 * PIECE_BYTES;
/// The number of anchors by which two files are compared.
const SKETCH_KEYS: usize = 256;

/// A pseudo-random number for each byte value, for a gear hash.
pub(crate) const GEAR: [u64; 256] = {
    let mut table = [0; 256];
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut byte = 0;
    while byte < 256 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        table[byte] = state;
        byte += 1;
    }
    table
};

/// The anchors of a base.
#[derive(Debug)]
pub struct Index {
    /// Sorted. Each has its key in the high bits, and its offset in the low ones.
    anchors: Vec<usize>,
    spacing: u64,
    base_size: usize,
    /// The parts of the target that the base has too, in order, each with its offset in the base.
    shared: Vec<(Range<usize>, usize)>,
}

/// An anchor that a piece shares with the base, as its offset in each.
pub(crate) struct Match {
    pub(crate) in_piece: usize,
    pub(crate) in_base: usize,
}

impl Index {
    /// Reads a whole base.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn build(base: &dyn Base, base_size: usize) -> io::Result<Self> {
        Self::with_parts(base, (base_size, &[]), (0, &[]))
    }

    /// Reads a base, except the parts that it shares with the target. Each file has its size, and its parts in the order
    /// of their start.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn with_parts(
        base: &dyn Base,
        (base_size, of_base): (usize, &[Part]),
        (target_size, of_target): (usize, &[Part]),
    ) -> io::Result<Self> {
        if base_size > MAX_FILE_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        // A layer has the same digest if it is compressed.
        let key = |part: &Part| (part.sha256, part.range.len());
        let places: HashMap<_, _> = of_base.iter().map(|part| (key(part), part.range.start)).collect();
        let shared = part::shared(of_target, |part| places.get(&key(part)).copied());
        // The pieces at both ends of a part reach beyond it, and are searched like any other.
        let inner = shared.iter().filter(|(part, _)| part.len() > 2 * PIECE_BYTES);
        let mut skipped =
            Vec::from_iter(inner.map(|(part, start)| start + PIECE_BYTES..start + part.len() - PIECE_BYTES));
        skipped.sort_unstable_by_key(|range| range.start);
        if target_size > base_size + MAX_GROWTH_BYTES {
            skipped.clear();
        }
        let scanned = gaps(base_size, skipped.iter());
        let bytes: usize = scanned.iter().map(ExactSizeIterator::len).sum();
        let spacing = (bytes as u64 / MAX_ANCHORS).max(MIN_ANCHOR_SPACING);
        let mut anchors = Vec::new();
        for range in scanned {
            scan(base, range, spacing, |key, offset| anchors.push(key_bits(key) | offset))?;
        }
        anchors.sort_unstable();
        anchors.shrink_to_fit();
        Ok(Self { anchors, spacing, base_size, shared })
    }

    /// Returns where the base has this range of the target, if it lies within a shared part.
    pub(crate) fn find_shared(&self, range: Range<usize>) -> Option<Range<usize>> {
        let (part, in_base) = self.shared.get(self.shared.partition_point(|(part, _)| part.end < range.end))?;
        let start = in_base + range.start.checked_sub(part.start)?;
        Some(start..start + range.len())
    }

    pub(crate) fn base_size(&self) -> usize {
        self.base_size
    }

    /// Returns the matches of the piece at `start`, in its order. Of several places in the base, the one that best
    /// continues the previous match wins.
    pub(crate) fn matches(&self, start: usize, content: &[u8]) -> Vec<Match> {
        let mut shared = Vec::new();
        find_anchors(content, self.spacing, |key, in_piece| {
            let from_key = &self.anchors[self.anchors.partition_point(|anchor| *anchor < key_bits(key))..];
            let places = &from_key[..from_key.partition_point(|anchor| anchor - key_bits(key) < MAX_FILE_BYTES)];
            if !places.is_empty() {
                shared.push((in_piece, places));
            }
        });
        let offset_of = |anchor: &usize| (anchor % MAX_FILE_BYTES) as i64;
        let first_unique = shared.iter().find(|(_, places)| places.len() == 1);
        let mut shift =
            first_unique.map_or(start as i64, |(in_piece, places)| offset_of(&places[0]) - *in_piece as i64);
        let mut matches = Vec::with_capacity(shared.len());
        for (in_piece, places) in shared {
            let expected = in_piece as i64 + shift;
            let after = places.partition_point(|anchor| offset_of(anchor) < expected);
            let neighbours = places.iter().skip(after.saturating_sub(1)).take(2).map(offset_of);
            if let Some(in_base) = neighbours.min_by_key(|offset| offset.abs_diff(expected)) {
                shift = in_base - in_piece as i64;
                matches.push(Match { in_piece, in_base: in_base as usize });
            }
        }
        matches
    }
}

const fn key_bits(key: u32) -> usize {
    (key as usize >> 1) * MAX_FILE_BYTES
}

/// A small sample of a file's content (a MinHash), for choosing among several bases.
#[derive(Debug)]
pub struct Sketch(BTreeSet<u32>);

impl Sketch {
    /// Reads a whole file.
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn build(file: &dyn Base, size: usize) -> io::Result<Self> {
        let mut keys = BTreeSet::new();
        scan(file, 0..size, MIN_ANCHOR_SPACING, |key, _| {
            keys.insert(key);
            if keys.len() > SKETCH_KEYS {
                keys.pop_last();
            }
        })?;
        Ok(Self(keys))
    }

    /// A number that grows with the content that two files share.
    pub fn similarity(&self, other: &Self) -> usize {
        self.0.intersection(&other.0).count()
    }
}

/// Calls `found` with the key and offset of each anchor in a range of a file.
fn scan(file: &dyn Base, range: Range<usize>, spacing: u64, mut found: impl FnMut(u32, usize)) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    for start in range.clone().step_by(PIECE_BYTES) {
        let chunk = &mut buffer[..PIECE_BYTES.min(range.end - start)];
        file.read_into(chunk, start as u64)?;
        find_anchors(chunk, spacing, |key, offset| found(key, start + offset));
    }
    Ok(())
}

fn find_anchors(bytes: &[u8], spacing: u64, mut found: impl FnMut(u32, usize)) {
    let threshold = u64::MAX / spacing;
    let mut hash = 0_u64;
    let mut previous_hash = 0;
    let mut earliest = WINDOW_BYTES;
    for (offset, byte) in bytes.iter().enumerate() {
        hash = (hash << 2).wrapping_add(GEAR[usize::from(*byte)]);
        if hash < threshold && offset >= earliest && hash != previous_hash {
            found((hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32, offset);
            previous_hash = hash;
            earliest = offset + WINDOW_BYTES;
        }
    }
}
