//! What can go wrong with the log file.

use std::path::PathBuf;

/// A fault of the log. Cloneable, since everybody who waits for the same commit gets it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The file cannot be opened, read, written or synced.
    #[error("{}: {doing} the Raft log failed: {cause}; check the disk, then start the node again", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What was tried.
        doing: &'static str,
        /// The cause.
        cause: String,
    },
    /// The disk has no room for the next segment. Nothing was written. Changes wait for room; they fail with this only
    /// when the log is closed meanwhile.
    #[error("{}: the disk has no room for the next segment of the Raft log: {cause}; make room there", path.display())]
    NoSpace {
        /// The segment's file.
        path: PathBuf,
        /// The cause.
        cause: String,
    },
    /// A stored value is not what was written.
    #[error("{}: {what} is damaged: {why}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Which value.
        what: String,
        /// How it shows.
        why: String,
    },
    /// The log is intact, but another release wrote it.
    #[error(
        "{}: the Raft log has format {found}, this release reads format {known}; start the release of longshore that wrote it",
        path.display()
    )]
    Format {
        /// The file.
        path: PathBuf,
        /// The format of the file.
        found: u32,
        /// The format that this release reads.
        known: u32,
    },
    /// Entries that do not follow on the last one.
    #[error("{}: entry {got} cannot follow entry {last}; this is a bug in Longshore", path.display())]
    Gap {
        /// The file.
        path: PathBuf,
        /// The last entry.
        last: u64,
        /// The entry that was to be appended.
        got: u64,
    },
    /// The log has been closed.
    #[error("the Raft log is closed")]
    Closed,
}
