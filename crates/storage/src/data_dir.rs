//! The data directory: the node id, and a lock that keeps other processes out.
//!
//! The node id is generated once and stored in the directory. Two processes using one directory would be two voters
//! with the same id, so the directory is locked while in use. An unreadable node id must never be replaced.

use crate::durable;
use crate::file_lock::FileLock;
use crate::layout::{LOCK_FILE, NODE_ID_FILE};
use crate::new_group::{self, NewGroupError};
use longshore_wire::NodeId;
use std::fs::{self, DirBuilder, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use ulid::Ulid;

/// An error opening a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error("{}: another process uses this data directory; stop it, or give this node a separate directory", path.display())]
    Locked { path: PathBuf },
    /// The node id file cannot be parsed.
    #[error("{}: invalid node id file: {reason}; restore the file, or move the whole data directory aside to start as a new node", path.display())]
    InvalidNodeId { path: PathBuf, reason: String },
    /// An interrupted restore or recovery could not be completed.
    #[error(transparent)]
    NewGroup(#[from] NewGroupError),
    #[error("{}: {operation} failed: {cause}; check the path and its permissions", path.display())]
    Io { path: PathBuf, operation: &'static str, cause: io::Error },
}

/// A data directory, locked by this process until the value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The id of the node that this directory belongs to.
    node: NodeId,
    _lock: FileLock,
}

impl DataDir {
    /// Locks the directory and reads the node id, creating both if they are missing. Blocks on file I/O.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let lock = lock(path)?;
        new_group::install_staged(path)?;
        let file = path.join(NODE_ID_FILE);
        let node = match fs::read_to_string(&file) {
            Ok(text) => parse_node_id(&text).map_err(|reason| DataDirError::InvalidNodeId { path: file, reason })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let node = NodeId::from(Ulid::generate());
                durable::replace_file(path, NODE_ID_FILE, |file| writeln!(file, "{node}"))
                    .map_err(io_error(&file, "writing the node id"))?;
                node
            }
            Err(cause) => return Err(io_error(&file, "reading the node id")(cause)),
        };
        Ok(Self { path: path.to_owned(), node, _lock: lock })
    }

    /// The id of the node that this directory belongs to.
    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Creates the directory if it is missing, and locks it until the returned lock is dropped. Blocks on file I/O.
///
/// # Errors
/// See [`DataDirError`].
pub(crate) fn lock(path: &Path) -> Result<FileLock, DataDirError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(io_error(path, "creating the data directory"))?;
    let opened = OpenOptions::new().write(true).mode(0o600).create(true).truncate(false).open(path.join(LOCK_FILE));
    let file = opened.map_err(io_error(path, "locking the data directory"))?;
    match FileLock::acquire(file) {
        Ok(lock) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(DataDirError::Locked { path: path.to_owned() }),
        Err(TryLockError::Error(cause)) => Err(io_error(path, "locking the data directory")(cause)),
    }
}

fn io_error(path: &Path, operation: &'static str) -> impl FnOnce(io::Error) -> DataDirError {
    let path = path.to_owned();
    move |cause| DataDirError::Io { path, operation, cause }
}

fn parse_node_id(text: &str) -> Result<NodeId, String> {
    match text.trim() {
        "" => Err("the file is empty".to_owned()),
        id => id.parse().map_err(|error: longshore_wire::ids::IdError| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_id_persists_and_dir_is_locked() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        let first = DataDir::open(&path).unwrap();
        assert!(matches!(DataDir::open(&path), Err(DataDirError::Locked { .. })));
        let node = first.node();
        drop(first);
        assert_eq!(DataDir::open(&path).unwrap().node(), node);
    }

    #[test]
    fn invalid_node_id_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(NODE_ID_FILE), "").unwrap();
        let error = DataDir::open(dir.path()).unwrap_err();
        assert!(error.to_string().contains("the file is empty"), "{error}");
    }
}
