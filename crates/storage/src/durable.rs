//! Crash-safe file and directory operations.

pub use longshore_util::atomic_file::sync;

use longshore_util::atomic_file::{self, PRIVATE_MODE};
use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::path::Path;

/// Removes a directory and its contents. A missing directory is not an error.
pub fn remove_dir_all(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Replaces a file atomically: after a crash it has either the old or the new content. The file gets mode 0600.
pub fn replace_file(
    dir: &Path,
    name: &str,
    write: impl FnOnce(&mut BufWriter<File>) -> io::Result<()>,
) -> io::Result<()> {
    let temp_path = dir.join(format!("{name}.tmp"));
    atomic_file::write_buffered(&temp_path, PRIVATE_MODE, write)?;
    atomic_file::rename(&temp_path, &dir.join(name))
}
