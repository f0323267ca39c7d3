//! Replaces the JSON files that every run of a task writes, with little wear of the disk.
//!
//! [`replace_file`] allocates a file and frees one, which costs two large commits of the file system's journal. Here the
//! new content overwrites a second file, `NAME.new`, and the two then exchange their names. That is as atomic and
//! durable, and writes about a quarter as much. The second file keeps the previous content. All functions block.

use crate::reserve::{self, replace_file};
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The files are padded with spaces to a multiple of this, because a change of their size would be journalled.
const BLOCK_BYTES: usize = 4096;

/// Replaces a JSON file atomically and durably.
pub(crate) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let next = path.with_extension("new");
    if !next.exists() {
        let _ = fs::rename(path.with_extension("old"), &next);
    }
    // On a full disk, the reserve has room.
    if reserve::is_spare(path) || overwrite(&next, content).is_err() {
        return replace_file(path, content);
    }
    // The file may be missing, or its file system unable to exchange names.
    if renameat_with(CWD, &next, CWD, path, RenameFlags::EXCHANGE).is_err() {
        reserve::retry_on_full_disk(path, || fs::rename(&next, path))?;
    }
    atomic_file::sync_parent(path)
}

/// Removes a file that will be written again, and keeps its blocks for that.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if !reserve::is_spare(path) && fs::rename(path, path.with_extension("old")).is_ok() {
        return Ok(());
    }
    reserve::remove_file(path)
}

fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(false).mode(PRIVATE_MODE).open(path)?;
    let old_size = usize::try_from(file.metadata()?.len()).unwrap_or_default();
    let size = content.len().next_multiple_of(BLOCK_BYTES).max(old_size);
    let mut padded = content.to_vec();
    // The reserve knows its own files by their size, and would collect this one.
    padded.resize(if size == reserve::SPARE_FILE_BYTES { size + BLOCK_BYTES } else { size }, b' ');
    file.write_all(&padded)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn two_files_take_turns_also_across_removals() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("guard.json");
        let mut files = Vec::new();
        for (number, length) in [10, 13_000, 1, 5000, 0, 3, 4, 5].into_iter().enumerate() {
            let text = "x".repeat(length);
            write(&path, &serde_json::to_vec(&text).unwrap()).unwrap();
            assert_eq!(serde_json::from_slice::<String>(&fs::read(&path).unwrap()).unwrap(), text);
            // An open file keeps its number from being reused.
            files.push(File::open(&path).unwrap());
            if number % 2 == 1 {
                remove(&path).unwrap();
                assert!(!path.exists());
            }
        }
        assert_eq!(BTreeSet::from_iter(files.iter().map(|file| file.metadata().unwrap().ino())).len(), 2);
    }
}
