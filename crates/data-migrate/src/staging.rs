//! Replaces several entries of a directory so that a crash at any step loses nothing.
//!
//! ```text
//! migrated.tmp/       being written; the originals are untouched, and the next start begins from scratch
//! migrated/           complete and synced; the next start resumes moving its entries into place
//! before-migration/   the originals, which only the operator deletes
//! ```

use crate::list_dir;
use longshore_storage::durable;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// The subdirectory to which converted files are written until the conversion is complete.
const TEMP_DIR: &str = "migrated.tmp";
/// The subdirectory that holds a complete conversion until its files are moved into place.
pub(crate) const STAGED_DIR: &str = "migrated";
/// The subdirectory in which the original files are preserved after the migration.
pub(crate) const ORIGINALS_DIR: &str = "before-migration";

#[cfg(test)]
thread_local! {
    /// The number of steps after which the migration fails, as if the process had been killed.
    pub(crate) static STEPS_UNTIL_CRASH: std::cell::Cell<usize> = const { std::cell::Cell::new(usize::MAX) };
}

/// A point at which tests can simulate a crash.
fn crash_point() -> io::Result<()> {
    #[cfg(test)]
    STEPS_UNTIL_CRASH.set(STEPS_UNTIL_CRASH.get().checked_sub(1).ok_or_else(|| io::Error::other("simulated crash"))?);
    Ok(())
}

/// Whether `dir` holds a complete conversion that has not been fully moved into place.
pub(crate) fn is_staged(dir: &Path) -> bool {
    dir.join(STAGED_DIR).is_dir()
}

/// Creates a directory that only its owner can access, and syncs its parent.
pub(crate) fn create_dir(path: &Path) -> io::Result<()> {
    crash_point()?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    path.parent().map_or(Ok(()), durable::sync)
}

/// Renames an entry, and syncs both parent directories.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    crash_point()?;
    fs::rename(from, to)?;
    [to, from].iter().filter_map(|path| path.parent()).try_for_each(durable::sync)
}

/// Calls `write` to fill an empty directory with synced files, unless an earlier attempt has already staged them.
pub(crate) fn stage(dir: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    if is_staged(dir) {
        return Ok(());
    }
    // Preserve the originals of an earlier migration that the operator rolled back.
    let originals = dir.join(ORIGINALS_DIR);
    let mut numbered_paths = (1..).map(|number| dir.join(format!("{ORIGINALS_DIR}.{number}")));
    if originals.exists()
        && let Some(free_path) = numbered_paths.find(|path| !path.exists())
    {
        rename(&originals, &free_path)?;
    }
    let temp_dir = dir.join(TEMP_DIR);
    durable::remove_dir_all(&temp_dir)?;
    create_dir(&temp_dir)?;
    if let Err(error) = write(&temp_dir) {
        // Free the space, which the old build needs in order to restart on a full disk.
        let _ = durable::remove_dir_all(&temp_dir);
        return Err(error);
    }
    durable::sync(&temp_dir)?;
    rename(&temp_dir, &dir.join(STAGED_DIR))
}

/// Moves a directory entry into [`ORIGINALS_DIR`], if it exists.
pub(crate) fn move_to_originals(dir: &Path, name: impl AsRef<Path>) -> io::Result<()> {
    if dir.join(&name).symlink_metadata().is_err() {
        return Ok(());
    }
    create_dir(&dir.join(ORIGINALS_DIR))?;
    rename(&dir.join(&name), &dir.join(ORIGINALS_DIR).join(&name))
}

/// Moves the staged entries into place.
pub(crate) fn commit(dir: &Path) -> io::Result<()> {
    for staged in list_dir(&dir.join(STAGED_DIR))? {
        let name = staged.file_name().unwrap_or_default();
        move_to_originals(dir, name)?;
        rename(&staged, &dir.join(name))?;
    }
    crash_point()?;
    fs::remove_dir(dir.join(STAGED_DIR))?;
    durable::sync(dir)
}
