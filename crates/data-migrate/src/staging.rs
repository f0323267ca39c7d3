//! Replaces several entries of a directory so that a crash at any step loses nothing.
//!
//! ```text
//! migrated.tmp/       being written; the originals are untouched, and the next start begins from scratch
//! migrated/           complete and synced; the next start resumes moving its entries into place
//! before-migration/   the originals, which only the operator deletes
//! ```

use crate::list;
use longshore_storage::durable;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

const UNFINISHED: &str = "migrated.tmp";
pub(crate) const STAGED: &str = "migrated";
pub(crate) const ORIGINALS: &str = "before-migration";

#[cfg(test)]
thread_local! {
    /// The number of steps after which the migration fails, as if the process had been killed.
    pub(crate) static STEPS_UNTIL_CRASH: std::cell::Cell<usize> = const { std::cell::Cell::new(usize::MAX) };
}

/// A point at which tests can simulate a crash.
fn step() -> io::Result<()> {
    #[cfg(test)]
    STEPS_UNTIL_CRASH.set(STEPS_UNTIL_CRASH.get().checked_sub(1).ok_or_else(|| io::Error::other("simulated crash"))?);
    Ok(())
}

pub(crate) fn is_staged(folder: &Path) -> bool {
    folder.join(STAGED).is_dir()
}

pub(crate) fn make_folder(path: &Path) -> io::Result<()> {
    step()?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    path.parent().map_or(Ok(()), durable::sync)
}

pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    step()?;
    fs::rename(from, to)?;
    [to, from].iter().filter_map(|path| path.parent()).try_for_each(durable::sync)
}

/// Calls `write` to fill an empty directory with synced files, unless an earlier attempt has already staged them.
pub(crate) fn stage(folder: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    if is_staged(folder) {
        return Ok(());
    }
    // Preserve the originals of an earlier migration that the operator rolled back.
    let originals = folder.join(ORIGINALS);
    let mut numbered_paths = (1..).map(|number| folder.join(format!("{ORIGINALS}.{number}")));
    if originals.exists()
        && let Some(free_path) = numbered_paths.find(|path| !path.exists())
    {
        rename(&originals, &free_path)?;
    }
    let unfinished = folder.join(UNFINISHED);
    durable::remove(&unfinished)?;
    make_folder(&unfinished)?;
    if let Err(error) = write(&unfinished) {
        // Free the space, which the old build needs in order to restart on a full disk.
        let _ = durable::remove(&unfinished);
        return Err(error);
    }
    durable::sync(&unfinished)?;
    rename(&unfinished, &folder.join(STAGED))
}

/// Moves a directory entry into [`ORIGINALS`], if it exists.
pub(crate) fn retire(folder: &Path, name: impl AsRef<Path>) -> io::Result<()> {
    if folder.join(&name).symlink_metadata().is_err() {
        return Ok(());
    }
    make_folder(&folder.join(ORIGINALS))?;
    rename(&folder.join(&name), &folder.join(ORIGINALS).join(&name))
}

/// Moves the staged entries into place.
pub(crate) fn commit(folder: &Path) -> io::Result<()> {
    for new in list(&folder.join(STAGED))? {
        let name = new.file_name().unwrap_or_default();
        retire(folder, name)?;
        rename(&new, &folder.join(name))?;
    }
    step()?;
    fs::remove_dir(folder.join(STAGED))?;
    durable::sync(folder)
}
