//! Detects modified or replaced files, so that they can be reloaded without a restart.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

/// When to reload files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// Only if a file has changed since the last check.
    IfChanged,
    /// Even if no file has changed.
    Always,
}

/// A file's modification time, length and inode, or `None` if the file does not exist.
type FileStamp = Option<(SystemTime, u64, u64)>;

/// Detects changes to a set of files by comparing their metadata with that of the last check.
#[derive(Debug)]
pub(crate) struct FileWatcher {
    paths: Vec<PathBuf>,
    last_stamps: Mutex<Vec<FileStamp>>,
}

impl FileWatcher {
    /// Records the current metadata of the files. Call this before reading them, so that no change is missed.
    pub(crate) fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let paths: Vec<_> = paths.into_iter().collect();
        let last_stamps = Mutex::new(read_stamps(&paths));
        Self { paths, last_stamps }
    }

    /// Whether the files should be reloaded now. Each change is reported once, even if the reload then fails.
    pub(crate) fn should_reload(&self, reload: Reload) -> bool {
        let current = read_stamps(&self.paths);
        let mut last_stamps = self.last_stamps.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = *last_stamps != current;
        *last_stamps = current;
        !self.paths.is_empty() && (changed || reload == Reload::Always)
    }
}

fn read_stamps(paths: &[PathBuf]) -> Vec<FileStamp> {
    paths.iter().map(|path| read_stamp(path)).collect()
}

fn read_stamp(path: &Path) -> FileStamp {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
}
