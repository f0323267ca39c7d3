//! Round trips, sizes, resumption and bad input.

use super::*;

fn random(seed: u64, size: usize) -> Vec<u8> {
    let mut state = seed;
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(size).collect()
}

fn encode(base: &Vec<u8>, target: &[u8]) -> Vec<Vec<u8>> {
    let index = Index::build(base, base.len()).unwrap();
    let pieces = target.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES));
    pieces.map(|(content, start)| encode_piece(base, &index, start, content).unwrap()).collect()
}

fn rebuild(difference: &[u8], base: &Vec<u8>, offset: usize) -> (Vec<u8>, Result<(), DecodeError>) {
    let mut out = Vec::new();
    let result = decode(difference, base, offset as u64, &mut out);
    (out, result)
}

#[test]
fn moved_and_shifted_content_costs_little() {
    let base = random(1, 4 << 20);
    let target = [&base[3_000_000..], b"inserted", &base[5..2_900_000]].concat();
    let difference = encode(&base, &target).concat();
    assert!(difference.len() < 2000, "{} bytes", difference.len());
    let (out, result) = rebuild(&difference, &base, 0);
    assert!(result.is_ok() && out == target);
}

#[test]
fn addresses_that_change_by_the_same_amount_cost_little_and_resume() {
    let base = random(1, 500_000);
    let mut target = [&base[..200_000], b"inserted", &base[200_000..]].concat();
    for byte in target.iter_mut().step_by(50) {
        *byte = byte.wrapping_add(8);
    }
    let piece = encode(&base, &target).concat();
    assert!(piece.len() < 2000, "{} bytes", piece.len());
    let trimmed = trim_piece(&base, &piece, 300_001, &target[300_001..]).unwrap();
    for (difference, offset) in [(&piece, 0), (&piece, 77), (&trimmed, 300_001)] {
        let (out, result) = rebuild(difference, &base, offset);
        assert!(result.is_ok() && out == target[offset..]);
    }
}

#[test]
fn unrelated_and_empty_bases_work() {
    let target = random(1, 100_000);
    for base in [Vec::new(), vec![0; 5000], random(2, 100_000)] {
        let (out, result) = rebuild(&encode(&base, &target).concat(), &base, 0);
        assert!(result.is_ok() && out == target);
    }
}

#[test]
fn interrupted_piece_resumes_where_the_output_ends() {
    let base = random(1, 100_000);
    let target = [random(2, 400_000), base.clone()].concat();
    let piece = encode(&base, &target).concat();
    let (first, result) = rebuild(&piece[..300_000], &base, 0);
    assert!(result.is_err() && first.len() > 250_000 && target.starts_with(&first));
    let rest = &target[first.len()..];
    let trimmed = trim_piece(&base, &piece, first.len(), rest).unwrap();
    assert!(trimmed.len() < 160_000, "{} bytes", trimmed.len());
    for difference in [trimmed, piece, encode_plain_piece(first.len(), rest).unwrap()] {
        let (out, result) = rebuild(&difference, &base, first.len());
        assert!(result.is_ok() && out == rest);
    }
}

#[test]
fn damaged_base_stops_before_the_piece_that_needs_it() {
    let target = random(1, 2 << 20);
    let difference = encode(&target, &target).concat();
    let mut changed = target.clone();
    changed[PIECE_BYTES + 7] ^= 1;
    for base in [changed, target[..PIECE_BYTES + 7].to_vec()] {
        let (out, result) = rebuild(&difference, &base, 0);
        assert!(matches!(result, Err(DecodeError::DamagedBase)) && out == target[..PIECE_BYTES]);
    }
}

#[test]
fn headers_beyond_the_limits_are_rejected() {
    let max = u32::MAX;
    let headers: [&[u32]; 8] = [
        &[0, 0, 0, 0, 0],
        &[0, max, 0, 0, 0],
        &[0, 1, max, 0, 0],
        &[0, 1, 0, 0, max],
        &[0, 1, 0, 0, 1, 0, max],
        &[0, 1, 0, 0, 1, max, 1],
        &[9, 1, 1, 0, 0],
        &[0, 2, 9, 0, 1 << 31 | 1, 0, 1],
    ];
    for header in headers {
        let bytes: Vec<u8> = header.iter().copied().flat_map(u32::to_be_bytes).collect();
        assert!(matches!(rebuild(&bytes, &Vec::new(), 0).1, Err(DecodeError::Invalid(_))), "{header:?}");
    }
}

#[test]
fn sketch_prefers_the_related_file() {
    let sketch = |bytes: &Vec<u8>| Sketch::build(bytes, bytes.len()).unwrap();
    let base = random(1, 200_000);
    let target = sketch(&[random(2, 100_000), base.clone()].concat());
    assert!(target.similarity(&sketch(&base)) > target.similarity(&sketch(&random(3, 300_000))));
}

#[test]
fn offsets_beyond_4_gib_survive_and_smaller_ones_keep_the_released_header() {
    for (start, offset, header_bytes) in [(7, 9, 28), (5 << 30, 9, 36), (7, (1 << 32) - 5, 36), (7 << 30, 6 << 30, 36)]
    {
        let ranges = Vec::from_iter(Some(offset..offset + 10));
        let header =
            piece::Header { start, size: 10, payload_size: 0, dictionary_crc: 0, is_subtracted: false, ranges };
        let bytes = header.to_bytes();
        let read = piece::Header::read(&mut &bytes[..]).unwrap();
        assert_eq!((read.start, read.ranges, bytes.len()), (start, header.ranges, header_bytes));
    }
}

#[test]
fn only_the_ends_of_a_shared_part_are_read_from_the_base() {
    struct Counted(Vec<u8>, std::cell::Cell<usize>);
    impl Base for Counted {
        fn read_into(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
            self.1.update(|bytes| bytes + buffer.len());
            self.0.read_into(buffer, offset)
        }
    }
    let layer = random(1, 16 << 20);
    let part = |start| [Part { sha256: [7; 32], range: start..start + layer.len() }];
    let base = Counted([&random(2, 500)[..], &layer, &random(3, 70_000)].concat(), 0.into());
    let target = [&random(4, 900)[..], &layer, &random(3, 70_000)].concat();
    let index = Index::with_parts(&base, (base.0.len(), &part(500)), (target.len(), &part(900))).unwrap();
    let pieces = target.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES));
    let difference = Vec::from_iter(pieces.flat_map(|(it, start)| encode_piece(&base, &index, start, it).unwrap()));
    assert!(difference.len() < 3000 && base.1.get() < 8 << 20, "{} bytes, {:?} read", difference.len(), base.1);
    assert!(rebuild(&difference, &base.0, 0).0 == target);
}

#[test]
fn a_changed_copy_of_a_shared_part_costs_little() {
    let base = random(1, 6 << 20);
    let parts = [Part { sha256: [7; 32], range: 0..base.len() }];
    let target = [&base[..], b"changed", &base[7..]].concat();
    let index = Index::with_parts(&base, (base.len(), &parts), (target.len(), &parts)).unwrap();
    let pieces = target.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES));
    assert!(pieces.map(|(it, start)| encode_piece(&base, &index, start, it).unwrap().len()).sum::<usize>() < 3000);
}
