//! Atomic, durable file replacement: write a temporary file, sync it, rename it, and sync the directory.
//!
//! After a crash the destination has either its old or its new content. Callers choose the temporary path, because
//! cleanup code and earlier releases rely on those names. It must be on the destination's file system, and must not be
//! shared by concurrent writers. A failure leaves the temporary file behind, and the next attempt overwrites it.
//!
//! [`replace`] does all the steps. [`write()`] and [`rename`] are its two halves, for callers that act in between. All
//! functions block.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Only the file owner can read and write the file.
pub const PRIVATE_MODE: u32 = 0o600;
/// The mode of [`File::create`]: the umask alone decides who has access.
pub const DEFAULT_MODE: u32 = 0o666;

/// Replaces `path` with `content`, staged in `temp_path`. See [`create`] for `mode`.
pub fn replace(path: &Path, temp_path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    write(temp_path, mode, content)?;
    rename(temp_path, path)
}

/// Writes and syncs a file in place, which is not atomic. See [`create`] for `mode`.
pub fn write(path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    write_to(create(path, mode)?, content)
}

/// Writes `content` to an open file and syncs the file.
pub fn write_to(mut file: File, content: &[u8]) -> io::Result<()> {
    file.write_all(content)?;
    file.sync_all()
}

/// Like [`write()`], but `fill` streams the content through a buffer.
pub fn write_buffered(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut io::BufWriter<File>) -> io::Result<()>,
) -> io::Result<()> {
    /// The write buffer's size, large enough that a snapshot of many megabytes takes few system calls.
    const BUFFER_BYTES: usize = 256 * 1024;
    let mut writer = io::BufWriter::with_capacity(BUFFER_BYTES, create(path, mode)?);
    fill(&mut writer)?;
    writer.flush()?;
    writer.get_ref().sync_all()
}

/// Creates or truncates a file. A new file gets `mode`, restricted by the umask; an existing file retains its mode.
pub fn create(path: &Path, mode: u32) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(mode).open(path)
}

/// Renames a file that is already synced, and syncs the destination directory.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Syncs a file or a directory. For a directory, this persists the creation, renaming and removal of its entries.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Persists the directory entry of `path`.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    sync(parent_dir(path))
}

/// Returns the directory that contains `path`. Unlike [`Path::parent`], it returns `.` for a bare file name.
pub fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn replace_sets_content_and_mode_and_leaves_no_temp_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let temp_path = dir.path().join("file.tmp");
        fs::write(&path, "old").unwrap();
        replace(&path, &temp_path, PRIVATE_MODE, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!temp_path.exists());
    }

    #[test]
    fn replace_truncates_a_stale_temp_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let temp_path = dir.path().join("file.tmp");
        fs::write(&temp_path, "left behind by a crash").unwrap();
        replace(&path, &temp_path, DEFAULT_MODE, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }

    #[test]
    fn failed_replace_leaves_the_destination_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "old").unwrap();
        assert!(replace(&path, &dir.path().join("missing/file.tmp"), DEFAULT_MODE, b"new").is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn write_buffered_flushes_and_propagates_errors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        write_buffered(&path, DEFAULT_MODE, |writer| writer.write_all(b"content")).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"content");
        let error = write_buffered(&path, DEFAULT_MODE, |_| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn parent_of_a_bare_file_name_is_the_working_directory() {
        assert_eq!(parent_dir(Path::new("file")), Path::new("."));
        assert_eq!(parent_dir(Path::new("dir/file")), Path::new("dir"));
    }
}
