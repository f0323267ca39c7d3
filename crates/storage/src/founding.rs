//! Makes the data directory of a new control group, from a saved snapshot or after a lost quorum.
//!
//! ```text
//! FOLDER/founding.tmp/{node-id, log, snapshots}   written and synced
//! FOLDER/founding/…                               renamed: from here on it is valid
//! FOLDER/…                                        moved into place; old files go to FOLDER/before-ID/
//! ```
//!
//! If the last step is interrupted, the next process that opens the directory finishes it. So a crash leaves the old group or
//! the new one. The founder gets a new node id: nodes of the old group do not know it and cannot outvote it. Old files are
//! never deleted.

use crate::durable;
use crate::entry::{Members, Position, Vote};
use crate::layout::{LOG_FOLDER, NODE_ID, SNAPSHOT_FOLDER};
use crate::log::Log;
use crate::restored::{self, Review};
use crate::snapshots::{Meta, Snapshots};
use longshore_state::State;
use longshore_wire::NodeId;
use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use ulid::Ulid;

/// Counters jump to the time in microseconds, and must stay below 2^53 for JSON parsers, whatever the clock says.
const MAX_MS: u64 = (1 << 52) / 1000;
/// What is being written.
const UNFINISHED: &str = "founding.tmp";
/// What is complete, and being moved into place.
const FINISHED: &str = "founding";
/// What is moved, in this order: the node id, which names the directory of what was there, comes last.
const PARTS: [&str; 3] = [LOG_FOLDER, SNAPSHOT_FOLDER, NODE_ID];

/// Why the directory cannot be made.
#[derive(Debug, thiserror::Error)]
#[error("{}: {doing} failed: {cause}; no file was lost; correct this and run the command again", path.display())]
pub struct FoundingError {
    path: PathBuf,
    doing: &'static str,
    cause: String,
}

/// A new group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founded {
    /// The node id of its only member.
    pub node: NodeId,
    /// The log index at which it begins.
    pub index: u64,
    /// Where the old log and snapshots are, if there were any.
    pub kept: Option<PathBuf>,
    /// What the operator must look at.
    pub review: Review,
}

fn fault<E: ToString>(path: &Path, doing: &'static str) -> impl FnOnce(E) -> FoundingError {
    move |cause| FoundingError { path: path.to_owned(), doing, cause: cause.to_string() }
}

/// Founds a group of one node with this state. The caller holds the directory's lock. `old` is the node whose directory it was.
///
/// # Errors
/// When the disk refuses.
pub(crate) async fn found(
    folder: &Path,
    mut state: State,
    meta: Meta,
    old: Option<NodeId>,
) -> Result<Founded, FoundingError> {
    let node = NodeId::from(Ulid::generate());
    let (index, term) = meta.applied.map_or((0, 1), |position| (position.index + 1, position.term + 1));
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // A replacement machine may not have set its clock yet.
    let seen_ms = state.nodes().map(|node| node.since_ms).max().unwrap_or(0);
    let now_ms = u64::try_from(now.as_millis()).unwrap_or(MAX_MS);
    let latest_ms = now_ms.max(seen_ms).min(MAX_MS);
    // Time rises faster than any counter: epochs jump to it in seconds, the others in microseconds. Event ids are log indexes.
    let index = index.max(latest_ms * 1000);
    state.raise_level_for_restore();
    state.restore(index, old, node, latest_ms / 1000);
    let position = Position { term, leader: node, index };
    let members = Members { voters: vec![[node].into()], nodes: [node].into() };
    let meta = Meta { applied: Some(position), members, members_at: Some(position) };

    let unfinished = folder.join(UNFINISHED);
    durable::remove(&unfinished).map_err(fault(&unfinished, "removing unfinished files"))?;
    let io = fault(&unfinished, "making the directory");
    DirBuilder::new().recursive(true).mode(0o700).create(&unfinished).map_err(io)?;
    let snapshots = Snapshots::open(&unfinished.join(SNAPSHOT_FOLDER));
    let saved = snapshots.and_then(|snapshots| snapshots.save(&state, &meta));
    saved.map_err(fault(&unfinished, "writing the snapshot"))?;
    write_log(&unfinished.join(LOG_FOLDER), position).await?;
    let id = format!("{node}\n");
    durable::replace(&unfinished, NODE_ID, |file| file.write_all(id.as_bytes()))
        .map_err(fault(&unfinished, "writing the node id"))?;
    restored::mark(folder, node).map_err(fault(folder, "writing the marker"))?;
    let finished = folder.join(FINISHED);
    let renamed = fs::rename(&unfinished, &finished).and_then(|()| durable::sync(folder));
    renamed.map_err(fault(&finished, "renaming the directory"))?;
    let kept = finish(folder)?;
    Ok(Founded { node, index, kept, review: Review::of(&state, folder, now_ms) })
}

/// A log that begins after the snapshot, and a vote in the snapshot's term.
async fn write_log(path: &Path, position: Position) -> Result<(), FoundingError> {
    let io = |error| fault(path, "writing the log")(error);
    let log = Log::open(path).map_err(io)?;
    let vote = Vote { term: position.term, node: position.leader, committed: false };
    let written = async {
        log.save_vote(vote).await?;
        log.set_committed(Some(position));
        log.purge(position).await
    };
    let written = written.await.map_err(io);
    log.close();
    written
}

/// Moves a new group's files into place; returns the directory of the old ones. Does nothing when there is no new group.
///
/// # Errors
/// When the disk refuses; the next call continues.
pub(crate) fn finish(folder: &Path) -> Result<Option<PathBuf>, FoundingError> {
    let finished = folder.join(FINISHED);
    if !finished.exists() {
        return Ok(None);
    }
    let moving = || -> io::Result<Option<PathBuf>> {
        let id = match fs::read_to_string(finished.join(NODE_ID)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::read_to_string(folder.join(NODE_ID)),
            id => id,
        };
        let aside = folder.join(format!("before-{}", id?.trim()));
        for part in PARTS {
            let (new, place) = (finished.join(part), folder.join(part));
            if !new.exists() {
                continue;
            }
            if place.exists() {
                DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
                fs::rename(&place, aside.join(part))?;
                durable::sync(&aside)?;
            }
            fs::rename(&new, &place)?;
            durable::sync(folder)?;
        }
        fs::remove_dir(&finished)?;
        durable::sync(folder)?;
        Ok(aside.exists().then_some(aside))
    };
    moving().map_err(fault(&finished, "moving the new group's files into place"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_folder::DataFolder;

    /// Interrupted after any move, it ends with the same directory.
    #[tokio::test]
    async fn a_crash_leaves_the_old_group_or_the_new_one() {
        for moved in 0..=2 * PARTS.len() {
            let parent = tempfile::tempdir().unwrap();
            let folder = parent.path();
            let old = DataFolder::open(folder).unwrap().node();
            fs::create_dir(folder.join(SNAPSHOT_FOLDER)).unwrap();
            fs::write(folder.join(LOG_FOLDER), "the old log").unwrap();
            let other = parent.path().join("other");
            fs::create_dir(&other).unwrap();
            let founded = found(&other, State::default(), Meta::default(), Some(old)).await.unwrap();
            let (finished, aside) = (folder.join(FINISHED), folder.join(format!("before-{}", founded.node)));
            fs::create_dir(&finished).unwrap();
            PARTS.iter().for_each(|part| fs::rename(other.join(part), finished.join(part)).unwrap());
            for step in 0..moved {
                let part = PARTS[step / 2];
                fs::create_dir_all(&aside).unwrap();
                match step % 2 {
                    0 => fs::rename(folder.join(part), aside.join(part)).unwrap(),
                    _ => fs::rename(finished.join(part), folder.join(part)).unwrap(),
                }
            }
            assert_eq!(DataFolder::open(folder).unwrap().node(), founded.node, "cut off after {moved} moves");
            assert_eq!(fs::read_to_string(aside.join(LOG_FOLDER)).unwrap(), "the old log");
            let log = Log::open(&folder.join(LOG_FOLDER)).unwrap();
            assert_eq!(log.ends().0.map(|position| position.index), Some(founded.index));
            assert!(!finished.exists());
        }
    }
}
