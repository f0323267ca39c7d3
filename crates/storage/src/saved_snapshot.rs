//! Saved snapshots: the whole state as one file, for backups.
//!
//! The format is that of the snapshots in a data directory, plus the time at which the snapshot was taken and the
//! wrapped secret keys. The file contains the verifiers of all credentials and every value in the key-value store, but
//! no app archives. It either has the files of the topics' segments, or they are in a directory beside it. A file is reported as intact only after it has been read completely.

use crate::data_dir::{self, DataDirError};
use crate::durable;
use crate::entry::{Members, Position};
use crate::layout::TOPIC_DIR;
use crate::new_group::{self, NewGroup, NewGroupError};
use crate::secret_keys::WrappedKeys;
use crate::snapshots::SnapshotMetadata;
use crate::topic_files::TopicFiles;
use longshore_state::snapshot::{self, LoadSegment, SnapshotError};
use longshore_state::{Counts, Segment, State, StoredTarget};
use longshore_wire::{ClusterId, Digest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const READ_BUFFER_BYTES: usize = 256 * 1024;

/// An error verifying or restoring a saved snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SavedSnapshotError {
    #[error("{}: failed to open the file: {cause}", path.display())]
    Io { path: PathBuf, cause: io::Error },
    /// The file is corrupt, is from an incompatible release, or is not a snapshot.
    #[error("{}: {cause}", path.display())]
    Snapshot { path: PathBuf, cause: SnapshotError },
    /// The metadata is invalid, or the file has trailing bytes.
    #[error("{}: {reason}; use another copy", path.display())]
    Corrupt { path: PathBuf, reason: String },
    /// The snapshot at `path` holds a state in which no cluster was ever initialized.
    #[error("{}: the snapshot is intact but holds no cluster; it was taken before the cluster was bootstrapped", path.display())]
    NoCluster { path: PathBuf },
    /// The data directory at `path`, into which the snapshot was to be restored, is not empty.
    #[error("{}: this directory is not empty; stop the node and move the directory aside. Keep it, because its files may be the only copy", path.display())]
    DirNotEmpty { path: PathBuf },
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The files of the new group cannot be written.
    #[error(transparent)]
    NewGroup(#[from] NewGroupError),
}

/// The metadata of a saved snapshot. It extends [`SnapshotMetadata`], whose decoder ignores the extra fields.
#[derive(Debug, Serialize, Deserialize)]
struct SavedMetadata {
    /// The position of the last log entry that the snapshot includes.
    applied: Option<Position>,
    /// The Raft membership at the time of the snapshot.
    members: Members,
    /// The position of the log entry that established `members`.
    members_at: Option<Position>,
    /// When the snapshot was taken, in Unix milliseconds.
    #[serde(default)]
    taken_ms: Option<u64>,
    /// Lets a release that cannot decode the state still save the snapshot and its archives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    contents: Option<Contents>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    wrapped_keys: Option<Vec<WrappedKeys>>,
}

/// A description of the state, stored in a saved snapshot's metadata. The fields are those of `Summary`.
#[derive(Debug, Serialize, Deserialize)]
struct Contents {
    /// The cluster name.
    cluster: String,
    cluster_id: ClusterId,
    /// The number of records of each kind.
    counts: Counts,
    kv_revision: u64,
    /// The digest and size in bytes of each archive that the installed apps need.
    archives: Vec<(Digest, u64)>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    needed_keys: BTreeSet<u64>,
}

impl Contents {
    fn from_state(state: &State) -> Option<Self> {
        let secrets = state.flows().secrets().iter().filter_map(|secret| secret.value.as_ref());
        let webhooks = state.webhooks().iter().filter_map(|webhook| match &webhook.target {
            StoredTarget::Sealed(sealed) => Some(sealed),
            _ => None,
        });
        state.cluster().map(|cluster| Self {
            cluster: cluster.name.clone(),
            cluster_id: cluster.id,
            counts: state.counts(),
            kv_revision: state.kv_revision(),
            archives: state.flows().apps().blobs().into_iter().collect(),
            needed_keys: secrets.chain(webhooks).map(|sealed| sealed.key).collect(),
        })
    }

    fn into_summary(self, metadata: &SavedMetadata, size: u64) -> Summary {
        let Self { cluster, cluster_id, counts, kv_revision, archives, needed_keys } = self;
        let (index, term) = metadata.applied.map_or((0, 0), |position| (position.index, position.term));
        Summary {
            cluster,
            cluster_id,
            index,
            term,
            taken_ms: metadata.taken_ms,
            counts,
            kv_revision,
            archives,
            needed_keys,
            wrapped_keys: metadata.wrapped_keys.clone(),
            size,
            damaged_segments: 0,
        }
    }
}

/// A summary of a saved snapshot.
#[derive(Debug, Clone)]
pub struct Summary {
    /// The cluster name.
    pub cluster: String,
    pub cluster_id: ClusterId,
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of the last applied entry.
    pub term: u64,
    /// When the snapshot was taken, in Unix milliseconds. `None` for a file copied from a data directory.
    pub taken_ms: Option<u64>,
    /// The number of records of each kind.
    pub counts: Counts,
    /// The revision of the key-value store.
    pub kv_revision: u64,
    /// The archives that the installed apps need, with their sizes in bytes.
    pub archives: Vec<(Digest, u64)>,
    /// The ids of the keys that encrypt the current secrets and the webhooks.
    pub needed_keys: BTreeSet<u64>,
    /// `None` for a file that was saved before 0.10.0, or copied from a data directory.
    pub wrapped_keys: Option<Vec<WrappedKeys>>,
    /// The file size in bytes.
    pub size: u64,
    /// The number of files of records that are missing or damaged.
    pub damaged_segments: usize,
}

impl Summary {
    /// The ids of the needed keys that the snapshot has.
    pub fn included_keys(&self) -> BTreeSet<u64> {
        let wrapped = self.wrapped_keys.iter().flatten().flat_map(|wrapped| &wrapped.ids);
        wrapped.copied().filter(|id| self.needed_keys.contains(id)).collect()
    }
}

fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Writes the state as a saved snapshot, with the files of segments that `load` returns.
///
/// # Errors
/// If writing to `out` fails.
pub fn write(
    state: &State,
    applied: Option<Position>,
    keys: &[WrappedKeys],
    out: &mut impl Write,
    load: &mut LoadSegment<'_>,
) -> io::Result<()> {
    let members = Members::default();
    let metadata = SavedMetadata {
        applied,
        members,
        members_at: None,
        taken_ms: Some(now_ms()),
        contents: Contents::from_state(state),
        wrapped_keys: Some(keys.to_vec()),
    };
    snapshot::write_with(state, &longshore_wire::encode(&metadata), out, load)
}

/// Atomically writes the state as a saved snapshot to a file with mode 0600. It only names the segments.
///
/// # Errors
/// On an I/O error.
pub fn write_file(
    state: &State,
    applied: Option<Position>,
    keys: &[WrappedKeys],
    dir: &Path,
    name: &str,
) -> io::Result<()> {
    durable::replace_file(dir, name, |out| write(state, applied, keys, out, &mut |_| Ok(None)))
}

/// Reads and verifies a saved snapshot. If it has a newer feature level, only the checksums are verified.
///
/// # Errors
/// If the file is unreadable or corrupt. The error says where.
pub fn verify(path: &Path) -> Result<Summary, SavedSnapshotError> {
    match load(path, None) {
        Err(error @ SavedSnapshotError::Snapshot { cause: SnapshotError::TooNew(_), .. }) => {
            let ((), mut metadata, size) = read(path, |input| Ok(((), snapshot::check(input)?)))?;
            Ok(metadata.contents.take().ok_or(error)?.into_summary(&metadata, size))
        }
        loaded => loaded.map(|(_, _, summary)| summary),
    }
}

/// Creates a single-node group from a saved snapshot. The data directory must be empty or missing.
///
/// # Errors
/// See [`SavedSnapshotError`]. A non-empty directory is left untouched. Call [`verify`] first, to leave a missing one
/// untouched too.
pub async fn restore(path: &Path, data_dir: &Path) -> Result<(Summary, NewGroup), SavedSnapshotError> {
    // A new file system has `lost+found`, and its mount point cannot be moved aside. A failed restore leaves the lock.
    let is_used = |entry: io::Result<fs::DirEntry>| {
        !entry.is_ok_and(|entry| entry.file_name() == "lost+found" || entry.file_name() == crate::layout::LOCK_FILE)
    };
    match fs::read_dir(data_dir).map(|mut entries| entries.any(is_used)) {
        Ok(true) => return Err(SavedSnapshotError::DirNotEmpty { path: data_dir.to_owned() }),
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
            return Err(SavedSnapshotError::Io { path: data_dir.to_owned(), cause });
        }
        _ => (),
    }
    let _lock = data_dir::lock(data_dir)?;
    let topics = TopicFiles::at(data_dir.join(TOPIC_DIR));
    let (state, meta, summary) =
        load(path, Some(&topics)).inspect_err(|_| drop(durable::remove_dir_all(topics.dir())))?;
    let keys = summary.wrapped_keys.as_deref().unwrap_or_default();
    WrappedKeys::stage(data_dir, keys).map_err(|cause| SavedSnapshotError::Io { path: data_dir.to_owned(), cause })?;
    let group = new_group::create(data_dir, state, meta, None).await?;
    Ok((summary, group))
}

/// Reads a saved snapshot and checks the files of its segments, which it stores in `target`.
fn load(path: &Path, target: Option<&TopicFiles>) -> Result<(State, SnapshotMetadata, Summary), SavedSnapshotError> {
    let beside = TopicFiles::of_snapshot(path.canonicalize().as_deref().unwrap_or(path));
    let mut damaged_segments = 0;
    let mut take = |segment: &Segment, file: &mut Option<Vec<u8>>| {
        let file = file.take().map_or_else(|| beside.load(segment), Ok)?;
        let is_intact = segment.is_intact(&file);
        damaged_segments += usize::from(!is_intact);
        target.filter(|_| !file.is_empty()).map_or(Ok(()), |target| target.write([(segment.id, &*file)]))
    };
    let (state, metadata, size) = read(path, |input| snapshot::read_with(input, &mut take))?;
    let contents =
        Contents::from_state(&state).ok_or_else(|| SavedSnapshotError::NoCluster { path: path.to_owned() })?;
    let summary = Summary { damaged_segments, ..contents.into_summary(&metadata, size) };
    let SavedMetadata { applied, members, members_at, .. } = metadata;
    Ok((state, SnapshotMetadata { applied, members, members_at }, summary))
}

/// Reads a saved snapshot with `parse`. Returns the output of `parse`, the metadata and the file size.
fn read<T>(
    path: &Path,
    parse: impl FnOnce(&mut BufReader<File>) -> Result<(T, Vec<u8>), SnapshotError>,
) -> Result<(T, SavedMetadata, u64), SavedSnapshotError> {
    let io_error = |cause| SavedSnapshotError::Io { path: path.to_owned(), cause };
    let corrupt = |reason: String| SavedSnapshotError::Corrupt { path: path.to_owned(), reason };
    let file = File::open(path).map_err(io_error)?;
    let size = file.metadata().map_err(io_error)?.len();
    let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, file);
    let (parsed, metadata_bytes) =
        parse(&mut input).map_err(|cause| SavedSnapshotError::Snapshot { path: path.to_owned(), cause })?;
    let trailing = input.bytes().count();
    if trailing > 0 {
        return Err(corrupt(format!("{trailing} bytes follow the end of the snapshot")));
    }
    let metadata = longshore_wire::decode(&metadata_bytes)
        .map_err(|error| corrupt(format!("the snapshot metadata is corrupt: {error}")))?;
    Ok((parsed, metadata, size))
}

#[cfg(test)]
mod tests;
