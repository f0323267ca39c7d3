//! The directory of snapshot files.

mod error;
mod partial;

pub use error::SnapshotFileError;
pub use partial::{PartialSnapshot, PartialSnapshotId};

use crate::durable;
use crate::entry::{Members, Position};
use longshore_state::{State, snapshot};
use longshore_util::atomic_file::{self, DEFAULT_MODE};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

/// How many snapshots are retained: the newest, and the previous one for the operator.
const RETAINED_SNAPSHOTS: usize = 2;
/// The suffix of complete snapshots.
const SUFFIX: &str = ".snap";
/// The suffix of files that are being written. Leftovers are removed at startup.
const TEMP_SUFFIX: &str = ".tmp";
/// The extension that a corrupt snapshot is renamed to.
const CORRUPT_EXTENSION: &str = "snap-damaged";
const READ_BUFFER_BYTES: usize = 256 * 1024;

/// The Raft metadata of a snapshot: the last applied entry and the membership at that point.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SnapshotMetadata {
    /// The last applied entry.
    pub applied: Option<Position>,
    pub members: Members,
    /// The position of the log entry that established `members`.
    pub members_at: Option<Position>,
}

/// A verified snapshot. The file is held open, so it stays readable after newer snapshots have replaced it.
#[derive(Clone)]
pub struct SnapshotFile {
    pub meta: SnapshotMetadata,
    /// The file size in bytes.
    pub size: u64,
    path: PathBuf,
    file: Arc<File>,
    /// The decoded state, if it has already been read.
    state: Option<State>,
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotFile").field("path", &self.path).field("size", &self.size).finish_non_exhaustive()
    }
}

impl SnapshotFile {
    /// The modification time in Unix nanoseconds, which distinguishes files with the same state and size.
    pub fn modified_nanos(&self) -> u64 {
        let Some(modified) = self.modified() else { return 0 };
        let since_epoch = modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX)
    }

    /// When the file was written on this node.
    pub fn modified(&self) -> Option<SystemTime> {
        self.file.metadata().ok()?.modified().ok()
    }

    pub(crate) fn open(path: PathBuf, meta: SnapshotMetadata) -> Result<Self, SnapshotFileError> {
        let file = open(&path)?;
        let size = file.metadata().map_err(SnapshotFileError::io(&path, "reading a snapshot"))?.len();
        Ok(Self { meta, size, path, file: Arc::new(file), state: None })
    }

    /// Reads the whole file, checks that it matches the expected metadata, and caches the state.
    pub(crate) fn verify(mut self) -> Result<Self, SnapshotFileError> {
        let (state, meta) = self.load()?;
        if meta.applied != self.meta.applied {
            let reason =
                "the received snapshot's last applied entry differs from the one that the sending node announced"
                    .to_owned();
            return Err(SnapshotFileError::InvalidMetadata { path: self.path, reason });
        }
        self.state = Some(state);
        Ok(self)
    }

    /// Reads `length` bytes from `offset`, or fewer at the end of the file. Does not affect other readers.
    pub fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>, SnapshotFileError> {
        let mut bytes = Vec::with_capacity(length);
        let limit = u64::try_from(length).unwrap_or(u64::MAX);
        let mut reader = PositionalReader { file: Arc::clone(&self.file), offset }.take(limit);
        reader.read_to_end(&mut bytes).map_err(SnapshotFileError::io(&self.path, "reading a snapshot"))?;
        Ok(bytes)
    }

    /// Returns the state in the snapshot, reading the file unless the state is cached.
    pub fn state(&self) -> Result<State, SnapshotFileError> {
        match &self.state {
            Some(state) => Ok(state.clone()),
            None => self.load().map(|(state, _)| state),
        }
    }

    /// Reads and verifies the whole file.
    pub fn load(&self) -> Result<(State, SnapshotMetadata), SnapshotFileError> {
        load(PositionalReader { file: Arc::clone(&self.file), offset: 0 }, &self.path)
    }
}

/// Reads a shared file without changing its cursor.
struct PositionalReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for PositionalReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += u64::try_from(count).unwrap_or(0);
        Ok(count)
    }
}

/// The snapshot directory. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Snapshots {
    dir: Arc<PathBuf>,
    newest: Arc<Mutex<Option<SnapshotFile>>>,
    newest_is_corrupt: Arc<AtomicBool>,
}

impl Snapshots {
    /// Opens the directory, creating it if it is missing, and removes temporary files left by a crash.
    pub fn open(dir: &Path) -> Result<Self, SnapshotFileError> {
        fs::create_dir_all(dir).map_err(SnapshotFileError::io(dir, "creating the snapshot directory"))?;
        for name in file_names(dir)?.iter().filter(|name| name.ends_with(TEMP_SUFFIX)) {
            let path = dir.join(name);
            fs::remove_file(&path).map_err(SnapshotFileError::io(&path, "removing a temporary snapshot file"))?;
        }
        let snapshots =
            Self { dir: Arc::new(dir.to_owned()), newest: Arc::default(), newest_is_corrupt: Arc::default() };
        let newest_index = snapshots.list_complete()?.last().and_then(|path| parse_index(path));
        snapshots.remove_stale_partials(newest_index.unwrap_or(0))?;
        Ok(snapshots)
    }

    /// Loads the newest snapshot. If it is corrupt, there is no fallback to an older one, because the log entries after
    /// that one have been purged.
    pub fn load_newest(&self) -> Result<Option<(State, SnapshotMetadata)>, SnapshotFileError> {
        let Some(path) = self.list_complete()?.pop() else { return Ok(None) };
        let (state, meta) = load(open(&path)?, &path)?;
        self.set_newest(SnapshotFile::open(path, meta.clone())?);
        Ok(Some((state, meta)))
    }

    /// The newest snapshot that has been loaded or saved.
    pub fn newest(&self) -> Option<SnapshotFile> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether the newest snapshot is corrupt and must be rewritten.
    pub fn is_newest_corrupt(&self) -> bool {
        self.newest_is_corrupt.load(Ordering::Relaxed)
    }

    /// Verifies a snapshot that a receiver reported as corrupt. If the local file is corrupt too, renames it and
    /// returns true. Blocks, so do not call it on an async runtime thread.
    pub fn quarantine_if_corrupt(&self, file: &SnapshotFile) -> bool {
        let Err(error) = file.load() else { return false };
        let new_path = file.path.with_extension(CORRUPT_EXTENSION);
        let rename_result = fs::rename(&file.path, &new_path);
        tracing::error!(
            %error, ?rename_result, new_path = %new_path.display(),
            "a stored snapshot is corrupt; it was renamed and will be rewritten; check the disk"
        );
        let is_newest = self.newest().is_some_and(|newest| newest.path == file.path);
        self.newest_is_corrupt.store(is_newest, Ordering::Relaxed);
        true
    }

    /// Records `file` as the newest snapshot, unless a newer one is already known.
    fn set_newest(&self, file: SnapshotFile) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let applied_index = |file: &SnapshotFile| file.meta.applied.map(|position| position.index);
        // A save can finish after a newer snapshot has been received.
        if newest.as_ref().is_none_or(|newest| applied_index(newest) <= applied_index(&file)) {
            *newest = Some(file);
            self.newest_is_corrupt.store(false, Ordering::Relaxed);
        }
    }

    /// Lists the complete snapshots, oldest first. The names are zero-padded, so they sort by index.
    fn list_complete(&self) -> Result<Vec<PathBuf>, SnapshotFileError> {
        let mut names = file_names(&self.dir)?;
        names.retain(|name| is_snapshot_name(name));
        names.sort();
        Ok(names.iter().map(|name| self.dir.join(name)).collect())
    }

    /// Atomically writes and syncs a snapshot, then removes old ones.
    pub fn save(&self, state: &State, meta: &SnapshotMetadata) -> Result<SnapshotFile, SnapshotFileError> {
        let (index, term) = meta.applied.map_or((0, 0), |position| (position.index, position.term));
        let path = self.dir.join(format!("{index:020}-{term:020}{SUFFIX}"));
        let temp_path = self.dir.join(format!("{index:020}-{term:020}{SUFFIX}{TEMP_SUFFIX}"));
        if let Err(cause) = write(&temp_path, state, meta) {
            // Remove the partial file to free its space.
            let _ = fs::remove_file(&temp_path);
            return Err(SnapshotFileError::io(&temp_path, "writing a snapshot")(cause));
        }
        fs::rename(&temp_path, &path).map_err(SnapshotFileError::io(&path, "renaming a snapshot"))?;
        sync_dir(&self.dir)?;
        self.prune(index);
        let file = SnapshotFile::open(path, meta.clone())?;
        self.set_newest(file.clone());
        Ok(file)
    }

    /// Removes the snapshots before the newest durable one, which the node does not need, to free their space.
    pub fn remove_previous(&self) {
        let (Some(newest), Ok(paths)) = (self.newest(), self.list_complete()) else { return };
        // The operator may need the previous snapshot in place of a corrupt one.
        if !self.is_newest_corrupt() {
            remove_old(paths.iter().filter(|path| **path < newest.path));
        }
    }

    /// The total size of the complete snapshots.
    pub fn total_bytes(&self) -> u64 {
        let paths = self.list_complete().unwrap_or_default();
        paths.iter().filter_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.len()).sum()
    }

    /// Removes old snapshots, and partial snapshots up to `index`.
    fn prune(&self, index: u64) {
        let (Ok(()), Ok(paths)) = (self.remove_stale_partials(index), self.list_complete()) else { return };
        remove_old(paths.iter().rev().skip(RETAINED_SNAPSHOTS));
    }

    /// Opens or creates the partial file for this snapshot, and removes all other partial files.
    pub fn open_partial(&self, id: &PartialSnapshotId) -> Result<PartialSnapshot, SnapshotFileError> {
        let file_name = id.file_name();
        for name in file_names(&self.dir)?.iter().filter(|name| name.ends_with(partial::SUFFIX) && **name != file_name)
        {
            partial::remove(&self.dir.join(name));
        }
        PartialSnapshot::open(&self.dir, id)
    }

    /// Removes the partial snapshots whose last entry is at or below `index`.
    fn remove_stale_partials(&self, index: u64) -> Result<(), SnapshotFileError> {
        let is_stale = |name: &&String| {
            name.ends_with(partial::SUFFIX) && partial::parse_index(name).is_none_or(|applied| applied <= index)
        };
        for name in file_names(&self.dir)?.iter().filter(is_stale) {
            partial::remove(&self.dir.join(name));
        }
        Ok(())
    }
}

/// Removes old snapshots. A failure only wastes space, so it is not an error.
fn remove_old<'a>(paths: impl Iterator<Item = &'a PathBuf>) {
    for path in paths {
        if let Err(error) = fs::remove_file(path) {
            tracing::warn!(path = %path.display(), %error, "failed to remove an old snapshot");
        }
    }
}

fn file_names(dir: &Path) -> Result<Vec<String>, SnapshotFileError> {
    let io_error = |cause| SnapshotFileError::io(dir, "listing the snapshot directory")(cause);
    let entries = fs::read_dir(dir).map_err(io_error)?;
    entries.map(|entry| Ok(entry.map_err(io_error)?.file_name().to_string_lossy().into_owned())).collect()
}

/// Whether `name` is the file name of a complete snapshot: `INDEX-TERM.snap`, with 20 digits for each number.
pub(crate) fn is_snapshot_name(name: &str) -> bool {
    let numbers = name.strip_suffix(SUFFIX).and_then(|stem| stem.split_once('-'));
    let is_padded_number = |text: &str| text.len() == 20 && text.bytes().all(|byte| byte.is_ascii_digit());
    numbers.is_some_and(|(index, term)| is_padded_number(index) && is_padded_number(term))
}

/// Parses the index of the last applied entry from a snapshot's file name.
fn parse_index(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.split('-').next()?.parse().ok()
}

fn write(path: &Path, state: &State, meta: &SnapshotMetadata) -> std::io::Result<()> {
    atomic_file::write_buffered(path, DEFAULT_MODE, |out| snapshot::write(state, &longshore_wire::encode(meta), out))
}

fn open(path: &Path) -> Result<File, SnapshotFileError> {
    File::open(path).map_err(SnapshotFileError::io(path, "opening a snapshot"))
}

fn load(input: impl Read, path: &Path) -> Result<(State, SnapshotMetadata), SnapshotFileError> {
    let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
    let (state, meta) =
        snapshot::read(&mut input).map_err(|cause| SnapshotFileError::Snapshot { path: path.to_owned(), cause })?;
    let meta = longshore_wire::decode(&meta)
        .map_err(|error| SnapshotFileError::InvalidMetadata { path: path.to_owned(), reason: error.to_string() })?;
    Ok((state, meta))
}

fn sync_dir(dir: &Path) -> Result<(), SnapshotFileError> {
    durable::sync(dir).map_err(SnapshotFileError::io(dir, "syncing the snapshot directory"))
}

#[cfg(test)]
mod tests;
