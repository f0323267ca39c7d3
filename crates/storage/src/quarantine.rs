//! Puts a damaged log or snapshot aside, so that the node joins again under a new id.
//!
//! A voter that has lost part of its log or its vote could elect a leader that lacks acknowledged writes. So the damaged
//! files and the node id are moved away, and the node joins as a new one. After `timers.voter_grace` the leader gives it the
//! vote of the old one. Only a node that knows other members does this: the files of a single node may be the only copy.
//! Nothing is ever deleted.

use crate::data_folder::DataFolder;
use crate::durable;
use crate::layout::{LOG_FOLDER, MEMBERS, NODE_ID, SNAPSHOT_FOLDER};
use longshore_wire::NodeId;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The files that are moved. The node id goes first: after a crash no node votes with the rest. The list of members goes last:
/// without it the rest would never be moved.
const PARTS: [&str; 4] = [NODE_ID, LOG_FOLDER, SNAPSHOT_FOLDER, MEMBERS];

/// Stores the list of members.
///
/// # Errors
/// When the disk refuses.
pub fn write_members(folder: &Path, members: &BTreeSet<NodeId>) -> io::Result<()> {
    let text: String = members.iter().map(|member| format!("{member}\n")).collect();
    durable::replace(folder, MEMBERS, |file| file.write_all(text.as_bytes()))
}

/// Moves the damaged files away, if other members are known; returns the directory.
///
/// # Errors
/// When the disk refuses. Files that were moved by then stay there.
pub fn set_aside(folder: &DataFolder) -> io::Result<Option<PathBuf>> {
    let (path, me) = (folder.path(), folder.node());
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

/// The same for damage that was found while the node ran. Call it after the group has stopped; the next start joins again.
pub fn after_damage(folder: &DataFolder) {
    let old_id = folder.node();
    match set_aside(folder) {
        Ok(Some(aside)) => tracing::error!(
            %old_id,
            aside = %aside.display(),
            "the damaged log was moved away; start this node again, it joins under a new node id; then run `longshore node remove` for the old id"
        ),
        Ok(None) => tracing::error!(
            "the log is damaged and this node knows no other control node, so nothing was changed; restore a saved snapshot into a new directory with `longshore snapshot restore`"
        ),
        Err(error) => {
            tracing::error!(%error, "the damaged log cannot be moved away; check the disk, then start the node again")
        }
    }
}

/// Whether this node knows other members.
fn others(folder: &Path, me: NodeId) -> bool {
    let Ok(text) = fs::read_to_string(folder.join(MEMBERS)) else { return false };
    text.lines().filter_map(|line| line.parse::<NodeId>().ok()).any(|member| member != me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_knows_other_members_joins_again() {
        let parent = tempfile::tempdir().unwrap();
        let folder = DataFolder::open(parent.path()).unwrap();
        let me = folder.node();
        fs::write(parent.path().join(LOG_FOLDER), "damaged").unwrap();
        assert_eq!(set_aside(&folder).unwrap(), None, "it knows no members");
        fs::write(parent.path().join(MEMBERS), format!("{me}\n")).unwrap();
        assert_eq!(set_aside(&folder).unwrap(), None, "it is alone");
        fs::write(parent.path().join(MEMBERS), format!("{me}\n{}\n", NodeId::from(5))).unwrap();
        let aside = set_aside(&folder).unwrap().unwrap();
        assert_eq!(fs::read_to_string(aside.join(LOG_FOLDER)).unwrap(), "damaged");
        drop(folder);
        assert_ne!(DataFolder::open(parent.path()).unwrap().node(), me);
    }
}
