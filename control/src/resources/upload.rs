//! Receives an upload from a caller or another node into a temporary file, within size and disk limits.

use longshore_storage::DiskSpace;
use longshore_wire::{Code, Failure};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

/// An upload fails if the sender sends nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes read at a time.
pub(super) const CHUNK_BYTES: usize = 128 * 1024;
/// The memory that one upload needs. The rest of its data is on disk.
pub(crate) const UPLOAD_MEMORY_BYTES: usize = 2 * CHUNK_BYTES;

/// The limits of one upload.
pub(super) struct Upload<'a> {
    /// The noun that error messages use for the upload, such as `archive`.
    pub(super) kind: &'static str,
    pub(super) max_bytes: u64,
    /// An upload never uses more disk space than it leaves free, so that the Raft log always has space.
    pub(super) disk: &'a DiskSpace,
}

impl Upload<'_> {
    /// Writes the upload to a new file and syncs it. Passes every chunk to `on_chunk`, which may reject it. Returns
    /// the file and its size.
    ///
    /// # Errors
    /// [`Code::TooLarge`], [`Code::NoSpace`] or [`Code::Timeout`]; [`Code::Corrupt`] if the upload is interrupted, and
    /// [`Code::Internal`] for a disk error.
    pub(super) async fn receive(
        &self,
        reader: impl AsyncRead + Unpin,
        path: PathBuf,
        on_chunk: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<(TempFile, u64), Failure> {
        let incoming = TempFile { path };
        let path = &incoming.path;
        let mut file = tokio::fs::File::create_new(path).await.map_err(|error| disk_failure(path, &error))?;
        let total_bytes = self.copy(reader, (&mut file, path), 0, on_chunk).await?;
        file.sync_all().await.map_err(|error| disk_failure(path, &error))?;
        Ok((incoming, total_bytes))
    }

    /// Continues an upload that has `total_bytes` so far, and returns the new total.
    pub(super) async fn copy(
        &self,
        mut reader: impl AsyncRead + Unpin,
        (file, path): (&mut tokio::fs::File, &Path),
        mut total_bytes: u64,
        mut on_chunk: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<u64, Failure> {
        let kind = self.kind;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let timed_out = |_| {
                Failure::new(
                    Code::Timeout,
                    format!("the {kind} upload timed out: no data from the sender; send it again"),
                )
            };
            let read = tokio::time::timeout(READ_TIMEOUT, reader.read(&mut buffer)).await.map_err(timed_out)?;
            let count = read.map_err(|error| self.interrupted_failure(&error))?;
            if count == 0 {
                break;
            }
            total_bytes += count as u64;
            self.check_size(total_bytes)?;
            on_chunk(&buffer[..count])?;
            file.write_all(&buffer[..count]).await.map_err(|error| disk_failure(path, &error))?;
        }
        file.flush().await.map_err(|error| disk_failure(path, &error))?;
        Ok(total_bytes)
    }

    pub(super) fn check_size(&self, total_bytes: u64) -> Result<(), Failure> {
        let Self { kind, max_bytes, disk } = self;
        if total_bytes > *max_bytes {
            return Err(Failure::new(Code::TooLarge, format!("the {kind} exceeds the limit of {max_bytes} bytes")));
        }
        if disk.fits(total_bytes) { Ok(()) } else { Err(self.no_space_failure(total_bytes)) }
    }

    fn no_space_failure(&self, total_bytes: u64) -> Failure {
        let message = format!(
            "this control node's disk has too little space for a new {} of {total_bytes} bytes or more; free some space, or use another control node",
            self.kind
        );
        Failure::new(Code::NoSpace, message)
    }

    fn interrupted_failure(&self, error: &io::Error) -> Failure {
        match longshore_transport::stream_failure(error) {
            Some(failure) => failure.clone(),
            None => {
                Failure::new(Code::Corrupt, format!("the {} upload was interrupted: {error}; send it again", self.kind))
            }
        }
    }
}

/// A temporary file. It is removed on drop, unless it has been renamed.
#[derive(Debug)]
pub(crate) struct TempFile {
    path: PathBuf,
}

impl TempFile {
    /// Takes ownership of a path that is about to be written.
    pub(super) const fn new(path: PathBuf) -> Self {
        Self { path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %self.path.display(), %error, "failed to remove a temporary file");
            }
            _ => (),
        }
    }
}

/// Converts an IO error on `path` into an internal failure.
pub(super) fn disk_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("{}: {error}", path.display()))
}
