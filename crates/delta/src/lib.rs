//! Encodes a file, the *target*, as its difference from an older version, the *base*
//! (docs/internals/decisions/0038-differences.md).
//!
//! A difference is a sequence of independent pieces. Each names some ranges of the base, and holds up to 1 MiB of the
//! target, compressed with those ranges as the dictionary, or after subtracting them. The ranges are found by content, so data that has moved
//! still matches. An encoder that lacks the base works from its [`Signature`]. All I/O is blocking.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod align;
mod decode;
mod encode;
mod index;
mod part;
mod piece;
mod signature;
mod upload;

pub use decode::{DecodeError, Output, decode, decode_upload};
pub use encode::{encode_piece, encode_plain_piece, trim_piece};
pub use index::{Index, Sketch};
pub use part::Part;
pub use signature::Signature;
pub use upload::encode_upload;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The most bytes of the target in one piece.
pub const PIECE_BYTES: usize = 1 << 20;
/// The largest base. An anchor of its index has 33 bits for the offset.
const MAX_FILE_BYTES: usize = 1 << 33;
/// The most bytes of the base that one piece refers to. This bounds the decoder's memory.
const MAX_DICTIONARY_BYTES: usize = 3 << 20;
/// Base-2 logarithm of Zstandard's window, which covers a dictionary and a piece.
const WINDOW_LOG: u32 = 22;

/// Random access to a base.
pub trait Base {
    /// Fills `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// If the base ends earlier, or cannot be read.
    fn read_into(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl Base for File {
    fn read_into(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

impl Base for Vec<u8> {
    fn read_into(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let bytes = usize::try_from(offset).ok().and_then(|start| self.get(start..)?.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
