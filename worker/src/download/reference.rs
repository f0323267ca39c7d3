//! Keeps the unchanged pieces of an archive out of its partial download.
//!
//! Such a piece is a hole that ends with a reference to an unpacked archive, so the file's length is still the progress:
//!
//! ```text
//! hole │ the download's digest (32) │ the base's digest (32) │ the offset in the base (8, big-endian)
//! ```
//!
//! No file contains its own SHA-256, so no content can be mistaken for a reference.

use super::LocalBase;
use longshore_delta::{Base, PIECE_BYTES};
use longshore_wire::Digest;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;

const REFERENCE_BYTES: usize = 72;
/// The size of the hole before a reference.
pub(super) const HOLE_BYTES: u64 = (PIECE_BYTES - REFERENCE_BYTES) as u64;

pub(super) fn encode(download: Digest, base: Digest, in_base: u64) -> Vec<u8> {
    [&download.0[..], &base.0, &in_base.to_be_bytes()].concat()
}

/// Reads a download in order, with the pieces that it refers to.
pub(super) struct Resolver {
    download: Digest,
    bases: Vec<LocalBase>,
    opened: Option<(Digest, Box<dyn Base>)>,
    /// What the current piece refers to.
    reference: Option<(Digest, u64)>,
}

impl Resolver {
    pub(super) const fn new(download: Digest, bases: Vec<LocalBase>) -> Self {
        Self { download, bases, opened: None, reference: None }
    }

    /// The download appears to end where its base is gone, so that it counts as corrupt and is fetched again.
    pub(super) fn read_at(&mut self, file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let in_piece = offset % PIECE_BYTES as u64;
        let count = buffer.len().min(PIECE_BYTES - in_piece as usize);
        if in_piece == 0 {
            self.reference = self.find(file, offset)?;
        }
        let Some((digest, in_base)) = self.reference else {
            return file.read_at(&mut buffer[..count], offset);
        };
        let read = self.open(digest).map(|base| base.read_into(&mut buffer[..count], in_base + in_piece));
        Ok(if matches!(read, Some(Ok(()))) { count } else { 0 })
    }

    fn find(&self, file: &File, piece_start: u64) -> io::Result<Option<(Digest, u64)>> {
        let mut bytes = [0; REFERENCE_BYTES];
        match file.read_exact_at(&mut bytes, piece_start + HOLE_BYTES) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            result => result?,
        }
        let parse = || {
            let (base, in_base) = bytes.strip_prefix(&self.download.0)?.split_first_chunk()?;
            Some((Digest(*base), u64::from_be_bytes(in_base.try_into().ok()?)))
        };
        Ok(parse())
    }

    fn open(&mut self, digest: Digest) -> Option<&dyn Base> {
        if self.opened.as_ref().is_none_or(|(opened, _)| *opened != digest) {
            let base = self.bases.iter().find(|base| base.digest == digest)?;
            self.opened = Some((digest, (base.open)(base.path.clone()).ok()?));
        }
        self.opened.as_ref().map(|(_, base)| &**base)
    }
}
