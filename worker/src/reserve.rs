//! Disk space that the worker reserves so that it can still connect and restart tasks when the disk is full.
//!
//! The reserve is a directory of spare files. Freed space would be taken by whichever process is filling the disk, so a
//! JSON or PEM file is instead written into a spare, padded with spaces, and becomes a spare again when it is replaced. Guards
//! share the directory, and claim a spare by renaming it. All functions are blocking.

use longshore_util::atomic_file::{self, PRIVATE_MODE};
use rustix::fs::{CWD, FallocateFlags, RenameFlags, fallocate, renameat_with};
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use ulid::Ulid;

/// The subdirectory of the data directory that holds the spare files, which reserve space for use when the disk is
/// full.
const RESERVE_DIR: &str = "reserve";
/// The subdirectory of the data directory with what `node configure` has set. That is how one gets to free a full disk.
pub const OVERLAY_DIR: &str = "overlay";
/// The size of one spare file in the disk reserve: several times the typical size of a task's largest file.
pub(crate) const SPARE_FILE_BYTES: usize = 16 * 1024;
/// The number of spare files in the disk reserve of an idle worker (1 MiB in total).
const BASE_SPARES: usize = 64;
/// The number of spare files added to the disk reserve for each task: one for each of its files.
const SPARES_PER_TASK: usize = 5;
/// The number of spare files that tasks may not use, so that the worker can write the files that it needs to connect.
const SPARES_RESERVED_FOR_WORKER: usize = 8;
/// The number of spare files that tasks never delete to free space, because a deleted one cannot be recreated while the
/// disk is full.
const SPARES_RESERVED_FOR_RESTARTS: usize = 24;

/// Adds spare files to the disk reserve in the data directory `root` until there are enough for `task_count` tasks.
pub(crate) fn fill(root: &Path, task_count: usize) -> io::Result<()> {
    let pool = root.join(RESERVE_DIR);
    let temp_path = root.join("reserve.new");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&pool)?;
    // A power cut can leave a new spare empty. A guard may claim one meanwhile, so errors are ignored.
    for spare in fs::read_dir(&pool)?.flatten() {
        if spare.metadata().is_ok_and(|file| file.len() < SPARE_FILE_BYTES as u64) {
            let _ = fs::remove_file(spare.path());
        }
    }
    for _ in fs::read_dir(&pool)?.count()..BASE_SPARES + SPARES_PER_TASK * task_count {
        let mut spare = atomic_file::create(&temp_path, PRIVATE_MODE)?;
        // Where it is supported, this makes the blocks as durable as the name, without a sync for each file.
        let _ = fallocate(&spare, FallocateFlags::empty(), 0, SPARE_FILE_BYTES as u64);
        spare.write_all(&[b' '; SPARE_FILE_BYTES])?;
        fs::rename(&temp_path, pool.join(Ulid::generate().to_string()))?;
    }
    Ok(())
}

/// Runs `operation`, which creates something small at `path`. While the disk is full, deletes spare files from the disk
/// reserve and retries.
pub(crate) fn retry_on_full_disk<T>(path: &Path, mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match operation() {
            Err(error)
                if is_disk_full(&error)
                    && claim_spare(path, [SPARES_RESERVED_FOR_WORKER, SPARES_RESERVED_FOR_RESTARTS], |spare| {
                        fs::remove_file(spare)
                    }) => {}
            result => return result,
        }
    }
}

/// Replaces a file atomically and durably, using the reserve if the disk is full.
///
/// # Errors
/// If the file cannot be written.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let fits_in_spare = content.len() <= SPARE_FILE_BYTES && may_be_padded(path);
    let attempt = || match atomic_file::write(&temp_path, PRIVATE_MODE, content) {
        Err(error)
            if is_disk_full(&error)
                && fits_in_spare
                && claim_spare(path, [0, SPARES_RESERVED_FOR_WORKER], |spare| fs::rename(spare, &temp_path)) =>
        {
            let mut padded = content.to_vec();
            padded.resize(SPARE_FILE_BYTES, b' ');
            // Truncating the spare would release its blocks.
            atomic_file::write_to(OpenOptions::new().write(true).open(&temp_path)?, &padded)
        }
        result => result,
    };
    // Tickets and backup copies are rewritten later anyway, so they are not worth a spare.
    if may_be_padded(path) || path.ends_with("secrets") || path.ends_with("labels") {
        retry_on_full_disk(path, attempt)?;
    } else {
        attempt()?;
    }
    let exchanged = is_spare(path) && renameat_with(CWD, &temp_path, CWD, path, RenameFlags::EXCHANGE).is_ok();
    if !exchanged {
        retry_on_full_disk(path, || fs::rename(&temp_path, path))?;
    }
    atomic_file::sync_parent(path)?;
    // Recycle only after the sync. Before it, a power failure could bring the old file back.
    if exchanged {
        recycle(&temp_path);
    }
    Ok(())
}

/// Removes a file written by [`replace_file`], returning it to the reserve if it occupies a spare.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    if is_spare(path) && recycle(path) { Ok(()) } else { fs::remove_file(path) }
}

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Whether the file's format ignores spaces at its end.
fn may_be_padded(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "json" || extension == "pem")
}

/// Whether a file occupies a spare from the disk reserve, which is recognized by its padded size.
pub(crate) fn is_spare(path: &Path) -> bool {
    may_be_padded(path) && path.metadata().is_ok_and(|file| file.len() == SPARE_FILE_BYTES as u64)
}

/// Finds the reserve directory of the data directory that contains `path`.
fn find_reserve_dir(path: &Path) -> Option<PathBuf> {
    Some(path.ancestors().skip(1).find(|dir| dir.join("worker.lock").is_file())?.join(RESERVE_DIR))
}

/// Calls `claim` on one spare file of the disk reserve after another until it succeeds. Leaves `min_for_worker` spare
/// files untouched if `path` is one of the worker's own files, and `min_for_tasks` otherwise.
fn claim_spare(
    path: &Path,
    [min_for_worker, min_for_tasks]: [usize; 2],
    claim: impl Fn(&Path) -> io::Result<()>,
) -> bool {
    let Some(pool) = find_reserve_dir(path) else { return false };
    let is_workers = pool.parent() == path.parent() || path.starts_with(pool.with_file_name(OVERLAY_DIR));
    let min_spares = if is_workers { min_for_worker } else { min_for_tasks };
    fs::read_dir(pool).into_iter().flatten().flatten().skip(min_spares).any(|spare| claim(&spare.path()).is_ok())
}

/// Returns a file to the disk reserve as a spare, and returns whether that succeeded. The file may contain secrets, so
/// it is first blanked under a temporary name.
fn recycle(path: &Path) -> bool {
    let Some(pool) = find_reserve_dir(path) else { return false };
    let temp_path = path.with_extension("new");
    if fs::rename(path, &temp_path).is_err() {
        return false;
    }
    let blanked =
        OpenOptions::new().write(true).open(&temp_path).and_then(|mut file| file.write_all(&[b' '; SPARE_FILE_BYTES]));
    blanked
        .and_then(|()| fs::rename(&temp_path, pool.join(Ulid::generate().to_string())))
        .or_else(|_| fs::remove_file(&temp_path))
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn spares_that_a_power_cut_has_emptied_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let spares = || fs::read_dir(dir.path().join(RESERVE_DIR)).unwrap().map(Result::unwrap);
        fill(dir.path(), 0).unwrap();
        for spare in spares() {
            fs::write(spare.path(), "").unwrap();
        }
        fill(dir.path(), 0).unwrap();
        let sizes = Vec::from_iter(spares().map(|spare| spare.metadata().unwrap().len()));
        assert_eq!(sizes, [SPARE_FILE_BYTES as u64; BASE_SPARES]);
    }

    #[test]
    fn rewriting_a_file_on_a_full_disk_does_not_use_up_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let spares = || fs::read_dir(dir.path().join(RESERVE_DIR)).unwrap().count();
        fs::write(dir.path().join("worker.lock"), "").unwrap();
        fill(dir.path(), 0).unwrap();
        let path = dir.path().join("cluster.json");
        for number in (0..BASE_SPARES + 2).rev() {
            symlink("/dev/full", path.with_extension("new")).unwrap();
            replace_file(&path, number.to_string().as_bytes()).unwrap();
            assert_eq!(serde_json::from_slice::<usize>(&fs::read(&path).unwrap()).unwrap(), number);
            assert_eq!(spares(), BASE_SPARES - 1);
        }
        remove_file(&path).unwrap();
        assert_eq!(spares(), BASE_SPARES);
        assert!(
            fs::read_dir(dir.path().join(RESERVE_DIR))
                .unwrap()
                .all(|spare| fs::read(spare.unwrap().path()).unwrap() == [b' '; SPARE_FILE_BYTES])
        );

        symlink("/dev/full", dir.path().join("tickets.new")).unwrap();
        assert!(replace_file(&dir.path().join("tickets"), b"x").is_err());
        assert_eq!(spares(), BASE_SPARES);

        let never_fits = || Err::<(), _>(ErrorKind::StorageFull.into());
        assert!(retry_on_full_disk(&dir.path().join("tasks/a-1"), never_fits).is_err());
        assert_eq!(spares(), SPARES_RESERVED_FOR_RESTARTS);
        assert!(retry_on_full_disk(&dir.path().join("secrets"), never_fits).is_err());
        assert_eq!(spares(), SPARES_RESERVED_FOR_WORKER);
    }
}
