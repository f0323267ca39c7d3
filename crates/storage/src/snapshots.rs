//! The directory of snapshot files.

mod error;
mod partial;

pub use error::SnapshotFileError;
pub use partial::{Partial, PartialId};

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

/// The newest snapshot is retained, plus the previous one for the operator.
const KEPT: usize = 2;
/// The suffix of complete snapshots.
const SUFFIX: &str = ".snap";
/// The suffix of files that are being written. Leftovers are removed at startup.
const UNFINISHED: &str = ".tmp";
/// The extension that a corrupt snapshot is renamed to.
const DAMAGED: &str = "snap-damaged";
const BUFFER: usize = 256 * 1024;

/// The Raft metadata of a snapshot: the last applied entry and the membership at that point.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Meta {
    /// The last applied entry.
    pub applied: Option<Position>,
    pub members: Members,
    /// The entry that established `members`.
    pub members_at: Option<Position>,
}

/// A verified snapshot. The file is held open, so it stays readable after newer snapshots have replaced it.
#[derive(Clone)]
pub struct SnapshotFile {
    pub meta: Meta,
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
    pub fn stamp(&self) -> u64 {
        let Some(modified) = self.made() else { return 0 };
        let since_epoch = modified.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX)
    }

    /// When the file was written on this node.
    pub fn made(&self) -> Option<SystemTime> {
        self.file.metadata().ok()?.modified().ok()
    }

    pub(crate) fn open(path: PathBuf, meta: Meta) -> Result<Self, SnapshotFileError> {
        let file = open(&path)?;
        let size = file.metadata().map_err(SnapshotFileError::io(&path, "reading a snapshot"))?.len();
        Ok(Self { meta, size, path, file: Arc::new(file), state: None })
    }

    /// Reads the whole file, checks that it matches the expected metadata, and caches the state.
    pub(crate) fn checked(mut self) -> Result<Self, SnapshotFileError> {
        let (state, meta) = self.load()?;
        if meta.applied != self.meta.applied {
            let reason = "the last applied entry differs from the one that the sender announced".to_owned();
            return Err(SnapshotFileError::Meta { path: self.path, reason });
        }
        self.state = Some(state);
        Ok(self)
    }

    /// Reads `length` bytes from `offset`, or fewer at the end of the file. Does not affect other readers.
    pub fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>, SnapshotFileError> {
        let mut bytes = Vec::with_capacity(length);
        let limit = u64::try_from(length).unwrap_or(u64::MAX);
        let mut reader = ReadAt { file: Arc::clone(&self.file), offset }.take(limit);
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
    pub fn load(&self) -> Result<(State, Meta), SnapshotFileError> {
        load(ReadAt { file: Arc::clone(&self.file), offset: 0 }, &self.path)
    }
}

/// Reads a shared file without changing its cursor.
struct ReadAt {
    file: Arc<File>,
    offset: u64,
}

impl Read for ReadAt {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += u64::try_from(count).unwrap_or(0);
        Ok(count)
    }
}

/// The snapshot directory. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Snapshots {
    folder: Arc<PathBuf>,
    newest: Arc<Mutex<Option<SnapshotFile>>>,
    damaged: Arc<AtomicBool>,
}

impl Snapshots {
    /// Opens the directory, creating it if it is missing, and removes temporary files left by a crash.
    pub fn open(folder: &Path) -> Result<Self, SnapshotFileError> {
        fs::create_dir_all(folder).map_err(SnapshotFileError::io(folder, "creating the snapshot directory"))?;
        for name in names(folder)?.iter().filter(|name| name.ends_with(UNFINISHED)) {
            let path = folder.join(name);
            fs::remove_file(&path).map_err(SnapshotFileError::io(&path, "removing a temporary snapshot file"))?;
        }
        let snapshots = Self { folder: Arc::new(folder.to_owned()), newest: Arc::default(), damaged: Arc::default() };
        let newest_index = snapshots.finished()?.last().and_then(|path| index(path));
        snapshots.remove_parts(newest_index.unwrap_or(0))?;
        Ok(snapshots)
    }

    /// Loads the newest snapshot. If it is corrupt, there is no fallback to an older one, because the log entries after
    /// that one have been purged.
    pub fn restore(&self) -> Result<Option<(State, Meta)>, SnapshotFileError> {
        let Some(path) = self.finished()?.pop() else { return Ok(None) };
        let (state, meta) = load(open(&path)?, &path)?;
        self.set_newest(SnapshotFile::open(path, meta.clone())?);
        Ok(Some((state, meta)))
    }

    /// The newest snapshot that has been loaded or saved.
    pub fn newest(&self) -> Option<SnapshotFile> {
        self.newest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether the newest snapshot is corrupt and must be rewritten.
    pub fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }

    /// Verifies a snapshot that a receiver reported as corrupt. If the local file is corrupt too, renames it and
    /// returns true. Blocks, so do not call it on an async runtime thread.
    pub fn examine(&self, file: &SnapshotFile) -> bool {
        let Err(error) = file.load() else { return false };
        let new_path = file.path.with_extension(DAMAGED);
        let rename_result = fs::rename(&file.path, &new_path);
        tracing::error!(
            %error, ?rename_result, new_path = %new_path.display(),
            "a stored snapshot is corrupt; it was renamed and will be rewritten; check the disk"
        );
        let is_newest = self.newest().is_some_and(|newest| newest.path == file.path);
        self.damaged.store(is_newest, Ordering::Relaxed);
        true
    }

    fn set_newest(&self, file: SnapshotFile) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let index = |file: &SnapshotFile| file.meta.applied.map(|position| position.index);
        // A save can finish after a newer snapshot has been received.
        if newest.as_ref().is_none_or(|newest| index(newest) <= index(&file)) {
            *newest = Some(file);
            self.damaged.store(false, Ordering::Relaxed);
        }
    }

    /// Lists the complete snapshots, oldest first. The names are zero-padded, so they sort by index.
    fn finished(&self) -> Result<Vec<PathBuf>, SnapshotFileError> {
        let mut names = names(&self.folder)?;
        names.retain(|name| is_finished(name));
        names.sort();
        Ok(names.iter().map(|name| self.folder.join(name)).collect())
    }

    /// Atomically writes and syncs a snapshot, then removes old ones.
    pub fn save(&self, state: &State, meta: &Meta) -> Result<SnapshotFile, SnapshotFileError> {
        let (index, term) = meta.applied.map_or((0, 0), |position| (position.index, position.term));
        let path = self.folder.join(format!("{index:020}-{term:020}{SUFFIX}"));
        let unfinished = self.folder.join(format!("{index:020}-{term:020}{SUFFIX}{UNFINISHED}"));
        if let Err(cause) = write(&unfinished, state, meta) {
            // Remove the partial file to free its space.
            let _ = fs::remove_file(&unfinished);
            return Err(SnapshotFileError::io(&unfinished, "writing a snapshot")(cause));
        }
        fs::rename(&unfinished, &path).map_err(SnapshotFileError::io(&path, "renaming a snapshot"))?;
        sync_folder(&self.folder)?;
        self.prune(index);
        let file = SnapshotFile::open(path, meta.clone())?;
        self.set_newest(file.clone());
        Ok(file)
    }

    /// Removes old snapshots, and partial snapshots up to `index`. A failure only wastes space, so it is not an error.
    fn prune(&self, index: u64) {
        let (Ok(()), Ok(mut found)) = (self.remove_parts(index), self.finished()) else { return };
        found.truncate(found.len().saturating_sub(KEPT));
        for path in found {
            if let Err(error) = fs::remove_file(&path) {
                tracing::warn!(path = %path.display(), %error, "failed to remove an old snapshot");
            }
        }
    }

    /// Opens or creates the partial file for this snapshot, and removes all other partial files.
    pub fn part(&self, id: &PartialId) -> Result<Partial, SnapshotFileError> {
        let wanted = id.name();
        for name in names(&self.folder)?.iter().filter(|name| name.ends_with(partial::SUFFIX) && **name != wanted) {
            partial::remove(&self.folder.join(name));
        }
        Partial::open(&self.folder, id)
    }

    /// Removes the partial snapshots whose last entry is at or below `index`.
    fn remove_parts(&self, index: u64) -> Result<(), SnapshotFileError> {
        let stale = |name: &&String| {
            name.ends_with(partial::SUFFIX) && partial::index(name).is_none_or(|applied| applied <= index)
        };
        for name in names(&self.folder)?.iter().filter(stale) {
            partial::remove(&self.folder.join(name));
        }
        Ok(())
    }
}

fn names(folder: &Path) -> Result<Vec<String>, SnapshotFileError> {
    let io = |cause| SnapshotFileError::io(folder, "listing the snapshot directory")(cause);
    let entries = fs::read_dir(folder).map_err(io)?;
    entries.map(|entry| Ok(entry.map_err(io)?.file_name().to_string_lossy().into_owned())).collect()
}

pub(crate) fn is_finished(name: &str) -> bool {
    let numbers = name.strip_suffix(SUFFIX).and_then(|stem| stem.split_once('-'));
    let number = |text: &str| text.len() == 20 && text.bytes().all(|byte| byte.is_ascii_digit());
    numbers.is_some_and(|(index, term)| number(index) && number(term))
}

/// Parses the index of the last applied entry from a snapshot's file name.
fn index(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.split('-').next()?.parse().ok()
}

fn write(path: &Path, state: &State, meta: &Meta) -> std::io::Result<()> {
    atomic_file::write_buffered(path, DEFAULT_MODE, |out| snapshot::write(state, &longshore_wire::encode(meta), out))
}

fn open(path: &Path) -> Result<File, SnapshotFileError> {
    File::open(path).map_err(SnapshotFileError::io(path, "opening a snapshot"))
}

fn load(input: impl Read, path: &Path) -> Result<(State, Meta), SnapshotFileError> {
    let mut input = BufReader::with_capacity(BUFFER, input);
    let (state, meta) =
        snapshot::read(&mut input).map_err(|cause| SnapshotFileError::Snapshot { path: path.to_owned(), cause })?;
    let meta = longshore_wire::decode(&meta)
        .map_err(|error| SnapshotFileError::Meta { path: path.to_owned(), reason: error.to_string() })?;
    Ok((state, meta))
}

fn sync_folder(folder: &Path) -> Result<(), SnapshotFileError> {
    durable::sync(folder).map_err(SnapshotFileError::io(folder, "syncing the snapshot directory"))
}

#[cfg(test)]
mod tests;
