//! Ordinary tars of data directories, for `data save` and `data load`.
//!
//! Unlike an app's archive, such a tar has no manifest, and any tool may have made it. Symbolic links are stored and
//! created, but never followed. File owners are ignored: the files belong to the calling process.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only workers pack and unpack; the client checks"))]

mod comment;
mod compression;
mod extensions;
#[cfg(target_os = "linux")]
mod extents;
#[cfg(target_os = "linux")]
mod pack;
mod read;
mod sparse;
#[cfg(test)]
mod tests;
#[cfg(target_os = "linux")]
mod unpack;

pub use compression::decompress;
#[cfg(target_os = "linux")]
pub use pack::{Packing, pack};
pub use read::{Summary, check};
#[cfg(target_os = "linux")]
pub use unpack::{unpack, unpack_with_owners};

use crate::space::{Space, Usage};
use longshore_wire::{Code, Failure, shorten};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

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

/// Checks that a file of `bytes` fits on the disk that holds `file`, beside the reserve for apps' data.
fn check_space(file: &File, bytes: u64) -> io::Result<()> {
    Space::of(file)?.check(Usage::file(bytes))
}
