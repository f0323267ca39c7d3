//! Quarantines a corrupt log or snapshot, so that the node rejoins under a new id.
//!
//! A voter that has lost its vote or part of its log could elect a leader that lacks acknowledged writes. The corrupt
//! files and the node id are therefore moved aside, and the node joins as a new member. After `timers.voter_grace` the
//! leader promotes it in place of the old voter. This happens only if the node knows other members, because the files
//! of a single node may be the only copy. Nothing is ever deleted.

use crate::data_folder::DataFolder;
use crate::durable;
use crate::layout::{LOG_FOLDER, MEMBERS, NODE_ID, SNAPSHOT_FOLDER};
use longshore_wire::NodeId;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The files to move, in order. The node id is first, so that after a crash no node votes with the remaining files. The
/// member list is last, because without it the remaining files would never be moved.
const PARTS: [&str; 4] = [NODE_ID, LOG_FOLDER, SNAPSHOT_FOLDER, MEMBERS];

/// Stores the member list.
///
/// # Errors
/// On an I/O error.
pub fn write_members(folder: &Path, members: &BTreeSet<NodeId>) -> io::Result<()> {
    let text: String = members.iter().map(|member| format!("{member}\n")).collect();
    durable::replace(folder, MEMBERS, |file| file.write_all(text.as_bytes()))
}

/// Moves the node's files into a quarantine directory and returns its path. Does nothing if no other member is known.
///
/// # Errors
/// On an I/O error. Files that were already moved stay in the quarantine directory.
pub fn set_aside(folder: &DataFolder) -> io::Result<Option<PathBuf>> {
    let path = folder.path();
    let me = folder.node();
    if !others(path, me) {
        return Ok(None);
    }
    let aside = path.join(format!("damaged-{me}"));
    DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
    for part in PARTS {
        match fs::rename(path.join(part), aside.join(part)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => durable::sync(path)?,
        }
    }
    durable::sync(&aside)?;
    Ok(Some(aside))
}

/// Quarantines the files after corruption was detected at run time, and logs what the operator must do. Call it after
/// the Raft group has stopped. The node rejoins at its next start.
pub fn after_damage(folder: &DataFolder) {
    let old_id = folder.node();
    match set_aside(folder) {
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

fn others(folder: &Path, me: NodeId) -> bool {
    let Ok(text) = fs::read_to_string(folder.join(MEMBERS)) else { return false };
    text.lines().filter_map(|line| line.parse::<NodeId>().ok()).any(|member| member != me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantine_requires_other_known_members() {
        let parent = tempfile::tempdir().unwrap();
        let folder = DataFolder::open(parent.path()).unwrap();
        let me = folder.node();
        fs::write(parent.path().join(LOG_FOLDER), "corrupt").unwrap();
        assert_eq!(set_aside(&folder).unwrap(), None, "no members are known");
        fs::write(parent.path().join(MEMBERS), format!("{me}\n")).unwrap();
        assert_eq!(set_aside(&folder).unwrap(), None, "the node is the only member");
        fs::write(parent.path().join(MEMBERS), format!("{me}\n{}\n", NodeId::from(5))).unwrap();
        let aside = set_aside(&folder).unwrap().unwrap();
        assert_eq!(fs::read_to_string(aside.join(LOG_FOLDER)).unwrap(), "corrupt");
        drop(folder);
        assert_ne!(DataFolder::open(parent.path()).unwrap().node(), me);
    }
}
