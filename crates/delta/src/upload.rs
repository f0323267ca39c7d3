//! Encodes a target against the [`Signature`] of a base.

use crate::encode::frame;
use crate::part::{self, gaps};
use crate::piece::{Header, MAX_RANGES};
use crate::{Base, PIECE_BYTES, Part, Signature};
use std::io::{self, Write};
use std::ops::Range;

/// About as fast as a gigabit link, and smaller than the gzip of a registry.
const COMPRESSION_LEVEL: i32 = 6;

/// Writes the difference for [`decode_upload`](crate::decode_upload). `parts` are ordered by their start. Those that the
/// signature has are not read. Calls `on_progress` with the bytes of the target that are done.
///
/// # Errors
/// If the target cannot be read, or writing fails.
pub fn encode_upload(
    (target, size): (&dyn Base, usize),
    parts: &[Part],
    signature: &Signature,
    out: &mut dyn Write,
    on_progress: &mut dyn FnMut(usize),
) -> io::Result<()> {
    let shared = part::shared(parts, |part| signature.find_part(part));
    let mut copies = shared.clone();
    for gap in gaps(size, shared.iter().map(|(range, _)| range)) {
        copies.extend(signature.shared_ranges(target, gap)?);
    }
    copies.sort_unstable_by_key(|(range, _)| range.start);
    // No piece reaches into a shared part from outside, because it would have to read it.
    let mut edges = shared.iter().flat_map(|(range, _)| [range.start, range.end]).peekable();
    let mut start = 0;
    while start < size {
        while edges.next_if(|edge| *edge <= start).is_some() {}
        let end = edges.peek().copied().unwrap_or(size).min(start + PIECE_BYTES);
        let first = copies.partition_point(|(range, _)| range.end <= start);
        out.write_all(&encode_piece(target, start..end, &copies[first..])?)?;
        on_progress(end);
        start = end;
    }
    Ok(())
}

/// The dictionary consists of what the piece shares with the base, so the target itself supplies it.
fn encode_piece(target: &dyn Base, piece: Range<usize>, copies: &[(Range<usize>, usize)]) -> io::Result<Vec<u8>> {
    let (mut in_piece, mut ranges) = (Vec::new(), Vec::new());
    for (copy, in_base) in copies.iter().take_while(|(copy, _)| copy.start < piece.end).take(MAX_RANGES) {
        let (start, end) = (copy.start.max(piece.start), copy.end.min(piece.end));
        in_piece.push(start - piece.start..end - piece.start);
        ranges.push(in_base + (start - copy.start)..in_base + (end - copy.start));
    }
    let mut payload = Vec::new();
    if ranges.iter().map(ExactSizeIterator::len).sum::<usize>() < piece.len() {
        let mut content = vec![0; piece.len()];
        target.read_into(&mut content, piece.start as u64)?;
        let dictionary = Vec::from_iter(in_piece.into_iter().map(|range| &content[range])).concat();
        payload = frame(&content, &dictionary, COMPRESSION_LEVEL)?;
    }
    let (start, size, payload_size) = (piece.start, piece.len(), payload.len());
    let header = Header { start, size, payload_size, dictionary_crc: 0, is_subtracted: false, ranges };
    Ok([header.to_bytes(), payload].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode_upload;
    use sha2::{Digest as _, Sha256};

    fn noise(seed: u32, size: usize) -> Vec<u8> {
        let blocks = (0_u32..).flat_map(|number| Sha256::digest([seed.to_be_bytes(), number.to_be_bytes()].concat()));
        blocks.take(size).collect()
    }

    /// Returns the size of the difference, after checking that it gives `expected`.
    fn round_trip(base: (&Vec<u8>, &[Part]), target: (&Vec<u8>, &[Part]), expected: &[u8]) -> usize {
        let signature = Signature::from_bytes(&Signature::build(base.0, base.0.len(), base.1).unwrap().to_bytes());
        let (mut difference, mut rebuilt) = (Vec::new(), Vec::new());
        encode_upload((target.0, target.0.len()), target.1, &signature.unwrap(), &mut difference, &mut drop).unwrap();
        decode_upload(difference.as_slice(), base.0, &mut rebuilt).unwrap();
        assert!(rebuilt == expected);
        difference.len()
    }

    #[test]
    fn an_inserted_line_costs_a_few_chunks() {
        let base = [noise(1, 3_000_000), vec![0; 500_000]].concat();
        let target = [&base[..1_234_567], b"one more line", &base[1_234_567..]].concat();
        assert!(round_trip((&base, &[]), (&target, &[]), &target) < 70_000);
        assert!(round_trip((&Vec::new(), &[]), (&target, &[]), &target) < 3_030_000);
    }

    #[test]
    fn new_times_in_the_headers_of_a_tar_cost_only_the_headers() {
        let tar = |time: u8| {
            let header = [vec![time; 257], b"ustar".to_vec(), vec![0; 250]].concat();
            Vec::from_iter((0..400).flat_map(|number| [header.clone(), noise(number, 4096)].concat()))
        };
        assert!(round_trip((&tar(1), &[]), (&tar(2), &[]), &tar(2)) < 400 * 40);
    }

    #[test]
    fn a_shared_part_is_not_read_wherever_it_has_moved() {
        let image = noise(1, 2_500_001);
        let part = |start| Part { sha256: [7; 32], range: start..start + image.len() };
        let nested = Part { sha256: [8; 32], range: 1024..2048 };
        let base = [noise(2, 512), image.clone(), noise(3, 70_000)].concat();
        let with = |image: &[u8]| [&noise(4, 5120), image, &noise(5, 100)].concat();
        let hollow = with(&vec![0; image.len()]);
        assert!(round_trip((&base, &[part(512), nested]), (&hollow, &[part(5120)]), &with(&image)) < 6000);
    }
}
