//! Disk space that the worker reserves so that it can still connect and restart tasks when the disk is full.
//!
//! The reserve is a directory of spare files. Freed space would be taken by whichever process is filling the disk, so a
//! JSON file is instead written into a spare, padded with spaces, and becomes a spare again when it is replaced. Guards
//! share the directory, and claim a spare by renaming it. All functions are blocking.

use longshore_util::atomic_file::{self, PRIVATE_MODE};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use ulid::Ulid;

const FOLDER: &str = "reserve";
/// The size of a spare file: several times the typical size of a task's largest file.
const SPARE: usize = 16 * 1024;
/// The number of spares for an idle worker (1 MiB in total).
const BASE: usize = 64;
/// Additional spares for each task: one for each of its files.
const PER_TASK: usize = 5;
/// The last spares are reserved for the files that the worker needs in order to connect.
const FOR_WORKER: usize = 8;
/// A deleted spare cannot be recreated while the disk is full, so tasks never delete the last of them.
const FOR_RESTARTS: usize = 24;

/// Adds spares to the data directory at `root` until there are enough for `task_count` tasks.
pub(crate) fn fill(root: &Path, tasks: usize) -> io::Result<()> {
    let pool = root.join(FOLDER);
    let new = root.join("reserve.new");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&pool)?;
    for _ in fs::read_dir(&pool)?.count()..BASE + PER_TASK * tasks {
        atomic_file::create(&new, PRIVATE_MODE)?.write_all(&[b' '; SPARE])?;
        fs::rename(&new, pool.join(Ulid::generate().to_string()))?;
    }
    Ok(())
}

/// Runs `operation`, which creates something small at `path`. While the disk is full, deletes spares and retries.
pub(crate) fn with_room<T>(path: &Path, mut work: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match work() {
            Err(error) if is_full(&error) && take(path, [FOR_WORKER, FOR_RESTARTS], |spare| fs::remove_file(spare)) => {
            }
            result => return result,
        }
    }
}

/// Replaces a file atomically and durably, using the reserve if the disk is full.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let fits = content.len() <= SPARE && is_json(path);
    let attempt = || match atomic_file::write(&new, PRIVATE_MODE, content) {
        Err(error) if is_full(&error) && fits && take(path, [0, FOR_WORKER], |spare| fs::rename(spare, &new)) => {
            let mut padded = content.to_vec();
            padded.resize(SPARE, b' ');
            // Truncating the spare would release its blocks.
            atomic_file::write_to(OpenOptions::new().write(true).open(&new)?, &padded)
        }
        result => result,
    };
    // Tickets and backup copies are rewritten later anyway, so they are not worth a spare.
    if is_json(path) || path.ends_with("secrets") || path.ends_with("labels") {
        with_room(path, attempt)?;
    } else {
        attempt()?;
    }
    let exchanged = is_spare(path) && renameat_with(CWD, &new, CWD, path, RenameFlags::EXCHANGE).is_ok();
    if !exchanged {
        with_room(path, || fs::rename(&new, path))?;
    }
    atomic_file::sync_parent(path)?;
    // Recycle only after the sync. Before it, a power failure could bring the old file back.
    if exchanged {
        recycle(&new);
    }
    Ok(())
}

/// Removes a file written by [`replace`], returning it to the reserve if it occupies a spare.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    if is_spare(path) && recycle(path) { Ok(()) } else { fs::remove_file(path) }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

fn is_json(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "json")
}

fn is_spare(path: &Path) -> bool {
    is_json(path) && path.metadata().is_ok_and(|file| file.len() == SPARE as u64)
}

/// Finds the reserve directory of the data directory that contains `path`.
fn pool(path: &Path) -> Option<PathBuf> {
    Some(path.ancestors().skip(1).find(|folder| folder.join("worker.lock").is_file())?.join(FOLDER))
}

/// Calls `claim` on one spare after another until it succeeds. Leaves `min_for_worker` spares untouched if `path` is
/// one of the worker's own files, and `min_for_tasks` otherwise.
fn take(path: &Path, [min_for_worker, min_for_tasks]: [usize; 2], claim: impl Fn(&Path) -> io::Result<()>) -> bool {
    let Some(pool) = pool(path) else { return false };
    let keep = if pool.parent() == path.parent() { min_for_worker } else { min_for_tasks };
    fs::read_dir(pool).into_iter().flatten().flatten().skip(keep).any(|spare| claim(&spare.path()).is_ok())
}

/// Turns a file back into a spare. It may contain secrets, so it is first blanked under a temporary name.
fn recycle(path: &Path) -> bool {
    let Some(pool) = pool(path) else { return false };
    let unused = path.with_extension("new");
    if fs::rename(path, &unused).is_err() {
        return false;
    }
    let blanked = OpenOptions::new().write(true).open(&unused).and_then(|mut file| file.write_all(&[b' '; SPARE]));
    blanked
        .and_then(|()| fs::rename(&unused, pool.join(Ulid::generate().to_string())))
        .or_else(|_| fs::remove_file(&unused))
        .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn rewriting_a_file_on_a_full_disk_does_not_use_up_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let spares = || fs::read_dir(dir.path().join(FOLDER)).unwrap().count();
        fs::write(dir.path().join("worker.lock"), "").unwrap();
        fill(dir.path(), 0).unwrap();
        let path = dir.path().join("cluster.json");
        for number in (0..BASE + 2).rev() {
            symlink("/dev/full", path.with_extension("new")).unwrap();
            replace(&path, number.to_string().as_bytes()).unwrap();
            assert_eq!(serde_json::from_slice::<usize>(&fs::read(&path).unwrap()).unwrap(), number);
            assert_eq!(spares(), BASE - 1);
        }
        remove(&path).unwrap();
        assert_eq!(spares(), BASE);
        assert!(
            fs::read_dir(dir.path().join(FOLDER))
                .unwrap()
                .all(|spare| fs::read(spare.unwrap().path()).unwrap() == [b' '; SPARE])
        );

        symlink("/dev/full", dir.path().join("tickets.new")).unwrap();
        assert!(replace(&dir.path().join("tickets"), b"x").is_err());
        assert_eq!(spares(), BASE);

        let never_fits = || Err::<(), _>(ErrorKind::StorageFull.into());
        assert!(with_room(&dir.path().join("tasks/a-1"), never_fits).is_err());
        assert_eq!(spares(), FOR_RESTARTS);
        assert!(with_room(&dir.path().join("secrets"), never_fits).is_err());
        assert_eq!(spares(), FOR_WORKER);
    }
}
