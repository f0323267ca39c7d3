//! Saved snapshots: the whole state as one file, for backups.
//!
//! The format is that of the snapshots in a data directory, plus the time at which it was taken. The file contains the
//! verifiers of all credentials and every value of the key-value store, but no archives of apps. A file is called intact only
//! after all of it was read.

use crate::data_folder::{self, FolderError};
use crate::durable;
use crate::entry::{Members, Position};
use crate::founding::{self, Founded, FoundingError};
use crate::snapshots::Meta;
use longshore_state::snapshot::{self, SnapshotError};
use longshore_state::{Counts, State};
use longshore_wire::{ClusterId, Digest};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Buffer of the file.
const BUFFER: usize = 256 * 1024;

/// Why a saved snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SavedError {
    /// The file cannot be read.
    #[error("{}: the file cannot be opened: {cause}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        cause: io::Error,
    },
    /// It is damaged, or no snapshot at all.
    #[error("{}: {cause}", path.display())]
    Snapshot {
        /// The file.
        path: PathBuf,
        /// How it shows.
        cause: SnapshotError,
    },
    /// It is damaged outside of the state.
    #[error("{}: {why}; take another copy", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// How it shows.
        why: String,
    },
    /// The state was never that of a cluster.
    #[error("{}: the snapshot is intact but holds no cluster; it was taken before the cluster was founded", path.display())]
    Empty {
        /// The file.
        path: PathBuf,
    },
    /// The data directory is in use.
    #[error("{}: this directory is not empty; choose an empty one, since this may be the only copy of its files", path.display())]
    Occupied {
        /// The directory.
        path: PathBuf,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The data directory cannot be filled.
    #[error(transparent)]
    Founding(#[from] FoundingError),
}

/// The meta of a saved snapshot. A reader of [`Meta`] skips what it does not know.
#[derive(Debug, Serialize, Deserialize)]
struct Description {
    applied: Option<Position>,
    members: Members,
    members_at: Option<Position>,
    #[serde(default)]
    taken_ms: Option<u64>,
    /// Lets a release that cannot read the state save it, with its archives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    contents: Option<Contents>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Contents {
    cluster: String,
    cluster_id: ClusterId,
    counts: Counts,
    kv_revision: u64,
    archives: Vec<(Digest, u64)>,
}

impl Contents {
    fn of(state: &State) -> Option<Self> {
        state.cluster().map(|cluster| Self {
            cluster: cluster.name.clone(),
            cluster_id: cluster.id,
            counts: state.counts(),
            kv_revision: state.kv_revision(),
            archives: state.blobs().into_iter().collect(),
        })
    }

    fn summary(self, description: &Description, size: u64) -> Summary {
        let Self { cluster, cluster_id, counts, kv_revision, archives } = self;
        let (index, term) = description.applied.map_or((0, 0), |position| (position.index, position.term));
        Summary {
            cluster,
            cluster_id,
            index,
            term,
            taken_ms: description.taken_ms,
            counts,
            kv_revision,
            archives,
            size,
        }
    }
}

/// What a saved snapshot holds.
#[derive(Debug, Clone)]
pub struct Summary {
    /// Name of the cluster.
    pub cluster: String,
    /// Its id.
    pub cluster_id: ClusterId,
    /// The last log index in it.
    pub index: u64,
    /// The term of that.
    pub term: u64,
    /// When it was taken, in Unix milliseconds; `None` for a file out of a data directory.
    pub taken_ms: Option<u64>,
    /// How much there is in it.
    pub counts: Counts,
    /// The KV's revision.
    pub kv_revision: u64,
    /// The archives that its apps need, with their sizes in bytes.
    pub archives: Vec<(Digest, u64)>,
    /// Bytes of the file.
    pub size: u64,
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Writes the state as a saved snapshot.
///
/// # Errors
/// When `out` fails.
pub fn write(state: &State, applied: Option<Position>, out: &mut impl Write) -> io::Result<()> {
    let members = Members::default();
    let description =
        Description { applied, members, members_at: None, taken_ms: Some(now_ms()), contents: Contents::of(state) };
    snapshot::write(state, &longshore_wire::encode(&description), out)
}

/// Writes the state into a new file, under its name only when it is complete and synced. Only its owner may read it.
///
/// # Errors
/// When the disk refuses.
pub fn write_file(state: &State, applied: Option<Position>, folder: &Path, name: &str) -> io::Result<()> {
    durable::replace(folder, name, |out| write(state, applied, out))
}

/// Reads and checks a whole saved snapshot. For one of a newer feature level, only the checksums are checked.
///
/// # Errors
/// Says what is damaged, and where.
pub fn verify(path: &Path) -> Result<Summary, SavedError> {
    match load(path) {
        Err(error @ SavedError::Snapshot { cause: SnapshotError::TooNew(_), .. }) => {
            let ((), mut description, size) = read(path, |input| Ok(((), snapshot::check(input)?)))?;
            Ok(description.contents.take().ok_or(error)?.summary(&description, size))
        }
        loaded => loaded.map(|(_, _, summary)| summary),
    }
}

/// Founds a new group of one node from a saved snapshot, in a directory that is empty or not there yet.
///
/// # Errors
/// See [`SavedError`]; a directory that has something in it is not touched.
pub async fn restore(path: &Path, data: &Path) -> Result<(Summary, Founded), SavedError> {
    let (state, meta, summary) = load(path)?;
    match fs::read_dir(data).map(|mut items| items.next().is_some()) {
        Ok(true) => return Err(SavedError::Occupied { path: data.to_owned() }),
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            return Err(SavedError::Io { path: data.to_owned(), cause });
        }
        _ => (),
    }
    let _lock = data_folder::lock(data)?;
    let founded = founding::found(data, state, meta, None).await?;
    Ok((summary, founded))
}

fn load(path: &Path) -> Result<(State, Meta, Summary), SavedError> {
    let (state, description, size) = read(path, snapshot::read)?;
    let contents = Contents::of(&state).ok_or_else(|| SavedError::Empty { path: path.to_owned() })?;
    let summary = contents.summary(&description, size);
    let Description { applied, members, members_at, .. } = description;
    Ok((state, Meta { applied, members, members_at }, summary))
}

/// Returns what `parse` has read, the description and the file's size.
fn read<T>(
    path: &Path,
    parse: impl FnOnce(&mut BufReader<File>) -> Result<(T, Vec<u8>), SnapshotError>,
) -> Result<(T, Description, u64), SavedError> {
    let io = |cause| SavedError::Io { path: path.to_owned(), cause };
    let damaged = |why: String| SavedError::Damaged { path: path.to_owned(), why };
    let file = File::open(path).map_err(io)?;
    let size = file.metadata().map_err(io)?.len();
    let mut input = BufReader::with_capacity(BUFFER, file);
    let (parsed, meta) = parse(&mut input).map_err(|cause| SavedError::Snapshot { path: path.to_owned(), cause })?;
    let extra = input.bytes().count();
    if extra > 0 {
        return Err(damaged(format!("{extra} bytes follow the end of the snapshot")));
    }
    let description =
        longshore_wire::decode(&meta).map_err(|error| damaged(format!("its description is damaged: {error}")))?;
    Ok((parsed, description, size))
}

#[cfg(test)]
mod tests;
