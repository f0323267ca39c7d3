//! Errors of the Raft log.

use std::path::PathBuf;

/// An error of the Raft log. It is `Clone` because all writers in a batch receive the same error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// A file cannot be opened, read, written or synced.
    #[error("{}: {operation} the Raft log failed: {cause}; check the disk, then restart the node", path.display())]
    Io { path: PathBuf, operation: &'static str, cause: String },
    /// There is no space for the next segment, and nothing was written. Changes wait for space, and fail with this
    /// error only if the log is closed in the meantime.
    #[error("{}: no disk space for the next segment of the Raft log: {cause}; free some space there", path.display())]
    NoSpace { path: PathBuf, cause: String },
    /// Stored data differs from what was written.
    #[error("{}: {part} is corrupt: {reason}", path.display())]
    Corrupt {
        path: PathBuf,
        /// The corrupt part, such as "the segment header".
        part: String,
        reason: String,
    },
    /// The log is intact, but was written by a release with a different format.
    #[error(
        "{}: the Raft log has format {found}, this release reads format {supported}; start the release of longshore that wrote it",
        path.display()
    )]
    Format {
        path: PathBuf,
        /// The format version of the file.
        found: u32,
        /// The format version that this release reads.
        supported: u32,
    },
    /// An appended entry does not directly follow the last one.
    #[error("{}: cannot append entry {appended} to the Raft log, whose last entry is {last}; this is a bug in Longshore", path.display())]
    Gap {
        path: PathBuf,
        /// The index of the last entry in the log.
        last: u64,
        /// The index of the appended entry.
        appended: u64,
    },
    /// The log has been closed, and accepts no more changes.
    #[error("the Raft log is closed")]
    Closed,
}
