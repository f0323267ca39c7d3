//! Computes the SHA-256 of a stream while it is read or written.

use longshore_wire::Digest;
use sha2::{Digest as _, Sha256};
use std::io::{self, BufReader, Read, Write};

/// With `io::copy`'s own 8 KiB, the system calls take longer than the hashing.
const BUFFER_BYTES: u64 = 256 * 1024;

/// Prepares a reader of about `size` bytes for `io::copy`.
pub(crate) fn buffered<R: Read>(reader: R, size: u64) -> BufReader<R> {
    BufReader::with_capacity(size.saturating_add(1).min(BUFFER_BYTES) as usize, reader)
}

/// A reader or writer that hashes and counts the bytes that pass through it.
pub struct Hashing<T> {
    inner: T,
    hash: Sha256,
    /// The number of bytes hashed so far.
    count: u64,
}

impl<T> Hashing<T> {
    pub fn new(inner: T) -> Self {
        Self { inner, hash: Sha256::new(), count: 0 }
    }

    /// The number of bytes read or written so far.
    pub fn count(&self) -> u64 {
        self.count
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        &mut self.inner
    }

    /// Returns the digest and the byte count. Does not flush a writer.
    pub fn finish(self) -> (Digest, u64) {
        (Digest(self.hash.finalize().into()), self.count)
    }

    /// Adds `bytes` to the hash and the byte count.
    fn update(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
        self.count += bytes.len() as u64;
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.update(&buffer[..count]);
        Ok(count)
    }
}

impl<W: Write> Write for Hashing<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(buffer)?;
        self.update(&buffer[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
