//! Receives what callers and other nodes send into a file, within limits.

use longshore_storage::DiskSpace;
use longshore_wire::{Code, Failure};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

/// A sender that sends nothing for this long is gone.
const IDLE: Duration = Duration::from_secs(30);
/// Bytes read at a time.
pub(super) const CHUNK: usize = 128 * 1024;
/// Memory for one upload: the rest goes to the disk.
pub(crate) const UPLOAD: usize = 2 * CHUNK;

/// What is received.
pub(super) struct Upload<'a> {
    /// Its name in errors, such as `archive`.
    pub(super) what: &'static str,
    /// Its longest length.
    pub(super) most: u64,
    /// It never takes more of this disk than it leaves free, so that the log always has space.
    pub(super) disk: &'a DiskSpace,
}

impl Upload<'_> {
    /// Receives it into a new file, and syncs that. `each` sees all bytes. Returns the file, and how long it is.
    ///
    /// # Errors
    /// [`Code::TooLarge`], [`Code::NoSpace`], [`Code::Timeout`], [`Code::Corrupt`] when the upload breaks off, [`Code::Internal`]
    /// when the disk fails.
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
            let silent = |_| Failure::new(Code::Timeout, format!("the {what}'s sender is silent; send it again"));
            let read = tokio::time::timeout(IDLE, reader.read(&mut buffer)).await.map_err(silent)?;
            let count = read.map_err(|error| self.broken(&error))?;
            if count == 0 {
                break;
            }
            total += count as u64;
            if total > *most {
                return Err(Failure::new(Code::TooLarge, format!("the {what} is over the limit of {most} bytes")));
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
                Failure::new(Code::Corrupt, format!("the {}'s upload broke off: {error}; send it again", self.what))
            }
        }
    }
}

/// A file that has been received. Removed when dropped, unless it was renamed.
#[derive(Debug)]
pub(crate) struct Incoming {
    path: PathBuf,
}

impl Incoming {
    /// Takes charge of a file that is about to be written.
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
                tracing::warn!(path = %self.path.display(), %error, "a received file stays on the disk");
            }
            _ => (),
        }
    }
}

/// A failure of the disk.
pub(super) fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("{}: {error}", path.display()))
}
