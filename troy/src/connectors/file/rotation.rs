//! Finds the earlier generations of a log: `app.log.1`, `app.log.2.gz`, `app.log-20260131`.

use longshore_util::atomic_file::parent_dir;
use std::cmp::Reverse;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// A rotated copy of a log, such as `app.log.1`.
pub(super) struct Generation {
    pub(super) path: PathBuf,
    pub(super) inode: u64,
    pub(super) modified: SystemTime,
    pub(super) is_gzip: bool,
}

pub(super) fn modified_time(metadata: &Metadata) -> SystemTime {
    metadata.modified().unwrap_or(UNIX_EPOCH)
}

/// Lists the rotated files, oldest first. The file with inode `known_inode` is included regardless of its name.
pub(super) fn list_generations(log: &Path, known_inode: u64) -> Vec<Generation> {
    let name = log.file_name().unwrap_or_default().to_string_lossy();
    let entries = fs::read_dir(parent_dir(log)).into_iter().flatten().flatten();
    let mut found = Vec::from_iter(entries.filter_map(|entry| {
        let path = entry.path();
        let file_name = entry.file_name().into_string().ok().filter(|file_name| *file_name != name)?;
        let file = entry.metadata().ok().filter(Metadata::is_file)?;
        let suffix =
            file_name.trim_end_matches(".gz").strip_prefix(&*name).and_then(|rest| rest.strip_prefix(['.', '-', '_']));
        let suffix =
            suffix.filter(|suffix| suffix.bytes().all(|byte| byte.is_ascii_digit() || b".-_T:".contains(&byte)));
        let is_gzip = file_name.ends_with(".gz");
        let is_being_compressed = is_gzip && path.with_extension("").exists();
        if is_being_compressed || (suffix.is_none() && file.ino() != known_inode) {
            return None;
        }
        // Modification times are coarse. On a tie, a higher counter or an earlier date means an older file.
        let sort_key = (modified_time(&file), Reverse(suffix.and_then(|suffix| suffix.parse::<u16>().ok())), file_name);
        Some((sort_key, Generation { path, inode: file.ino(), modified: modified_time(&file), is_gzip }))
    }));
    found.sort_by(|(left, _), (right, _)| left.cmp(right));
    found.into_iter().map(|(_, generation)| generation).collect()
}
