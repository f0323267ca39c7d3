//! Files and directories that survive a power cut.

pub use longshore_util::atomic_file::sync;

use longshore_util::atomic_file::{self, PRIVATE_MODE};
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::Path;

/// Removes a directory with all that is in it, if it is there.
pub fn remove(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Replaces a file in one step: after a crash it holds the old content or the new one. Only its owner may read it.
pub fn replace(
    folder: &Path,
    name: &str,
    write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
) -> io::Result<()> {
    let temp_path = folder.join(format!("{name}.tmp"));
    atomic_file::write_buffered(&temp_path, PRIVATE_MODE, write)?;
    atomic_file::rename(&temp_path, &folder.join(name))
}
