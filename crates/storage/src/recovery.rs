//! Recovery from a lost quorum: a stopped node becomes the only member of a new group.
//!
//! All entries in the node's log are applied, committed or not. Every acknowledged write that this node stored
//! therefore survives, while writes that existed only on the lost nodes do not. Corrupt data is an error and is never
//! skipped. The data directory's lock ensures that the node is not running.

use crate::data_dir::{DataDir, DataDirError};
use crate::entry::{Entry, Payload};
use crate::layout::{LOG_DIR, SNAPSHOT_DIR};
use crate::log::{Log, LogError};
use crate::new_group::{self, NewGroup, NewGroupError};
use crate::snapshots::{SnapshotFileError, SnapshotMetadata, Snapshots};
use longshore_state::{Counts, EntryError, LEVEL, State};
use longshore_wire::{ClusterId, NodeId};
use std::path::{Path, PathBuf};

/// An error inspecting or recovering a data directory.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory does not belong to a control node.
    #[error("{}: there is no Raft log in this directory; specify the data directory of a control node (on a node with both roles, its subdirectory `control`)", path.display())]
    NoLog { path: PathBuf },
    /// The data directory at `path` belongs to a node that never joined a cluster, so there is nothing to recover.
    #[error("{}: this node never joined a cluster; run the recovery on another node", path.display())]
    NeverJoined { path: PathBuf },
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log or the snapshot cannot be read.
    #[error("{0}; recover on another node, or restore a saved snapshot with `longshore snapshot restore`")]
    Unreadable(String),
    /// A newer release wrote the log or the snapshot.
    #[error("{0}")]
    IncompatibleRelease(String),
    /// The files of the new group cannot be written.
    #[error(transparent)]
    NewGroup(#[from] NewGroupError),
}

impl From<LogError> for RecoverError {
    fn from(error: LogError) -> Self {
        Self::Unreadable(error.to_string())
    }
}

impl From<EntryError> for RecoverError {
    fn from(error: EntryError) -> Self {
        Self::IncompatibleRelease(error.to_string())
    }
}

impl From<SnapshotFileError> for RecoverError {
    fn from(error: SnapshotFileError) -> Self {
        if error.is_incompatible_release() {
            Self::IncompatibleRelease(error.to_string())
        } else {
            Self::Unreadable(error.to_string())
        }
    }
}

/// A summary of the data of a stopped control node.
#[derive(Debug, Clone)]
pub struct NodeDataSummary {
    pub node: NodeId,
    /// The cluster name.
    pub cluster: String,
    pub cluster_id: ClusterId,
    /// The term of the last entry.
    pub last_term: u64,
    /// The index of the last entry. The node with the highest term, and then the highest index, has the newest data.
    pub last_index: u64,
    /// The last index that this node knows to be committed. Later entries may be committed too.
    pub committed: Option<u64>,
    /// The ids and names of the voters, as last known to this node.
    pub voters: Vec<(NodeId, Option<String>)>,
    /// The number of records of each kind.
    pub counts: Counts,
    /// The revision of the key-value store.
    pub kv_revision: u64,
}

/// A locked data directory, and the state that results from replaying its log.
struct NodeData {
    dir: DataDir,
    state: State,
    meta: SnapshotMetadata,
    summary: NodeDataSummary,
}

/// Summarizes the data of a stopped control node without changing it.
///
/// # Errors
/// See [`RecoverError`].
pub fn inspect(path: &Path) -> Result<NodeDataSummary, RecoverError> {
    load(path).map(|node_data| node_data.summary)
}

/// Makes the stopped control node the only member of a new group with the same state.
///
/// # Errors
/// See [`RecoverError`].
pub async fn recover(path: &Path) -> Result<(NodeDataSummary, NewGroup), RecoverError> {
    let NodeData { dir, state, meta, summary } = load(path)?;
    let group = new_group::create(dir.path(), state, meta, Some(dir.node())).await?;
    Ok((summary, group))
}

/// Locks the data directory, and rebuilds the state from the newest snapshot and the log.
fn load(path: &Path) -> Result<NodeData, RecoverError> {
    let log_dir = path.join(LOG_DIR);
    if !log_dir.exists() {
        return Err(RecoverError::NoLog { path: path.to_owned() });
    }
    let dir = DataDir::open(path)?;
    // Unlike a saved snapshot, this one includes the deduplication table. The log may repeat requests that it covers.
    let (mut state, mut meta) = Snapshots::open(&path.join(SNAPSHOT_DIR))?.load_newest()?.unwrap_or_default();
    let log = Log::open(&log_dir)?;
    let replayed = replay(&log, &mut state, &mut meta);
    let committed = log.committed().map(|position| position.index);
    log.close();
    replayed?;
    let (Some(cluster), Some(last)) = (state.cluster(), meta.applied) else {
        return Err(RecoverError::NeverJoined { path: path.to_owned() });
    };
    let voters = meta.members.voters.iter().flatten();
    let summary = NodeDataSummary {
        node: dir.node(),
        cluster: cluster.name.clone(),
        cluster_id: cluster.id,
        last_term: last.term,
        last_index: last.index,
        committed,
        voters: voters.map(|voter| (*voter, state.nodes().node(*voter).map(|node| node.name.clone()))).collect(),
        counts: state.counts(),
        kv_revision: state.kv_revision(),
    };
    Ok(NodeData { dir, state, meta, summary })
}

/// Applies all entries after the snapshot.
fn replay(log: &Log, state: &mut State, meta: &mut SnapshotMetadata) -> Result<(), RecoverError> {
    /// Limits how many entries are in memory at a time.
    const MAX_READ_BYTES: usize = 16 * 1024 * 1024;
    let mut next = meta.applied.map_or(0, |position| position.index + 1);
    if let (Some(purged), _) = log.bounds()
        && purged.index >= next
    {
        let reason =
            format!("the log starts after entry {}, but the newest snapshot ends before entry {next}", purged.index);
        return Err(RecoverError::Unreadable(reason));
    }
    loop {
        let entries = log.read(next, u64::MAX, MAX_READ_BYTES)?;
        let Some(last) = entries.last() else { return Ok(()) };
        next = last.position.index + 1;
        apply(entries, state, meta)?;
    }
}

/// Applies the entries to `state`, and records the last position and the membership in `meta`.
fn apply(entries: Vec<Entry>, state: &mut State, meta: &mut SnapshotMetadata) -> Result<(), EntryError> {
    for entry in entries {
        match entry.payload {
            Payload::Blank => (),
            Payload::Members(members) => {
                meta.members = members;
                meta.members_at = Some(entry.position);
            }
            Payload::Proposals(bytes) => {
                state.apply_entry(entry.position.index, &bytes, LEVEL)?;
            }
        }
        meta.applied = Some(entry.position);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Members, Position};
    use bytes::Bytes;
    use longshore_state::{Command, Proposal, pack_proposals};
    use longshore_wire::kv::KvRequest;
    use longshore_wire::{RequestId, encode};

    /// Builds the log entry at `index` that holds one command with the request id `request`.
    fn entry(index: u64, request: u128, command: Command) -> Entry {
        let proposal = encode(&Proposal { request_id: RequestId::from_u128(request), since: 0, now_ms: 0, command });
        let packed = pack_proposals(1, std::iter::once(&*proposal), proposal.len());
        let position = Position { term: 1, leader: NodeId::from(1), index };
        Entry { position, payload: Payload::Proposals(Bytes::from(packed)) }
    }

    /// Builds the command that sets the key `x` to `value`.
    fn put(value: &str) -> Command {
        Command::Kv(KvRequest::put("x", value))
    }

    /// A follower that missed the response to a write resends it, so the log holds it both before and after the
    /// snapshot.
    #[tokio::test]
    async fn a_write_that_is_repeated_after_the_snapshot_is_applied_once() {
        let dir = tempfile::tempdir().unwrap();
        let init =
            Command::InitCluster { cluster_id: ClusterId::from_u128(1), name: "test".to_owned(), verifiers: vec![] };
        let entries = vec![
            entry(1, 1, init),
            entry(2, 2, put("old")),
            entry(3, 3, put("new")),
            entry(4, 2, put("old")),
            entry(5, 4, Command::SetVoters { desired: 1 }),
        ];
        DataDir::open(dir.path()).unwrap();
        let mut state = State::default();
        let mut meta = SnapshotMetadata::default();
        apply(entries[..3].to_vec(), &mut state, &mut meta).unwrap();
        meta.members = Members { voters: vec![[NodeId::from(1)].into()], nodes: [NodeId::from(1)].into() };
        Snapshots::open(&dir.path().join(SNAPSHOT_DIR)).unwrap().save(&state, &meta).unwrap();
        let log = Log::open(&dir.path().join(LOG_DIR)).unwrap();
        let (sender, synced) = tokio::sync::oneshot::channel();
        log.append(entries, Box::new(move |result| drop(sender.send(result)))).await.unwrap();
        synced.await.unwrap().unwrap();
        log.close();

        let NodeData { state, summary, .. } = load(dir.path()).unwrap();
        assert_eq!((summary.last_index, summary.kv_revision), (5, 2));
        assert_eq!(state.kv_get("x").unwrap().value, b"new");
    }
}
