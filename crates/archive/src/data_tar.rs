//! Ordinary tars of data directories, for `data save` and `data load`.
//!
//! Unlike an app's archive, such a tar has no manifest, and any tool may have made it. Symbolic links are stored and
//! created, but never followed. File owners are ignored: the files belong to the calling process.

mod comment;
mod compression;
mod extensions;
mod extents;
mod pack;
mod read;
#[cfg(test)]
mod tests;
mod unpack;

pub use compression::decompress;
pub use pack::pack;
pub use read::check;
pub use unpack::unpack;

use longshore_wire::{Code, Failure, shorten};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The disk space that is left for running tasks, or 5% of a disk where that is less.
const SPARE_BYTES: u64 = 64 << 20;
/// Error messages quote paths from the tar, which can have any length.
const MAX_MESSAGE_BYTES: usize = 1024;

/// Why a tar could not be packed or unpacked.
#[derive(Debug, thiserror::Error)]
pub enum TarError {
    #[error("the file is {0}; expected a tar, plain or compressed with gzip, xz or zstd")]
    NotATar(&'static str),
    #[error("the tar is truncated; copy or create it again")]
    Truncated,
    #[error("the tar is corrupt: {0}")]
    Corrupt(String),
    #[error("the tar's entry {path:?} {reason}")]
    InvalidEntry { path: PathBuf, reason: &'static str },
    #[error("cannot {action} {path:?}: {source}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
}

impl TarError {
    fn io(action: &'static str, path: &Path, source: impl Into<io::Error>) -> Self {
        Self::Io { action, path: path.to_owned(), source: source.into() }
    }

    fn invalid_entry(path: &Path, reason: &'static str) -> Self {
        Self::InvalidEntry { path: path.to_owned(), reason }
    }
}

impl From<TarError> for Failure {
    fn from(error: TarError) -> Self {
        let code = match &error {
            TarError::Io { source, .. } => match source.kind() {
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Code::NoSpace,
                _ => Code::Internal,
            },
            _ => Code::Invalid,
        };
        Self::new(code, shorten(error.to_string(), MAX_MESSAGE_BYTES))
    }
}

/// Checks that `bytes` more fit on the disk that holds `file`, and leave some space for running tasks.
///
/// # Errors
/// [`ErrorKind::StorageFull`] if they do not.
pub fn check_space(file: &File, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(file)?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    let needed = bytes.saturating_add(SPARE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 20));
    // ramfs and some FUSE file systems report no size at all.
    if free >= needed || disk.f_blocks == 0 {
        return Ok(());
    }
    let missing_mib = (needed - free).div_ceil(1 << 20);
    let message = format!("no space on the worker's disk: free {missing_mib} MiB or more (see `longshore data list`)");
    Err(io::Error::new(ErrorKind::StorageFull, message))
}
