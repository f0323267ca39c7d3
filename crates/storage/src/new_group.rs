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
use crate::layout::{LOG_DIR, NODE_ID_FILE, SNAPSHOT_DIR};
use crate::log::Log;
use crate::restored::{self, RestoreReview};
use crate::snapshots::{SnapshotMetadata, Snapshots};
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
const MAX_TIMESTAMP_MS: u64 = (1 << 52) / 1000;
/// Holds the new group's files while they are being written.
const TEMP_DIR: &str = "founding.tmp";
/// Holds the complete files until they are moved into place.
const STAGED_DIR: &str = "founding";
/// The files to move, in order. The node id comes last because the backup directory is named after it.
const FILES_TO_MOVE: [&str; 3] = [LOG_DIR, SNAPSHOT_DIR, NODE_ID_FILE];

/// An error creating the files of a new group.
#[derive(Debug, thiserror::Error)]
#[error("{}: {operation} failed: {cause}; no files were lost; fix the cause and run the command again", path.display())]
pub struct NewGroupError {
    path: PathBuf,
    operation: &'static str,
    cause: String,
}

/// The result of a restore or recovery: a new single-node Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewGroup {
    /// The id of the only member.
    pub node: NodeId,
    /// The log index at which the group starts.
    pub index: u64,
    /// The directory that holds the previous log and snapshots, if there were any.
    pub backup_dir: Option<PathBuf>,
    /// What the operator must review afterwards.
    pub review: RestoreReview,
}

/// Returns a function for `map_err` that adds the path and the operation to an error.
fn error_context<E: ToString>(path: &Path, operation: &'static str) -> impl FnOnce(E) -> NewGroupError {
    move |cause| NewGroupError { path: path.to_owned(), operation, cause: cause.to_string() }
}

/// Creates a single-node group with the given state. `old_node` is the previous node id of the directory, if any. The
/// caller must hold the directory's lock.
///
/// # Errors
/// On an I/O error.
pub(crate) async fn create(
    dir: &Path,
    mut state: State,
    meta: SnapshotMetadata,
    old_node: Option<NodeId>,
) -> Result<NewGroup, NewGroupError> {
    let node = NodeId::from(Ulid::generate());
    let (index, term) = meta.applied.map_or((0, 1), |position| (position.index + 1, position.term + 1));
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // A replacement machine may not have set its clock yet.
    let last_seen_ms = state.nodes().iter().map(|node| node.since_ms).max().unwrap_or(0);
    let now_ms = u64::try_from(now.as_millis()).unwrap_or(MAX_TIMESTAMP_MS);
    let latest_ms = now_ms.max(last_seen_ms).min(MAX_TIMESTAMP_MS);
    // Time advances faster than any counter, so the counters jump to it: epochs in seconds, all others in microseconds.
    // The log index jumps too, because event ids are log indexes.
    let index = index.max(latest_ms * 1000);
    state.raise_level_for_restore();
    state.restore(index, old_node, node, latest_ms / 1000);
    let position = Position { term, leader: node, index };
    let members = Members { voters: vec![[node].into()], nodes: [node].into() };
    let meta = SnapshotMetadata { applied: Some(position), members, members_at: Some(position) };

    let temp_dir = dir.join(TEMP_DIR);
    durable::remove_dir_all(&temp_dir).map_err(error_context(&temp_dir, "removing temporary files"))?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&temp_dir);
    created.map_err(error_context(&temp_dir, "creating the directory"))?;
    let snapshots = Snapshots::open(&temp_dir.join(SNAPSHOT_DIR));
    let saved = snapshots.and_then(|snapshots| snapshots.save(&state, &meta));
    saved.map_err(error_context(&temp_dir, "writing the snapshot"))?;
    write_log(&temp_dir.join(LOG_DIR), position).await?;
    let id = format!("{node}\n");
    durable::replace_file(&temp_dir, NODE_ID_FILE, |file| file.write_all(id.as_bytes()))
        .map_err(error_context(&temp_dir, "writing the node id"))?;
    restored::write_marker(dir, node).map_err(error_context(dir, "writing the restore marker"))?;
    let staged_dir = dir.join(STAGED_DIR);
    let renamed = fs::rename(&temp_dir, &staged_dir).and_then(|()| durable::sync(dir));
    renamed.map_err(error_context(&staged_dir, "renaming the directory"))?;
    let backup_dir = install_staged(dir)?;
    Ok(NewGroup { node, index, backup_dir, review: RestoreReview::from_state(&state, dir, now_ms) })
}

/// Writes an empty log that starts after the snapshot, with a vote in the snapshot's term.
async fn write_log(path: &Path, position: Position) -> Result<(), NewGroupError> {
    let log_error = |error| error_context(path, "writing the log")(error);
    let log = Log::open(path).map_err(log_error)?;
    let vote = Vote { term: position.term, node: position.leader, committed: false };
    let write = async {
        log.save_vote(vote).await?;
        log.set_committed(Some(position));
        log.purge(position).await
    };
    let result = write.await.map_err(log_error);
    log.close();
    result
}

/// Moves a staged group's files into place and returns the backup directory, if there were old files. Does nothing if
/// no group is staged.
///
/// # Errors
/// On an I/O error. The next call resumes the move.
pub(crate) fn install_staged(dir: &Path) -> Result<Option<PathBuf>, NewGroupError> {
    let staged_dir = dir.join(STAGED_DIR);
    if !staged_dir.exists() {
        return Ok(None);
    }
    let move_files = || -> io::Result<Option<PathBuf>> {
        let id = match fs::read_to_string(staged_dir.join(NODE_ID_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => fs::read_to_string(dir.join(NODE_ID_FILE)),
            id => id,
        };
        let backup_dir = dir.join(format!("before-{}", id?.trim()));
        for name in FILES_TO_MOVE {
            let source = staged_dir.join(name);
            let target = dir.join(name);
            if !source.exists() {
                continue;
            }
            if target.exists() {
                DirBuilder::new().recursive(true).mode(0o700).create(&backup_dir)?;
                fs::rename(&target, backup_dir.join(name))?;
                durable::sync(&backup_dir)?;
            }
            fs::rename(&source, &target)?;
            durable::sync(dir)?;
        }
        fs::remove_dir(&staged_dir)?;
        durable::sync(dir)?;
        Ok(backup_dir.exists().then_some(backup_dir))
    };
    move_files().map_err(error_context(&staged_dir, "moving the new Raft group's files into place"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::DataDir;

    #[tokio::test]
    async fn install_interrupted_after_any_move_is_completed_on_open() {
        for moved in 0..=2 * FILES_TO_MOVE.len() {
            let parent = tempfile::tempdir().unwrap();
            let dir = parent.path();
            let old = DataDir::open(dir).unwrap().node();
            fs::create_dir(dir.join(SNAPSHOT_DIR)).unwrap();
            fs::write(dir.join(LOG_DIR), "the old log").unwrap();
            let other = parent.path().join("other");
            fs::create_dir(&other).unwrap();
            let group = create(&other, State::default(), SnapshotMetadata::default(), Some(old)).await.unwrap();
            let staged_dir = dir.join(STAGED_DIR);
            let backup_dir = dir.join(format!("before-{}", group.node));
            fs::create_dir(&staged_dir).unwrap();
            for name in FILES_TO_MOVE {
                fs::rename(other.join(name), staged_dir.join(name)).unwrap();
            }
            for step in 0..moved {
                let name = FILES_TO_MOVE[step / 2];
                fs::create_dir_all(&backup_dir).unwrap();
                match step % 2 {
                    0 => fs::rename(dir.join(name), backup_dir.join(name)).unwrap(),
                    _ => fs::rename(staged_dir.join(name), dir.join(name)).unwrap(),
                }
            }
            assert_eq!(DataDir::open(dir).unwrap().node(), group.node, "interrupted after {moved} moves");
            assert_eq!(fs::read_to_string(backup_dir.join(LOG_DIR)).unwrap(), "the old log");
            let log = Log::open(&dir.join(LOG_DIR)).unwrap();
            assert_eq!(log.bounds().0.map(|position| position.index), Some(group.index));
            assert!(!staged_dir.exists());
        }
    }
}
