//! The files that identify this worker to the cluster. Each is stored twice, so that a corrupt file can be repaired
//! from its backup copy.

use super::{DataDir, replace_file};
use crate::error::StartError;
use longshore_wire::NodeId;
use std::fs;
use std::path::{Path, PathBuf};
use ulid::Ulid;
use zeroize::Zeroizing;

const NODE_ID_FILE: &str = "node-id";

impl DataDir {
    /// Reads the node id, or generates it on the first start.
    pub(crate) fn node_id(&self) -> Result<NodeId, StartError> {
        let path = self.root().join(NODE_ID_FILE);
        if let Some(id) = stored_node_id(self.root()) {
            repair_copies(&path, format!("{id}\n").as_bytes());
            return Ok(id);
        }
        if path.exists() {
            tracing::error!(file = %path.display(), "the node id file and its backup copy are corrupt; registering as a new worker");
            quarantine_file(&path);
        }
        let id = NodeId::from(Ulid::generate());
        let text = format!("{id}\n");
        replace_file(&path, text.as_bytes()).map_err(|source| StartError::DataDir { path: path.clone(), source })?;
        repair_copies(&path, text.as_bytes());
        Ok(id)
    }
}

/// Reads the node id of the worker that uses this data directory, if it has one.
pub fn stored_node_id(data_dir: &Path) -> Option<NodeId> {
    // Operators delete the file to turn a cloned machine into a new worker, so the backup copy only replaces a corrupt
    // file, never a missing one.
    let path = data_dir.join(NODE_ID_FILE);
    if matches!(path.try_exists(), Ok(false)) {
        return None;
    }
    primary_and_backup(&path).iter().find_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok())
}

/// The paths of a file and of its backup copy.
pub(crate) fn primary_and_backup(path: &Path) -> [PathBuf; 2] {
    [path.to_owned(), path.with_extension("copy")]
}

/// Rewrites a file and its backup copy if they differ from `content`. A full disk must not stop the worker, so errors
/// are only logged.
pub(crate) fn repair_copies(path: &Path, content: &[u8]) {
    for path in primary_and_backup(path) {
        if !fs::read(&path).map(Zeroizing::new).is_ok_and(|stored| *stored == content)
            && let Err(error) = replace_file(&path, content)
        {
            tracing::warn!(file = %path.display(), %error, "cannot write identity file; will retry at the next start");
        }
    }
}

/// Renames a corrupt file to preserve it for inspection. If the rename fails, the next write overwrites the file.
pub(crate) fn quarantine_file(path: &Path) {
    let _ = fs::rename(path, path.with_extension("damaged"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_node_id_is_repaired_but_deleted_one_is_regenerated() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        let id = data_dir.node_id().unwrap();
        let files = primary_and_backup(&dir.path().join(NODE_ID_FILE));
        for garbage in [&b""[..], &[0; 27], &[0xff; 27], b"01ARZ"] {
            for file in &files {
                fs::write(file, garbage).unwrap();
                assert_eq!(data_dir.node_id().unwrap(), id);
            }
        }
        fs::remove_file(&files[0]).unwrap();
        let new_id = data_dir.node_id().unwrap();
        assert_ne!(new_id, id);
        for file in &files {
            fs::write(file, "").unwrap();
        }
        assert_ne!(data_dir.node_id().unwrap(), new_id, "the worker must start even if both copies are corrupt");
    }
}
