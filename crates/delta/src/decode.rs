//! Rebuilds a target from its base and a difference, which is untrusted. Needs about 5 MiB whatever the input.

use crate::piece::{Header, read_dictionary};
use crate::{Base, MAX_DICTIONARY_BYTES, WINDOW_LOG};
use std::io::{self, BufRead, Read as _, Write};
use std::{error, fmt};
use zstd::stream::read::Decoder;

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

/// Writes the target from `offset` on, until `input` ends. Bytes are written as they are decoded, so an interrupted
/// transfer can resume from the length of the output. The caller verifies the result.
///
/// # Errors
/// See [`DecodeError`].
pub fn decode(
    mut input: impl BufRead,
    base: &dyn Base,
    mut offset: u64,
    out: &mut impl Write,
) -> Result<(), DecodeError> {
    let mut dictionary = Vec::with_capacity(MAX_DICTIONARY_BYTES);
    while !input.fill_buf().map_err(DecodeError::Io)?.is_empty() {
        let header = Header::read(&mut input)?;
        let skipped = match offset.checked_sub(header.start.into()) {
            Some(skipped) if skipped < header.size as u64 => skipped,
            _ => return Err(DecodeError::Invalid("a piece is out of order")),
        };
        let is_read = read_dictionary(base, &header.ranges, &mut dictionary).is_ok();
        if !is_read || crc32fast::hash(&dictionary) != header.dictionary_crc {
            return Err(DecodeError::DamagedBase);
        }
        if header.payload_size > 0 {
            decompress(&mut input, &header, &dictionary, skipped, out).map_err(DecodeError::Io)?;
        } else if dictionary.len() == header.size {
            out.write_all(&dictionary[skipped as usize..]).map_err(DecodeError::Io)?;
        } else {
            return Err(DecodeError::Invalid("a copied piece differs in size from its ranges"));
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
    let mut decoder = Decoder::with_ref_prefix(input.take(header.payload_size as u64), dictionary)?.single_frame();
    decoder.window_log_max(WINDOW_LOG)?;
    let mut size = io::copy(&mut decoder.by_ref().take(skipped), &mut io::sink())?;
    size += io::copy(&mut decoder.by_ref().take(header.size as u64 - skipped), out)?;
    if size != header.size as u64 || decoder.read(&mut [0])? != 0 || decoder.finish().limit() != 0 {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a piece differs in size from its header"));
    }
    Ok(())
}
