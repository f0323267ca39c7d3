//! Quarantines a corrupt log or snapshot, so that the node rejoins under a new id.
//!
//! A voter that has lost its vote or part of its log could elect a leader that lacks acknowledged writes. The corrupt
//! files and the node id are therefore moved aside, and the node joins as a new member. After `timers.voter_grace` the
//! leader promotes it in place of the old voter. This happens only if the node knows other members, because the files
//! of a single node may be the only copy. Nothing is ever deleted.

use crate::data_dir::DataDir;
use crate::durable;
use crate::layout::{LOG_DIR, MEMBERS_FILE, NODE_ID_FILE, SNAPSHOT_DIR};
use longshore_wire::NodeId;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The files to move, in order. The node id is first, so that after a crash no node votes with the remaining files. The
/// member list is last, because without it the remaining files would never be moved.
const FILES_TO_MOVE: [&str; 4] = [NODE_ID_FILE, LOG_DIR, SNAPSHOT_DIR, MEMBERS_FILE];

/// Stores the member list.
///
/// # Errors
/// On an I/O error.
pub fn write_members(dir: &Path, members: &BTreeSet<NodeId>) -> io::Result<()> {
    let text: String = members.iter().map(|member| format!("{member}\n")).collect();
    durable::replace_file(dir, MEMBERS_FILE, |file| file.write_all(text.as_bytes()))
}

/// Moves the node's files into a quarantine directory and returns its path. Does nothing if no other member is known.
///
/// # Errors
/// On an I/O error. Files that were already moved stay in the quarantine directory.
pub fn quarantine_data(dir: &DataDir) -> io::Result<Option<PathBuf>> {
    let path = dir.path();
    let node_id = dir.node();
    if !knows_other_members(path, node_id) {
        return Ok(None);
    }
    let quarantine_dir = path.join(format!("damaged-{node_id}"));
    DirBuilder::new().recursive(true).mode(0o700).create(&quarantine_dir)?;
    for name in FILES_TO_MOVE {
        match fs::rename(path.join(name), quarantine_dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => durable::sync(path)?,
        }
    }
    durable::sync(&quarantine_dir)?;
    Ok(Some(quarantine_dir))
}

/// Quarantines the files after corruption was detected at run time, and logs what the operator must do. Call it after
/// the Raft group has stopped. The node rejoins at its next start.
pub fn quarantine_after_corruption(dir: &DataDir) {
    let old_id = dir.node();
    match quarantine_data(dir) {
        Ok(Some(dir)) => tracing::error!(
            %old_id,
            quarantine_dir = %dir.display(),
            "the corrupt log was quarantined; restart this node to rejoin under a new node id, then run `longshore node remove` for the old id"
        ),
        Ok(None) => tracing::error!(
            "the log is corrupt and this node knows no other control node, so nothing was changed; restore a saved snapshot into a new directory with `longshore snapshot restore`"
        ),
        Err(error) => {
            tracing::error!(%error, "failed to quarantine the corrupt log; check the disk, then restart the node")
        }
    }
}

/// Whether the stored member list contains a node other than `node_id`.
fn knows_other_members(dir: &Path, node_id: NodeId) -> bool {
    let Ok(text) = fs::read_to_string(dir.join(MEMBERS_FILE)) else { return false };
    text.lines().filter_map(|line| line.parse::<NodeId>().ok()).any(|member| member != node_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantine_requires_other_known_members() {
        let parent = tempfile::tempdir().unwrap();
        let dir = DataDir::open(parent.path()).unwrap();
        let node_id = dir.node();
        fs::write(parent.path().join(LOG_DIR), "corrupt").unwrap();
        assert_eq!(quarantine_data(&dir).unwrap(), None, "no members are known");
        fs::write(parent.path().join(MEMBERS_FILE), format!("{node_id}\n")).unwrap();
        assert_eq!(quarantine_data(&dir).unwrap(), None, "the node is the only member");
        fs::write(parent.path().join(MEMBERS_FILE), format!("{node_id}\n{}\n", NodeId::from(5))).unwrap();
        let quarantine_dir = quarantine_data(&dir).unwrap().unwrap();
        assert_eq!(fs::read_to_string(quarantine_dir.join(LOG_DIR)).unwrap(), "corrupt");
        drop(dir);
        assert_ne!(DataDir::open(parent.path()).unwrap().node(), node_id);
    }
}
