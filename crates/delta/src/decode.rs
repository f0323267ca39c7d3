//! Rebuilds a target from its base and a difference, which is untrusted. Needs about 5 MiB whatever the input.

use crate::piece::{Header, read_dictionary};
use crate::{Base, MAX_DICTIONARY_BYTES, WINDOW_LOG};
use std::io::{self, BufRead, Read as _, Write};
use std::{error, fmt};
use zstd::stream::read::Decoder;

/// Bytes decompressed and written at a time.
const BUFFER_BYTES: usize = 64 * 1024;

/// Why a target cannot be rebuilt.
#[derive(Debug)]
pub enum DecodeError {
    /// The base is unreadable, or differs from the encoder's, where the next piece refers to it. Nothing of that piece
    /// has been written.
    DamagedBase,
    /// The difference is malformed.
    Invalid(&'static str),
    /// Reading, decompressing or writing has failed.
    Io(io::Error),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DamagedBase => f.write_str("the older version is damaged"),
            Self::Invalid(reason) => write!(f, "invalid difference: {reason}"),
            Self::Io(error) => error.fmt(f),
        }
    }
}

impl error::Error for DecodeError {}

/// Receives the target.
pub trait Output: Write {
    /// Takes a whole piece, which equals the base from `in_base` on.
    ///
    /// # Errors
    /// If writing fails.
    fn write_copy(&mut self, piece: &[u8], in_base: u64) -> io::Result<()> {
        let _ = in_base;
        self.write_all(piece)
    }
}

impl Output for Vec<u8> {}

impl Output for &mut dyn Write {}

/// Writes the target from `offset` on, until `input` ends. Bytes are written as they are decoded, so an interrupted
/// transfer can resume from the length of the output. The caller verifies the result.
///
/// # Errors
/// See [`DecodeError`].
pub fn decode(input: impl BufRead, base: &dyn Base, offset: u64, out: &mut impl Output) -> Result<(), DecodeError> {
    decode_pieces(input, base, offset, out, |header, dictionary| crc32fast::hash(dictionary) == header.dictionary_crc)
}

/// Like [`decode`], for the output of [`encode_upload`](crate::encode_upload), which has no checksums of the base.
///
/// # Errors
/// See [`DecodeError`].
pub fn decode_upload(input: impl BufRead, base: &dyn Base, mut out: &mut dyn Write) -> Result<(), DecodeError> {
    decode_pieces(input, base, 0, &mut out, |_, _| true)
}

fn decode_pieces(
    mut input: impl BufRead,
    base: &dyn Base,
    mut offset: u64,
    out: &mut impl Output,
    is_intact: fn(&Header, &[u8]) -> bool,
) -> Result<(), DecodeError> {
    let mut dictionary = Vec::with_capacity(MAX_DICTIONARY_BYTES);
    while !input.fill_buf().map_err(DecodeError::Io)?.is_empty() {
        let header = Header::read(&mut input)?;
        let skipped = match offset.checked_sub(header.start as u64) {
            Some(skipped) if skipped < header.size as u64 => skipped,
            _ => return Err(DecodeError::Invalid("a piece is out of order")),
        };
        let is_read = read_dictionary(base, &header.ranges, &mut dictionary).is_ok();
        if !is_read || !is_intact(&header, &dictionary) {
            return Err(DecodeError::DamagedBase);
        }
        if header.payload_size > 0 {
            decompress(&mut input, &header, &dictionary, skipped, out).map_err(DecodeError::Io)?;
        } else if let ([range], 0) = (&header.ranges[..], skipped) {
            out.write_copy(&dictionary, range.start as u64).map_err(DecodeError::Io)?;
        } else {
            out.write_all(&dictionary[skipped as usize..]).map_err(DecodeError::Io)?;
        }
        offset += header.size as u64 - skipped;
    }
    Ok(())
}

/// Decompresses a piece's payload, and writes all but its first `skipped` bytes.
fn decompress(
    input: impl BufRead,
    header: &Header,
    dictionary: &[u8],
    skipped: u64,
    out: &mut impl Write,
) -> io::Result<()> {
    let prefix = if header.is_subtracted { &[] } else { dictionary };
    let mut decoder = Decoder::with_ref_prefix(input.take(header.payload_size as u64), prefix)?.single_frame();
    decoder.window_log_max(WINDOW_LOG)?;
    let mut size = io::copy(&mut decoder.by_ref().take(skipped), &mut io::sink())? as usize;
    let mut buffer = vec![0; BUFFER_BYTES];
    while size < header.size {
        let count = decoder.read(&mut buffer[..BUFFER_BYTES.min(header.size - size)])?;
        if count == 0 {
            break;
        }
        if header.is_subtracted {
            for (byte, old) in buffer[..count].iter_mut().zip(&dictionary[size..]) {
                *byte = byte.wrapping_add(*old);
            }
        }
        out.write_all(&buffer[..count])?;
        size += count;
    }
    if size != header.size || decoder.read(&mut [0])? != 0 || decoder.finish().limit() != 0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a piece differs in size from its header"));
    }
    Ok(())
}
