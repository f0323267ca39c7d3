//! Frames: the unit in which the log is written and synced.
//!
//! ```text
//!  0  body length                         16  segment salt
//!  4  CRC-32 of the body                  24  "fram"
//!  8  frame number                        28  CRC-32 of bytes 0..28
//! 32  body … "end." and 0xff up to a multiple of 32
//! ```
//!
//! Integers are little endian. Clients cannot know the salt, so they cannot store a value that looks like a frame.
//!
//! A frame is written into zeroed space, and only after the previous frame is synced. A power failure can therefore
//! tear only the last frame, and a torn frame contains zeros: a disk writes whole sectors in any order, and a killed
//! process leaves a prefix. The header never spans two sectors. Any other mismatch is corruption, as is an invalid
//! frame that is followed by data. docs/decisions/0002 describes two rare cases in which corruption looks like a torn
//! write.

/// The size of the frame header, which is also the alignment of frames.
pub(super) const HEAD: usize = 32;
/// The smallest unit that a disk writes atomically.
const SECTOR: usize = 512;
const MARK: [u8; 4] = *b"fram";
const END: [u8; 4] = *b"end.";
const FILL: u8 = 0xff;

/// The result of parsing a segment at a frame boundary.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parsed<'a> {
    /// A valid frame. `end` is the offset of the next one.
    Frame { number: u64, body: &'a [u8], end: usize },
    /// The rest of the segment is zero.
    Nothing,
    /// A partially written frame that was never synced.
    Torn,
    /// Data that changed after it was synced, with a description of the mismatch.
    Damaged(String),
}

/// The size in bytes of a frame with a body of `body_len` bytes.
pub(super) fn size(body: usize) -> usize {
    (HEAD + body + END.len()).next_multiple_of(HEAD)
}

/// Turns `buffer`, which holds [`HEAD`] reserved bytes followed by the body, into a complete frame.
pub(super) fn seal(buffer: &mut Vec<u8>, number: u64, salt: u64) {
    let body = &buffer[HEAD..];
    let size = size(body.len());
    let length = u32::try_from(body.len()).expect("a batch is far smaller than 4 GiB");
    let crc = crc32fast::hash(body);
    buffer[..4].copy_from_slice(&length.to_le_bytes());
    buffer[4..8].copy_from_slice(&crc.to_le_bytes());
    buffer[8..16].copy_from_slice(&number.to_le_bytes());
    buffer[16..24].copy_from_slice(&salt.to_le_bytes());
    buffer[24..28].copy_from_slice(&MARK);
    let crc = crc32fast::hash(&buffer[..28]);
    buffer[28..HEAD].copy_from_slice(&crc.to_le_bytes());
    buffer.extend_from_slice(&END);
    buffer.resize(size, FILL);
}

struct Head {
    length: usize,
    crc: u32,
    number: u64,
}

/// Parses the frame header at the start of `bytes`. Returns `None` unless it is intact and has the given salt.
fn head(bytes: &[u8], salt: u64) -> Option<Head> {
    let header = bytes.get(..HEAD)?;
    let u32_at = |offset: usize| u32::from_le_bytes(*header[offset..].first_chunk().expect("offset is in the header"));
    let u64_at = |offset: usize| u64::from_le_bytes(*header[offset..].first_chunk().expect("offset is in the header"));
    let intact = u64_at(16) == salt && header[24..28] == MARK && u32_at(28) == crc32fast::hash(&header[..28]);
    if !intact {
        return None;
    }
    Some(Head { length: u32_at(0) as usize, crc: u32_at(4), number: u64_at(8) })
}

fn zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Parses the frame at `offset`. `expected_number` is the frame number that it must have, if known.
pub(super) fn parse(segment: &[u8], offset: usize, salt: u64, expected_number: Option<u64>) -> Parsed<'_> {
    let rest = &segment[offset..];
    let Some(Head { length, crc, number }) = head(rest, salt) else { return headless(segment, offset, salt) };
    if let Some(expected) = expected_number
        && expected != number
    {
        return Parsed::Damaged(format!("expected frame {expected}, found frame {number}"));
    }
    let size = size(length);
    let Some(frame) = rest.get(..size) else {
        return Parsed::Damaged(format!("frame {number} extends past the end of its segment"));
    };
    let (body, trailer) = frame[HEAD..].split_at(length);
    let actual_crc = crc32fast::hash(body);
    if actual_crc == crc && trailer.starts_with(&END) {
        return Parsed::Frame { number, body, end: offset + size };
    }
    if zero(&rest[size..]) && torn(frame, offset, length) {
        return Parsed::Torn;
    }
    Parsed::Damaged(format!("the checksum of frame {number} is {actual_crc:08x} instead of {crc:08x}"))
}

/// Whether the last byte of the end marker, or one of the frame's sectors, was never written.
fn torn(frame: &[u8], offset: usize, body_len: usize) -> bool {
    let first_sector_len = (SECTOR - offset % SECTOR).min(frame.len());
    let (first_sector, rest) = frame.split_at(first_sector_len);
    frame[HEAD + body_len + END.len() - 1] == 0 || zero(first_sector) || rest.chunks(SECTOR).any(zero)
}

/// Decides whether an invalid header at `offset` means the end of the data, a torn frame or corruption.
fn headless(segment: &[u8], offset: usize, salt: u64) -> Parsed<'_> {
    let (header, rest) = segment[offset..].split_at(HEAD.min(segment.len() - offset));
    let Some(first_nonzero) = rest.iter().position(|byte| *byte != 0) else {
        // A complete frame never ends with zeros, so a header followed only by zeros is torn.
        return if zero(header) { Parsed::Nothing } else { Parsed::Torn };
    };
    if let Some(later) = (0..rest.len()).step_by(HEAD).find_map(|start| head(&rest[start..], salt)) {
        return Parsed::Damaged(format!("frame {} follows bytes that are not a valid frame", later.number));
    }
    let same_sector = offset / SECTOR == (offset + HEAD + first_nonzero) / SECTOR;
    if zero(header) && !same_sector { Parsed::Torn } else { Parsed::Damaged("invalid frame header".to_owned()) }
}
