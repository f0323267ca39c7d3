//! What can go wrong with the files of snapshots.

use longshore_state::snapshot::SnapshotError;
use std::io;
use std::path::{Path, PathBuf};

/// A fault of a snapshot's file.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotFileError {
    /// A file or directory cannot be read or written.
    #[error("{}: {doing} failed: {cause}; check the disk, then start the node again", path.display())]
    Io {
        /// Which.
        path: PathBuf,
        /// What was tried.
        doing: &'static str,
        /// The cause.
        cause: io::Error,
    },
    /// A snapshot is not what was written, or another release wrote it.
    #[error("{}: {cause}", path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// How it shows.
        cause: SnapshotError,
    },
    /// A snapshot's description of itself cannot be read.
    #[error("{}: the snapshot's description is damaged: {why}", path.display())]
    Meta {
        /// The file.
        path: PathBuf,
        /// How it shows.
        why: String,
    },
}

impl SnapshotFileError {
    /// Whether a file is not what was written, as against one that cannot be read now or by this release.
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Snapshot { cause, .. } => matches!(
                cause,
                SnapshotError::Truncated { .. }
                    | SnapshotError::Magic
                    | SnapshotError::Damaged { .. }
                    | SnapshotError::Count { .. }
            ),
            Self::Meta { .. } => true,
            Self::Io { .. } => false,
        }
    }

    /// Whether another release wrote the file, and this one cannot read it.
    pub fn is_of_other_release(&self) -> bool {
        let Self::Snapshot { cause, .. } = self else { return false };
        matches!(cause, SnapshotError::TooNew(_) | SnapshotError::Format { .. } | SnapshotError::Record { .. })
    }

    /// The same as an IO error; the kind of the cause stays.
    pub fn into_io(self) -> io::Error {
        let kind = if let Self::Io { cause, .. } = &self { cause.kind() } else { io::ErrorKind::Other };
        io::Error::new(kind, self)
    }

    pub(super) fn io(path: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::Io { path: path.to_owned(), doing, cause }
    }
}
