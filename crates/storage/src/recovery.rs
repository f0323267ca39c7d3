//! Recovery from a lost quorum: a stopped node becomes the only member of a new group.
//!
//! All entries of its log are applied, committed or not. So every acknowledged write that this node stored is kept; writes
//! that only lost nodes had are lost. Damaged data is an error, never skipped. The node must not run meanwhile: the data
//! directory's lock makes sure of that.

use crate::data_folder::{DataFolder, FolderError};
use crate::entry::{Entry, Payload};
use crate::founding::{self, Founded, FoundingError};
use crate::layout::{LOG_FOLDER, SNAPSHOT_FOLDER};
use crate::log::{Log, LogError};
use crate::snapshots::{Meta, SnapshotFileError, Snapshots};
use longshore_state::{Counts, EntryError, LEVEL, State};
use longshore_wire::{ClusterId, NodeId};
use std::path::{Path, PathBuf};

/// Why a data directory cannot be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// No control node's directory.
    #[error("{}: there is no Raft log in this directory; give the data directory of a control node (on a node with both roles its subfolder `control`)", path.display())]
    NoNode {
        /// The directory.
        path: PathBuf,
    },
    /// The node never was in a cluster.
    #[error("{}: this node never joined a cluster; recover on another node", path.display())]
    Empty {
        /// The directory.
        path: PathBuf,
    },
    /// The directory cannot be used.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// Log or snapshot cannot be read.
    #[error("{0}; recover on another node, or restore a saved snapshot with `longshore snapshot restore`")]
    Damaged(String),
    /// A newer release wrote the log or the snapshot.
    #[error("{0}")]
    OtherRelease(String),
    /// The new group cannot be written.
    #[error(transparent)]
    Founding(#[from] FoundingError),
}

impl From<LogError> for RecoverError {
    fn from(error: LogError) -> Self {
        Self::Damaged(error.to_string())
    }
}

impl From<EntryError> for RecoverError {
    fn from(error: EntryError) -> Self {
        Self::OtherRelease(error.to_string())
    }
}

impl From<SnapshotFileError> for RecoverError {
    fn from(error: SnapshotFileError) -> Self {
        if error.is_of_other_release() {
            Self::OtherRelease(error.to_string())
        } else {
            Self::Damaged(error.to_string())
        }
    }
}

/// What a stopped control node has.
#[derive(Debug, Clone)]
pub struct Remains {
    /// The node.
    pub node: NodeId,
    /// Name of the cluster.
    pub cluster: String,
    /// Its id.
    pub cluster_id: ClusterId,
    /// The term of the last entry.
    pub last_term: u64,
    /// The last entry of the log. Of several nodes the one with the higher term has the most, then the one with the
    /// higher index.
    pub last_index: u64,
    /// The last entry that this node knows to be committed; later ones may be.
    pub committed: Option<u64>,
    /// The voters, as far as this node knows.
    pub voters: Vec<(NodeId, Option<String>)>,
    /// How much there is.
    pub counts: Counts,
    /// The KV's revision.
    pub kv_revision: u64,
}

/// Everything that the directory holds.
struct Everything {
    folder: DataFolder,
    state: State,
    meta: Meta,
    remains: Remains,
}

/// Tells what a stopped control node has; changes nothing.
///
/// # Errors
/// See [`RecoverError`].
pub fn inspect(data: &Path) -> Result<Remains, RecoverError> {
    read(data).map(|everything| everything.remains)
}

/// Makes the stopped control node the only member of a new group with the same state.
///
/// # Errors
/// See [`RecoverError`].
pub async fn recover(data: &Path) -> Result<(Remains, Founded), RecoverError> {
    let Everything { folder, state, meta, remains } = read(data)?;
    let founded = founding::found(folder.path(), state, meta, Some(folder.node())).await?;
    Ok((remains, founded))
}

fn read(data: &Path) -> Result<Everything, RecoverError> {
    let path = data.join(LOG_FOLDER);
    if !path.exists() {
        return Err(RecoverError::NoNode { path: data.to_owned() });
    }
    let folder = DataFolder::open(data)?;
    // With its remembered outcomes: the log may hold requests again that the snapshot has seen.
    let (mut state, mut meta) = Snapshots::open(&data.join(SNAPSHOT_FOLDER))?.restore()?.unwrap_or_default();
    let log = Log::open(&path)?;
    let replayed = replay(&log, &mut state, &mut meta);
    let committed = log.committed().map(|position| position.index);
    log.close();
    replayed?;
    let (Some(cluster), Some(last)) = (state.cluster(), meta.applied) else {
        return Err(RecoverError::Empty { path: data.to_owned() });
    };
    let voters = meta.members.voters.iter().flatten();
    let remains = Remains {
        node: folder.node(),
        cluster: cluster.name.clone(),
        cluster_id: cluster.id,
        last_term: last.term,
        last_index: last.index,
        committed,
        voters: voters.map(|voter| (*voter, state.node(*voter).map(|node| node.name.clone()))).collect(),
        counts: state.counts(),
        kv_revision: state.kv_revision(),
    };
    Ok(Everything { folder, state, meta, remains })
}

/// Applies all entries after the snapshot.
fn replay(log: &Log, state: &mut State, meta: &mut Meta) -> Result<(), RecoverError> {
    /// Bytes of entries in memory at a time.
    const PIECE: usize = 16 * 1024 * 1024;
    let mut next = meta.applied.map_or(0, |position| position.index + 1);
    if let (Some(purged), _) = log.ends()
        && purged.index >= next
    {
        let why =
            format!("the log begins after entry {}, but the newest snapshot ends before entry {next}", purged.index);
        return Err(RecoverError::Damaged(why));
    }
    loop {
        let entries = log.read(next, u64::MAX, PIECE)?;
        let Some(last) = entries.last() else { return Ok(()) };
        next = last.position.index + 1;
        apply(entries, state, meta)?;
    }
}

fn apply(entries: Vec<Entry>, state: &mut State, meta: &mut Meta) -> Result<(), EntryError> {
    for entry in entries {
        match entry.payload {
            Payload::Blank => (),
            Payload::Members(members) => {
                (meta.members, meta.members_at) = (members, Some(entry.position));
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

    fn entry(index: u64, request: u128, command: Command) -> Entry {
        let proposal = encode(&Proposal { request_id: RequestId::from_u128(request), since: 0, now_ms: 0, command });
        let packed = pack_proposals(1, std::iter::once(&*proposal), proposal.len());
        let position = Position { term: 1, leader: NodeId::from(1), index };
        Entry { position, payload: Payload::Proposals(Bytes::from(packed)) }
    }

    fn put(value: &str) -> Command {
        Command::Kv(KvRequest::put("x", value))
    }

    /// A follower that missed the answer to a write has sent it again, so the log holds it on both sides of the snapshot.
    #[tokio::test]
    async fn a_write_that_is_repeated_after_the_snapshot_is_applied_once() {
        let folder = tempfile::tempdir().unwrap();
        let init =
            Command::InitCluster { cluster_id: ClusterId::from_u128(1), name: "test".to_owned(), verifiers: vec![] };
        let entries = vec![
            entry(1, 1, init),
            entry(2, 2, put("old")),
            entry(3, 3, put("new")),
            entry(4, 2, put("old")),
            entry(5, 4, Command::SetVoters { wanted: 1 }),
        ];
        DataFolder::open(folder.path()).unwrap();
        let (mut state, mut meta) = (State::default(), Meta::default());
        apply(entries[..3].to_vec(), &mut state, &mut meta).unwrap();
        meta.members = Members { voters: vec![[NodeId::from(1)].into()], nodes: [NodeId::from(1)].into() };
        Snapshots::open(&folder.path().join(SNAPSHOT_FOLDER)).unwrap().save(&state, &meta).unwrap();
        let log = Log::open(&folder.path().join(LOG_FOLDER)).unwrap();
        let (sender, synced) = tokio::sync::oneshot::channel();
        log.append(entries, Box::new(move |result| drop(sender.send(result)))).await.unwrap();
        synced.await.unwrap().unwrap();
        log.close();

        let Everything { state, remains, .. } = read(folder.path()).unwrap();
        assert_eq!((remains.last_index, remains.kv_revision), (5, 2));
        assert_eq!(state.kv_get("x").unwrap().value, b"new");
    }
}
