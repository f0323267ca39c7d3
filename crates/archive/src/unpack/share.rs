//! Keeps a large file once, however many unpacked archives have it.

use super::verify::verify_file;
use longshore_wire::app::FileEntry;
use std::cmp::Reverse;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A smaller file is not worth the search.
pub(super) const MIN_SHARED_BYTES: u64 = 1 << 20;
/// Each candidate is read whole. The latest version may be one that was rolled back.
const MAX_CANDIDATES: usize = 2;

/// Creates `file` in `dir` as a hard link to an intact copy in a neighbour of `dir`. Returns whether there is one.
pub(super) fn link(dir: &Path, file: &FileEntry) -> bool {
    let mut candidates = Vec::new();
    for neighbour in fs::read_dir(dir.parent().unwrap_or(dir)).into_iter().flatten().flatten() {
        if let Ok(copy) = neighbour.path().join(&file.path).symlink_metadata()
            && (copy.len(), copy.mode() & 0o7777) == (file.size, super::mode_of(file))
        {
            candidates.push((Reverse((copy.ctime(), copy.ctime_nsec(), copy.ino())), neighbour.path()));
        }
    }
    candidates.sort();
    candidates.dedup_by_key(|(inode, _)| *inode);
    let intact = candidates.iter().take(MAX_CANDIDATES).find(|(_, neighbour)| verify_file(neighbour, file).is_ok());
    intact.is_some_and(|(_, neighbour)| fs::hard_link(neighbour.join(&file.path), dir.join(&file.path)).is_ok())
}
