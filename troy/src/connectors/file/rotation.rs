//! Finds the earlier generations of a log: `app.log.1`, `app.log.2.gz`, `app.log-20260131`.

use longshore_util::atomic_file::parent_dir;
use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// Ends the search for a log's target if symbolic links form a loop.
const MAX_LINKS: usize = 8;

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
/// If the log is a symbolic link, its target may be rotated instead, so the target's generations are included.
pub(super) fn list_generations(log: &Path, known_inode: u64) -> Vec<Generation> {
    let follow = |link: &PathBuf| Some(parent_dir(link).join(fs::read_link(link).ok()?));
    let names = std::iter::successors(Some(log.to_owned()), follow).take(MAX_LINKS);
    let mut found = Vec::from_iter(names.flat_map(|name| list_beside(&name, known_inode)));
    found.sort_by(|(left, _), (right, _)| left.cmp(right));
    let mut inodes = HashSet::new();
    found.into_iter().map(|(_, generation)| generation).filter(|generation| inodes.insert(generation.inode)).collect()
}

/// Lists the rotated files in the directory of `log`, each with a key that sorts older ones first.
fn list_beside(log: &Path, known_inode: u64) -> Vec<(impl Ord + use<>, Generation)> {
    let name = log.file_name().unwrap_or_default().to_string_lossy();
    let entries = fs::read_dir(parent_dir(log)).into_iter().flatten().flatten();
    Vec::from_iter(entries.filter_map(|entry| {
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
    }))
}
