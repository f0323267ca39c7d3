//! A partially received snapshot. There is at most one, retained until it is installed or another transfer starts.
//!
//! The file name identifies the snapshot, so a transfer can resume after a restart. A partial file must never be
//! treated as a snapshot: once complete, it is read and verified before it is installed.

use super::{SnapshotFile, SnapshotFileError, SnapshotMetadata};
use crate::entry::Position;
use longshore_wire::NodeId;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

/// The suffix of partial snapshot files.
pub(super) const SUFFIX: &str = ".part";

/// Identifies the snapshot that a partial file belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartialSnapshotId {
    /// The sending node. The same state may be encoded differently on another node.
    pub sender: NodeId,
    /// The last entry applied in the snapshot.
    pub applied: Option<Position>,
    /// The size of the complete snapshot in bytes.
    pub size: u64,
    /// The modification time of the sender's file, which distinguishes files with the same state and size.
    pub stamp: u64,
}

impl PartialSnapshotId {
    pub fn file_name(&self) -> String {
        let (index, term) = self.applied.map_or((0, 0), |position| (position.index, position.term));
        format!("{index:020}-{term:020}-{}-{}-{}{SUFFIX}", self.sender, self.size, self.stamp)
    }
}

/// Parses the index of the last applied entry from a partial file's name.
pub(super) fn parse_index(name: &str) -> Option<u64> {
    name.strip_suffix(SUFFIX)?.split('-').next()?.parse().ok()
}

/// The part of a snapshot that has been received so far.
#[derive(Debug)]
pub struct PartialSnapshot {
    path: PathBuf,
    file: File,
    received_bytes: u64,
}

impl PartialSnapshot {
    pub(super) fn open(dir: &Path, id: &PartialSnapshotId) -> Result<Self, SnapshotFileError> {
        let path = dir.join(id.file_name());
        let opened = File::options().read(true).write(true).create(true).truncate(false).open(&path);
        let file = opened.map_err(SnapshotFileError::io(&path, "opening a partial snapshot"))?;
        let received_bytes = file.metadata().map_err(SnapshotFileError::io(&path, "reading a partial snapshot"))?.len();
        let mut partial = Self { path, file, received_bytes };
        if received_bytes > id.size {
            partial.clear()?;
        }
        Ok(partial)
    }

    pub fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Discards the received bytes.
    pub fn clear(&mut self) -> Result<(), SnapshotFileError> {
        self.file.set_len(0).map_err(SnapshotFileError::io(&self.path, "truncating a partial snapshot"))?;
        self.received_bytes = 0;
        Ok(())
    }

    /// Appends bytes without syncing; the install syncs its own copy. If the write fails, the file is removed to free
    /// its space.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotFileError> {
        self.file.write_all_at(bytes, self.received_bytes).map_err(|cause| {
            self.remove();
            SnapshotFileError::io(&self.path, "writing a partial snapshot")(cause)
        })?;
        self.received_bytes += u64::try_from(bytes.len()).unwrap_or(0);
        Ok(())
    }

    /// Reads and verifies the complete file. A corrupt file is removed, so that the next transfer starts over. Blocks,
    /// so do not call it on an async runtime thread.
    pub fn finish(&self, meta: &SnapshotMetadata) -> Result<SnapshotFile, SnapshotFileError> {
        let result = SnapshotFile::open(self.path.clone(), meta.clone()).and_then(SnapshotFile::verify);
        if result.as_ref().is_err_and(SnapshotFileError::is_corruption) {
            self.remove();
        }
        result
    }

    /// Unlinks the file. Open handles stay readable.
    pub fn remove(&self) {
        remove(&self.path);
    }
}

/// Removes a partial snapshot file. A failure is only logged.
pub(super) fn remove(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "failed to remove a partial snapshot");
        }
        _ => (),
    }
}
