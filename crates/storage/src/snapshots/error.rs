//! Errors of snapshot files.

use longshore_state::snapshot::SnapshotError;
use std::io;
use std::path::{Path, PathBuf};

/// An error reading or writing a snapshot file.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotFileError {
    /// A file or directory cannot be read or written.
    #[error("{}: {operation} failed: {cause}; check the disk, then restart the node", path.display())]
    Io { path: PathBuf, operation: &'static str, cause: io::Error },
    /// The snapshot is corrupt, or was written by an incompatible release.
    #[error("{}: {cause}", path.display())]
    Snapshot { path: PathBuf, cause: SnapshotError },
    /// The snapshot's metadata cannot be decoded, or is not what was expected.
    #[error("{}: the snapshot metadata is corrupt: {reason}", path.display())]
    InvalidMetadata { path: PathBuf, reason: String },
}

impl SnapshotFileError {
    /// Whether the file is corrupt, as opposed to an I/O error or an incompatible release.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Snapshot { cause, .. } => matches!(
                cause,
                SnapshotError::Truncated { .. }
                    | SnapshotError::Magic
                    | SnapshotError::Corrupt { .. }
                    | SnapshotError::Count { .. }
            ),
            Self::InvalidMetadata { .. } => true,
            Self::Io { .. } => false,
        }
    }

    /// Whether the file was written by a release whose format this one cannot read.
    pub fn is_incompatible_release(&self) -> bool {
        let Self::Snapshot { cause, .. } = self else { return false };
        matches!(cause, SnapshotError::TooNew(_) | SnapshotError::Format { .. } | SnapshotError::Record { .. })
    }

    /// Converts to an I/O error, preserving the kind of the underlying one.
    pub fn into_io(self) -> io::Error {
        let kind = if let Self::Io { cause, .. } = &self { cause.kind() } else { io::ErrorKind::Other };
        io::Error::new(kind, self)
    }

    /// Returns a function for `map_err` that adds the path and the operation to an I/O error.
    pub(super) fn io(path: &Path, operation: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::Io { path: path.to_owned(), operation, cause }
    }
}
