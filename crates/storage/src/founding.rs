//! Creates the data directory of a new Raft group, from a saved snapshot or after a lost quorum.
//!
//! ```text
//! DIR/founding.tmp/{node-id, log, snapshots}   1. write and sync
//! DIR/founding/…                               2. rename: the commit point
//! DIR/…                                        3. move into place; old files go to DIR/before-ID/
//! ```
//!
//! If step 3 is interrupted, the next process that opens the directory completes it, so a crash leaves either the old
//! group or the new one. The node gets a new id: members of the old group do not know that id and cannot outvote the
//! node. Old files are never deleted.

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

/// Caps the timestamp. Counters jump to the time in microseconds and must stay below 2^53 for JSON parsers, even if
/// the clock is wrong.
const MAX_MS: u64 = (1 << 52) / 1000;
/// Holds the new group's files while they are being written.
const UNFINISHED: &str = "founding.tmp";
/// Holds the complete files until they are moved into place.
const FINISHED: &str = "founding";
/// The files to move, in order. The node id comes last because the backup directory is named after it.
const PARTS: [&str; 3] = [LOG_FOLDER, SNAPSHOT_FOLDER, NODE_ID];

/// An error creating the files of a new group.
#[derive(Debug, thiserror::Error)]
#[error("{}: {operation} failed: {cause}; no files were lost; fix the cause and run the command again", path.display())]
pub struct FoundingError {
    path: PathBuf,
    operation: &'static str,
    cause: String,
}

/// The result of a restore or recovery: a new single-node Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founded {
    /// The id of the only member.
    pub node: NodeId,
    /// The log index at which the group starts.
    pub index: u64,
    /// The directory that holds the previous log and snapshots, if there were any.
    pub kept: Option<PathBuf>,
    /// What the operator must review afterwards.
    pub review: Review,
}

fn fault<E: ToString>(path: &Path, operation: &'static str) -> impl FnOnce(E) -> FoundingError {
    move |cause| FoundingError { path: path.to_owned(), operation, cause: cause.to_string() }
}

/// Creates a single-node group with the given state. `old_node` is the previous node id of the directory, if any. The
/// caller must hold the directory's lock.
///
/// # Errors
/// On an I/O error.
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
    // Time advances faster than any counter, so the counters jump to it: epochs in seconds, all others in microseconds.
    // The log index jumps too, because event ids are log indexes.
    let index = index.max(latest_ms * 1000);
    state.raise_level_for_restore();
    state.restore(index, old, node, latest_ms / 1000);
    let position = Position { term, leader: node, index };
    let members = Members { voters: vec![[node].into()], nodes: [node].into() };
    let meta = Meta { applied: Some(position), members, members_at: Some(position) };

    let unfinished = folder.join(UNFINISHED);
    durable::remove(&unfinished).map_err(fault(&unfinished, "removing temporary files"))?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&unfinished);
    created.map_err(fault(&unfinished, "creating the directory"))?;
    let snapshots = Snapshots::open(&unfinished.join(SNAPSHOT_FOLDER));
    let saved = snapshots.and_then(|snapshots| snapshots.save(&state, &meta));
    saved.map_err(fault(&unfinished, "writing the snapshot"))?;
    write_log(&unfinished.join(LOG_FOLDER), position).await?;
    let id = format!("{node}\n");
    durable::replace(&unfinished, NODE_ID, |file| file.write_all(id.as_bytes()))
        .map_err(fault(&unfinished, "writing the node id"))?;
    restored::mark(folder, node).map_err(fault(folder, "writing the restore marker"))?;
    let finished = folder.join(FINISHED);
    let renamed = fs::rename(&unfinished, &finished).and_then(|()| durable::sync(folder));
    renamed.map_err(fault(&finished, "renaming the directory"))?;
    let kept = finish(folder)?;
    Ok(Founded { node, index, kept, review: Review::of(&state, folder, now_ms) })
}

/// Writes an empty log that starts after the snapshot, with a vote in the snapshot's term.
async fn write_log(path: &Path, position: Position) -> Result<(), FoundingError> {
    let io = |error| fault(path, "writing the log")(error);
    let log = Log::open(path).map_err(io)?;
    let vote = Vote { term: position.term, node: position.leader, committed: false };
    let write = async {
        log.save_vote(vote).await?;
        log.set_committed(Some(position));
        log.purge(position).await
    };
    let result = write.await.map_err(io);
    log.close();
    result
}

/// Moves a staged group's files into place and returns the backup directory, if there were old files. Does nothing if
/// no group is staged.
///
/// # Errors
/// On an I/O error. The next call resumes the move.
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
            let source = finished.join(part);
            let target = folder.join(part);
            if !source.exists() {
                continue;
            }
            if target.exists() {
                DirBuilder::new().recursive(true).mode(0o700).create(&aside)?;
                fs::rename(&target, aside.join(part))?;
                durable::sync(&aside)?;
            }
            fs::rename(&source, &target)?;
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

    #[tokio::test]
    async fn install_interrupted_after_any_move_is_completed_on_open() {
        for moved in 0..=2 * PARTS.len() {
            let parent = tempfile::tempdir().unwrap();
            let folder = parent.path();
            let old = DataFolder::open(folder).unwrap().node();
            fs::create_dir(folder.join(SNAPSHOT_FOLDER)).unwrap();
            fs::write(folder.join(LOG_FOLDER), "the old log").unwrap();
            let other = parent.path().join("other");
            fs::create_dir(&other).unwrap();
            let founded = found(&other, State::default(), Meta::default(), Some(old)).await.unwrap();
            let finished = folder.join(FINISHED);
            let aside = folder.join(format!("before-{}", founded.node));
            fs::create_dir(&finished).unwrap();
            for part in PARTS {
                fs::rename(other.join(part), finished.join(part)).unwrap();
            }
            for step in 0..moved {
                let part = PARTS[step / 2];
                fs::create_dir_all(&aside).unwrap();
                match step % 2 {
                    0 => fs::rename(folder.join(part), aside.join(part)).unwrap(),
                    _ => fs::rename(finished.join(part), folder.join(part)).unwrap(),
                }
            }
            assert_eq!(DataFolder::open(folder).unwrap().node(), founded.node, "interrupted after {moved} moves");
            assert_eq!(fs::read_to_string(aside.join(LOG_FOLDER)).unwrap(), "the old log");
            let log = Log::open(&folder.join(LOG_FOLDER)).unwrap();
            assert_eq!(log.ends().0.map(|position| position.index), Some(founded.index));
            assert!(!finished.exists());
        }
    }
}
