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
type Stamp = Option<(SystemTime, u64, u64)>;

/// Detects changes to a set of files by comparing their metadata with that of the last check.
#[derive(Debug)]
pub(crate) struct Files {
    paths: Vec<PathBuf>,
    seen: Mutex<Vec<Stamp>>,
}

impl Files {
    /// Records the current metadata of the files. Call this before reading them, so that no change is missed.
    pub(crate) fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let paths: Vec<_> = paths.into_iter().collect();
        let seen = Mutex::new(stamps(&paths));
        Self { paths, seen }
    }

    /// Whether the files should be reloaded now. Each change is reported once, even if the reload then fails.
    pub(crate) fn due(&self, reload: Reload) -> bool {
        let now = stamps(&self.paths);
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = *seen != now;
        *seen = now;
        !self.paths.is_empty() && (changed || reload == Reload::Always)
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    paths.iter().map(|path| stamp(path)).collect()
}

fn stamp(path: &Path) -> Stamp {
    let data = std::fs::metadata(path).ok()?;
    Some((data.modified().ok()?, data.len(), data.ino()))
}
