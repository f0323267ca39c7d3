//! Finds where the content of a piece is in the base.
//!
//! A position is an *anchor* if the rolling hash of the 32 bytes before it is small. Equal content has the same anchors
//! wherever it is. The index is only a hint: a wrong match costs compression, never correctness.

use crate::{Base, MAX_FILE_BYTES, PIECE_BYTES};
use std::collections::BTreeSet;
use std::io;

/// The average distance between anchors, unless the base is too large for it.
const MIN_ANCHOR_SPACING: u64 = 256;
/// Bounds an index to about 8 MiB.
const MAX_ANCHORS: u64 = 1 << 20;
/// Anchors are at least this far apart, so that repetitive data does not make every position one.
const WINDOW_BYTES: usize = 32;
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
        if base_size > MAX_FILE_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let spacing = (base_size as u64 / MAX_ANCHORS).max(MIN_ANCHOR_SPACING);
        let mut anchors = Vec::new();
        scan(base, base_size, spacing, |key, offset| anchors.push(key_bits(key) | offset))?;
        anchors.sort_unstable();
        anchors.shrink_to_fit();
        Ok(Self { anchors, spacing, base_size })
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
        scan(file, size, MIN_ANCHOR_SPACING, |key, _| {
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

/// Calls `found` with the key and offset of each anchor of a file.
fn scan(file: &dyn Base, size: usize, spacing: u64, mut found: impl FnMut(u32, usize)) -> io::Result<()> {
    let mut buffer = vec![0; PIECE_BYTES];
    for start in (0..size).step_by(PIECE_BYTES) {
        let chunk = &mut buffer[..PIECE_BYTES.min(size - start)];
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
