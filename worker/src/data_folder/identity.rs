//! The files without which the cluster would not recognize this worker. Each is stored twice, so that one damaged file is repaired
//! from the other.

use super::{DataFolder, replace};
use crate::error::StartError;
use longshore_wire::NodeId;
use std::fs;
use std::path::{Path, PathBuf};
use ulid::Ulid;
use zeroize::Zeroizing;

const NODE_ID: &str = "node-id";

impl DataFolder {
    /// The node's id, made at the first start.
    pub(crate) fn node_id(&self) -> Result<NodeId, StartError> {
        let path = self.root().join(NODE_ID);
        if let Some(id) = stored_node_id(self.root()) {
            repair(&path, format!("{id}\n").as_bytes());
            return Ok(id);
        }
        if path.exists() {
            tracing::error!(file = %path.display(), "the node id and its copy are damaged; registering as a new worker");
            set_aside(&path);
        }
        let id = NodeId::from(Ulid::generate());
        let text = format!("{id}\n");
        replace(&path, text.as_bytes()).map_err(|source| StartError::Folder { path: path.clone(), source })?;
        repair(&path, text.as_bytes());
        Ok(id)
    }
}

/// The id of the worker that uses this data directory, if it has one.
pub fn stored_node_id(data_dir: &Path) -> Option<NodeId> {
    // Operators delete the file to make a cloned machine a new worker, so the copy only replaces a damaged one.
    let path = Some(data_dir.join(NODE_ID)).filter(|path| !matches!(path.try_exists(), Ok(false)))?;
    both_copies(&path).iter().find_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok())
}

/// A file and its copy.
pub(crate) fn both_copies(path: &Path) -> [PathBuf; 2] {
    [path.to_owned(), path.with_extension("copy")]
}

/// Rewrites a file and its copy where they differ from `content`. A full disk must not stop the worker, so a failure is only logged.
pub(crate) fn repair(path: &Path, content: &[u8]) {
    for path in both_copies(path) {
        if !fs::read(&path).map(Zeroizing::new).is_ok_and(|found| *found == content)
            && let Err(error) = replace(&path, content)
        {
            tracing::warn!(file = %path.display(), %error, "cannot write this file; trying again at the next start");
        }
    }
}

/// Keeps a damaged file for inspection. If that fails, the next write replaces it.
pub(crate) fn set_aside(path: &Path) {
    let _ = fs::rename(path, path.with_extension("damaged"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_node_id_is_repaired_and_a_deleted_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataFolder::open(dir.path()).unwrap();
        let (id, files) = (folder.node_id().unwrap(), both_copies(&dir.path().join(NODE_ID)));
        for damage in [&b""[..], &[0; 27], &[0xff; 27], b"01ARZ"] {
            for file in &files {
                fs::write(file, damage).unwrap();
                assert_eq!(folder.node_id().unwrap(), id);
            }
        }
        fs::remove_file(&files[0]).unwrap();
        let new = folder.node_id().unwrap();
        assert_ne!(new, id);
        files.iter().for_each(|file| fs::write(file, "").unwrap());
        assert_ne!(folder.node_id().unwrap(), new, "the worker starts all the same");
    }
}
