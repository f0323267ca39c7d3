//! Receives an upload from a caller or another node into a temporary file, within size and disk limits.

use longshore_storage::DiskSpace;
use longshore_wire::{Code, Failure};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

/// An upload fails if the sender sends nothing for this long.
const IDLE: Duration = Duration::from_secs(30);
/// Bytes read at a time.
pub(super) const CHUNK: usize = 128 * 1024;
/// The memory that one upload needs. The rest of its data is on disk.
pub(crate) const UPLOAD: usize = 2 * CHUNK;

/// The limits of one upload.
pub(super) struct Upload<'a> {
    /// The noun that error messages use for the upload, such as `archive`.
    pub(super) what: &'static str,
    pub(super) most: u64,
    /// An upload never uses more disk space than it leaves free, so that the Raft log always has space.
    pub(super) disk: &'a DiskSpace,
}

impl Upload<'_> {
    /// Writes the upload to a new file and syncs it. Passes every chunk to `on_chunk`. Returns the file and its size.
    ///
    /// # Errors
    /// [`Code::TooLarge`], [`Code::NoSpace`] or [`Code::Timeout`]; [`Code::Corrupt`] if the upload is interrupted, and
    /// [`Code::Internal`] for a disk error.
    pub(super) async fn receive(
        &self,
        mut reader: impl AsyncRead + Unpin,
        path: PathBuf,
        mut each: impl FnMut(&[u8]),
    ) -> Result<(Incoming, u64), Failure> {
        let Self { what, most, disk } = self;
        let incoming = Incoming { path };
        let path = &incoming.path;
        let mut file = tokio::fs::File::create_new(path).await.map_err(|error| failed(path, &error))?;
        let mut buffer = vec![0; CHUNK];
        let mut total = 0_u64;
        loop {
            let timed_out = |_| {
                Failure::new(
                    Code::Timeout,
                    format!("the {what} upload timed out: no data from the sender; send it again"),
                )
            };
            let read = tokio::time::timeout(IDLE, reader.read(&mut buffer)).await.map_err(timed_out)?;
            let count = read.map_err(|error| self.broken(&error))?;
            if count == 0 {
                break;
            }
            total += count as u64;
            if total > *most {
                return Err(Failure::new(Code::TooLarge, format!("the {what} exceeds the limit of {most} bytes")));
            }
            if !disk.fits(total) {
                return Err(self.no_space(total));
            }
            each(&buffer[..count]);
            file.write_all(&buffer[..count]).await.map_err(|error| failed(path, &error))?;
        }
        file.sync_all().await.map_err(|error| failed(path, &error))?;
        Ok((incoming, total))
    }

    fn no_space(&self, total: u64) -> Failure {
        let message = format!(
            "this control node's disk has too little space for a new {} of {total} bytes or more; free some, or use another control node",
            self.what
        );
        Failure::new(Code::NoSpace, message)
    }

    fn broken(&self, error: &io::Error) -> Failure {
        match longshore_transport::failure_of(error) {
            Some(failure) => failure.clone(),
            None => {
                Failure::new(Code::Corrupt, format!("the {} upload was interrupted: {error}; send it again", self.what))
            }
        }
    }
}

/// A temporary file. It is removed on drop, unless it has been renamed.
#[derive(Debug)]
pub(crate) struct Incoming {
    path: PathBuf,
}

impl Incoming {
    /// Takes ownership of a path that is about to be written.
    pub(super) const fn at(path: PathBuf) -> Self {
        Self { path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Incoming {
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
pub(super) fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("{}: {error}", path.display()))
}
