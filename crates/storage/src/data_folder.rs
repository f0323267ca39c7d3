//! The data directory: the node's id, and a lock against a second process.
//!
//! A node is who its directory says: the id is made once and kept. A copied directory would be a second voter with the first
//! one's name, so a directory is locked while a process uses it. Must never replace an id that is there but unreadable.

use crate::durable;
use crate::file_lock::FileLock;
use crate::founding::{self, FoundingError};
use crate::layout::{LOCK, NODE_ID};
use longshore_wire::NodeId;
use std::fs::{self, DirBuilder, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use ulid::Ulid;

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// Another process uses it.
    #[error("{}: another process uses this data directory; stop it, or give this node a directory of its own", path.display())]
    Taken {
        /// The directory.
        path: PathBuf,
    },
    /// The node id cannot be read.
    #[error("{}: this file should hold the node id, but {why}; restore it, or remove the whole data directory to start as a new node", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// How it shows.
        why: String,
    },
    /// A new group in it is not complete.
    #[error(transparent)]
    Founding(#[from] FoundingError),
    /// The directory cannot be used at all.
    #[error("{}: {doing} failed: {cause}; check the path and its permissions", path.display())]
    Io {
        /// The directory or file.
        path: PathBuf,
        /// What was tried.
        doing: &'static str,
        /// The cause.
        cause: io::Error,
    },
}

/// A data directory that belongs to this process until this is dropped.
#[derive(Debug)]
pub struct DataFolder {
    path: PathBuf,
    node: NodeId,
    _lock: FileLock,
}

impl DataFolder {
    /// Takes the directory, made when absent, and the node id in it, made when absent. Blocks for a few syncs.
    ///
    /// # Errors
    /// See [`FolderError`].
    pub fn open(path: &Path) -> Result<Self, FolderError> {
        let lock = lock(path)?;
        founding::finish(path)?;
        let file = path.join(NODE_ID);
        let node = match fs::read_to_string(&file) {
            Ok(text) => read_id(&text).map_err(|why| FolderError::Damaged { path: file, why })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let node = NodeId::from(Ulid::generate());
                durable::replace(path, NODE_ID, |file| writeln!(file, "{node}"))
                    .map_err(io(&file, "writing the node id"))?;
                node
            }
            Err(cause) => return Err(io(&file, "reading the node id")(cause)),
        };
        Ok(Self { path: path.to_owned(), node, _lock: lock })
    }

    /// Whose directory it is.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Makes the directory when it is absent, and takes it for this process until the lock is dropped. Blocks.
///
/// # Errors
/// See [`FolderError`].
pub(crate) fn lock(path: &Path) -> Result<FileLock, FolderError> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io(path, "creating the data directory"))?;
    let lock = OpenOptions::new().write(true).mode(0o600).create(true).truncate(false).open(path.join(LOCK));
    let lock = lock.map_err(io(path, "locking the data directory"))?;
    match FileLock::acquire(lock) {
        Ok(lock) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(FolderError::Taken { path: path.to_owned() }),
        Err(TryLockError::Error(cause)) => Err(io(path, "locking the data directory")(cause)),
    }
}

fn io(path: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> FolderError {
    let path = path.to_owned();
    move |cause| FolderError::Io { path, doing, cause }
}

fn read_id(text: &str) -> Result<NodeId, String> {
    match text.trim() {
        "" => Err("it is empty".to_owned()),
        id => id.parse().map_err(|error: longshore_wire::ids::IdError| error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_id_is_kept_and_the_folder_is_locked() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        let first = DataFolder::open(&path).unwrap();
        assert!(matches!(DataFolder::open(&path), Err(FolderError::Taken { .. })));
        let node = first.node();
        drop(first);
        assert_eq!(DataFolder::open(&path).unwrap().node(), node);
    }

    #[test]
    fn a_damaged_id_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(NODE_ID), "").unwrap();
        let error = DataFolder::open(folder.path()).unwrap_err();
        assert!(error.to_string().contains("it is empty"), "{error}");
    }
}
