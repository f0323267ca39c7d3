//! Fuzzes the decoder of differences, and the encoder with it.

use longshore_delta::{Index, PIECE_BYTES, Signature, decode, decode_upload, encode_piece, encode_upload};

/// Any input is decoded within bounds or rejected. Taken as content, it survives a round trip.
pub(crate) fn run(data: &[u8]) {
    let base: Vec<u8> = (0..4096_u32).flat_map(|number| number.wrapping_mul(2_654_435_761).to_be_bytes()).collect();
    let mut out = Vec::new();
    let _ = decode(data, &base, 0, &mut out);
    // A piece's header has at least 20 bytes.
    assert!(out.len() <= data.len() / 20 * PIECE_BYTES);

    let target = [&base[..base.len() / 2], &data[..data.len().min(PIECE_BYTES / 2)]].concat();
    let index = Index::build(&base, base.len()).expect("the base is readable");
    let piece = encode_piece(&base, &index, 0, &target).expect("the base is readable");
    out.clear();
    decode(piece.as_slice(), &base, 0, &mut out).expect("an encoded piece is valid");
    assert!(out == target);

    let _ = decode_upload(data, &base, &mut std::io::sink());
    let upload = |signature: &Signature| {
        let mut difference = Vec::new();
        encode_upload((&target, target.len()), &[], signature, &mut difference, &mut drop).map(|()| difference)
    };
    let _ = Signature::from_bytes(data).map(|signature| upload(&signature));
    let difference = Signature::build(&base, base.len(), &[]).and_then(|signature| upload(&signature));
    out.clear();
    decode_upload(difference.expect("both are readable").as_slice(), &base, &mut out).expect("an upload is valid");
    assert!(out == target);
}
