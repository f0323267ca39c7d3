//! The reader that feeds the `tar` crate: it hashes the archive, enforces the size limit, and detects truncation.
//!
//! The `tar` crate treats EOF as the end of the archive. This reader makes EOF before the end-of-archive marker an
//! error.

use crate::{ArchiveError, Hashing};
use longshore_wire::Digest;
use std::io::{self, BufReader, ErrorKind, Read};

/// The tar block size. An archive ends with two blocks of zeros.
const BLOCK_BYTES: usize = 512;

/// A reader that hashes an archive, enforces its size limit, and treats EOF as truncation.
pub(crate) struct CheckedReader<R> {
    /// The archive stream, which is hashed as it is read.
    reader: Hashing<BufReader<R>>,
    /// The maximum archive size in bytes.
    limit: u64,
    /// The error of the last failed read. The `tar` crate passes on only its message.
    failure: Option<ArchiveError>,
}

impl<R: Read> CheckedReader<R> {
    /// Reads at most `limit` bytes.
    pub(crate) fn new(reader: R, limit: u64) -> Self {
        Self { reader: Hashing::new(BufReader::new(reader)), limit, failure: None }
    }

    /// Replaces the error in `result` with the read error that caused it, if there was one.
    pub(crate) fn with_root_cause<T>(&mut self, result: Result<T, ArchiveError>) -> Result<T, ArchiveError> {
        result.map_err(|error| self.failure.take().unwrap_or(error))
    }

    /// Reads everything after the first zero block of the end-of-archive marker, which must be a second block and then
    /// only zeros. Returns the digest and the size of the archive.
    pub(crate) fn finish(mut self) -> Result<(Digest, u64), ArchiveError> {
        let marker_offset = self.reader.count();
        let mut buffer = [0; BLOCK_BYTES];
        loop {
            let start = self.reader.count();
            let count = self.read_chunk(&mut buffer)?;
            if buffer[..count].iter().any(|byte| *byte != 0) {
                return Err(ArchiveError::TrailingGarbage(start));
            }
            if count == 0 {
                break;
            }
        }
        let (digest, size) = self.reader.finish();
        if size - marker_offset < BLOCK_BYTES as u64 {
            return Err(ArchiveError::Truncated(size));
        }
        Ok((digest, size))
    }

    /// Reads the next chunk, retrying on `EINTR`. Returns 0 at EOF.
    fn read_chunk(&mut self, buffer: &mut [u8]) -> Result<usize, ArchiveError> {
        let result = loop {
            match self.reader.read(buffer) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result,
            }
        };
        let count = result.map_err(|source| ArchiveError::io("archive", source))?;
        if self.reader.count() > self.limit {
            return Err(ArchiveError::TooLarge { what: "the archive".to_owned(), limit: self.limit });
        }
        Ok(count)
    }
}

impl<R: Read> Read for CheckedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let failure = match self.read_chunk(buffer) {
            Ok(0) => ArchiveError::Truncated(self.reader.count()),
            Ok(count) => return Ok(count),
            Err(failure) => failure,
        };
        let text = failure.to_string();
        self.failure = Some(failure);
        Err(io::Error::other(text))
    }
}
