//! A frame: everything that is written and synced at once.
//!
//! ```text
//!  0  length of the body                  16  salt of the segment
//!  4  CRC-32 of the body                  24  "fram"
//!  8  number of the frame                 28  CRC-32 of the bytes before
//! 32  body … "end." and 0xff up to a multiple of 32
//! ```
//!
//! Numbers are little endian. Clients cannot know the salt, so no value of theirs can look like a frame.
//!
//! A frame is written only after the one before was synced, into bytes that are zero. So a power cut can tear only the last
//! frame, and a torn frame shows zeros: a disk writes whole sectors, in any order, and a killed process leaves a beginning.
//! The head is never in two sectors. Anything else that is wrong is damage, and so is a wrong frame with data after it.
//! docs/decisions/0002 names two rare cases that look torn although they are damage.

/// Bytes before the body. Frames begin at multiples of it.
pub(super) const HEAD: usize = 32;
/// The smallest unit that a disk writes.
const SECTOR: usize = 512;
const MARK: [u8; 4] = *b"fram";
const END: [u8; 4] = *b"end.";
const FILL: u8 = 0xff;

/// What is found where a frame may be.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Parsed<'a> {
    /// A frame, and where the next one may be.
    Frame { number: u64, body: &'a [u8], end: usize },
    /// Nothing, up to the end of the segment.
    Nothing,
    /// What a power cut leaves of a frame that was not synced yet.
    Torn,
    /// It was synced and has changed since; says how.
    Damaged(String),
}

/// Bytes of a frame with such a body.
pub(super) fn size(body: usize) -> usize {
    (HEAD + body + END.len()).next_multiple_of(HEAD)
}

/// Makes a frame of a buffer that holds [`HEAD`] free bytes and the body.
pub(super) fn seal(buffer: &mut Vec<u8>, number: u64, salt: u64) {
    let body = &buffer[HEAD..];
    let size = size(body.len());
    let length = u32::try_from(body.len()).expect("a batch has far less than 4 GiB");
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

/// The head of a frame of this segment, if the bytes begin with one.
fn head(bytes: &[u8], salt: u64) -> Option<Head> {
    let head = bytes.get(..HEAD)?;
    let word = |at: usize| u32::from_le_bytes(*head[at..].first_chunk().expect("within the head"));
    let long = |at: usize| u64::from_le_bytes(*head[at..].first_chunk().expect("within the head"));
    let intact = long(16) == salt && head[24..28] == MARK && word(28) == crc32fast::hash(&head[..28]);
    intact.then(|| Head { length: word(0) as usize, crc: word(4), number: long(8) })
}

fn zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

/// Reads the frame that begins here; `next` is the number that it must have, if that is known.
pub(super) fn parse(segment: &[u8], at: usize, salt: u64, next: Option<u64>) -> Parsed<'_> {
    let rest = &segment[at..];
    let Some(found) = head(rest, salt) else { return headless(segment, at, salt) };
    let Head { length, crc, number } = found;
    if let Some(next) = next
        && next != number
    {
        return Parsed::Damaged(format!("frame {number} is where frame {next} must be"));
    }
    let size = size(length);
    let Some(frame) = rest.get(..size) else {
        return Parsed::Damaged(format!("frame {number} does not fit into its segment"));
    };
    let (body, tail) = frame[HEAD..].split_at(length);
    let found = crc32fast::hash(body);
    if found == crc && tail.starts_with(&END) {
        return Parsed::Frame { number, body, end: at + size };
    }
    let damage = || Parsed::Damaged(format!("the checksum of frame {number} is {found:08x} instead of {crc:08x}"));
    match zero(&rest[size..]) && torn(frame, at, length) {
        true => Parsed::Torn,
        false => damage(),
    }
}

/// Whether the last byte of the end mark, or one of the frame's sectors, has never been written.
fn torn(frame: &[u8], at: usize, length: usize) -> bool {
    let first = (SECTOR - at % SECTOR).min(frame.len());
    let (first, others) = frame.split_at(first);
    frame[HEAD + length + END.len() - 1] == 0 || zero(first) || others.chunks(SECTOR).any(zero)
}

/// Decides what it means that there is no head.
fn headless(segment: &[u8], at: usize, salt: u64) -> Parsed<'_> {
    let (here, after) = segment[at..].split_at(HEAD.min(segment.len() - at));
    let written = after.iter().position(|byte| *byte != 0);
    let Some(written) = written else {
        // A head is cut off when nothing follows it: a body never ends with zeros.
        return if zero(here) { Parsed::Nothing } else { Parsed::Torn };
    };
    if let Some(later) = (0..after.len()).step_by(HEAD).find_map(|place| head(&after[place..], salt)) {
        return Parsed::Damaged(format!("frame {} follows bytes that are no frame", later.number));
    }
    let same_sector = at / SECTOR == (at + HEAD + written) / SECTOR;
    match zero(here) && !same_sector {
        true => Parsed::Torn,
        false => Parsed::Damaged("there is no frame, but there was one".to_owned()),
    }
}
