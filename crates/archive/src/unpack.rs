//! Unpacks an archive into a directory atomically.

mod share;
mod verify;

pub use verify::{Fingerprint, repair, verify, verify_except_images};

use crate::manifest::is_empty_marker;
use crate::read::read;
use crate::space::Usage;
use crate::{ArchiveError, Hashing, Limits, path};
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, Manifest};
use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Above this many entries, the whole file system is synced at once instead of each file. That also waits for the
/// writes of other programs, which a small archive should not have to.
#[cfg(target_os = "linux")]
const MAX_SEPARATELY_SYNCED_FILES: usize = 500;
/// The space that a file system allocates for the smallest file or directory.
const DISK_BLOCK_BYTES: u64 = 4096;

/// Unpacks the archive with the SHA-256 `expected` into the new read-only directory `parent`/`name`.
///
/// The files are written to a hidden sibling directory, verified and synced, and only then is that directory renamed.
/// So the target directory is complete if it exists, even after a power failure. Nothing is left behind on error.
/// A large file that another directory in `parent` has too becomes a hard link.
///
/// # Errors
/// Returns the first validation error, [`ArchiveError::DigestMismatch`], [`ArchiveError::Exists`], or an I/O error.
pub fn unpack(
    archive: impl Read,
    expected: Digest,
    limits: &Limits,
    parent: &Path,
    name: &str,
) -> Result<Manifest, ArchiveError> {
    path::check(name.as_bytes())?;
    if name.contains('/') || name.starts_with('.') {
        let reason = "a directory name must not contain '/' or start with '.'";
        return Err(ArchiveError::BadPath { path: name.to_owned(), reason });
    }
    let target = parent.join(name);
    if target.symlink_metadata().is_ok() {
        return Err(ArchiveError::Exists(target));
    }
    let staging = StagingDir::create(parent, name)?;
    let io_error = |source| ArchiveError::io(target.display(), source);
    // `syncfs` reports only the write errors that occur after its descriptor was opened.
    #[cfg(target_os = "linux")]
    let staging_handle = File::open(&staging.0).map_err(io_error)?;
    let manifest = staging.extract(archive, expected, limits, |_| true)?;
    make_read_only(&staging.0).map_err(io_error)?;
    let synced = match manifest.files.len() {
        #[cfg(target_os = "linux")]
        count if count > MAX_SEPARATELY_SYNCED_FILES => rustix::fs::syncfs(&staging_handle).map_err(io::Error::from),
        _ => sync_tree(&staging.0),
    };
    synced.map_err(io_error)?;
    fs::rename(&staging.0, &target).and_then(|()| File::open(parent)?.sync_all()).map_err(io_error)?;
    Ok(manifest)
}

/// Estimates the disk space of an unpacked archive.
pub fn unpacked_size(manifest: &Manifest) -> Usage {
    let dirs: HashSet<&str> = manifest.files.iter().flat_map(|file| path::parents(&file.path).chain([""])).collect();
    let file_bytes: u64 = manifest.files.iter().map(|file| file.size.next_multiple_of(DISK_BLOCK_BYTES)).sum();
    let mut json = Hashing::new(io::sink());
    serde_json::to_writer_pretty(io::BufWriter::new(&mut json), manifest)
        .expect("a manifest can always be written as JSON");
    let bytes = file_bytes + json.count().next_multiple_of(DISK_BLOCK_BYTES) + dirs.len() as u64 * DISK_BLOCK_BYTES;
    Usage { bytes, inodes: (manifest.files.len() + dirs.len() + 1) as u64 }
}

/// Removes a directory created by [`unpack`], if it exists. Its directories are read-only, so a plain recursive delete
/// would work only for root.
///
/// # Errors
/// Fails if an entry cannot be removed.
pub fn remove(dir: &Path) -> io::Result<()> {
    match dir.symlink_metadata() {
        Ok(metadata) if !metadata.is_dir() => fs::remove_file(dir),
        Ok(_) => {
            make_writable(dir)?;
            fs::remove_dir_all(dir)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

const fn mode_of(file: &FileEntry) -> u32 {
    if file.executable { 0o555 } else { 0o444 }
}

fn make_writable(dir: &Path) -> io::Result<()> {
    fs::set_permissions(dir, Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // `file_type` does not follow symbolic links.
        if entry.file_type()?.is_dir() {
            make_writable(&entry.path())?;
        }
    }
    Ok(())
}

/// The hidden directory into which an archive is extracted. Removed on drop.
struct StagingDir(PathBuf);

impl StagingDir {
    fn create(parent: &Path, name: &str) -> Result<Self, ArchiveError> {
        // Makes the name unique among concurrent calls in this process.
        /// A counter that makes the names of this process's staging directories unique.
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!(".{name}.{}-{number}", std::process::id()));
        fs::create_dir(&path).map_err(|source| ArchiveError::io(path.display(), source))?;
        Ok(Self(path))
    }

    /// Verifies the whole archive, and writes the entries that the predicate selects.
    fn extract(
        &self,
        archive: impl Read,
        expected: Digest,
        limits: &Limits,
        mut should_extract: impl FnMut(&FileEntry) -> bool,
    ) -> Result<Manifest, ArchiveError> {
        let create = |file: &FileEntry| if should_extract(file) { self.create_file(file) } else { Ok(None) };
        let inspection = read(archive, limits, create)?;
        if inspection.digest != expected {
            return Err(ArchiveError::DigestMismatch { expected, actual: inspection.digest });
        }
        // Links are created after all files and directories, so that nothing is written through a link.
        let mut links = Vec::new();
        for file in &inspection.manifest.files {
            if let Some(target) = &file.link
                && should_extract(file)
            {
                links.push((target, self.create_parents(file)?));
            }
        }
        for (target, path) in links {
            symlink(target, &path).map_err(|source| ArchiveError::io(path.display(), source))?;
        }
        Ok(inspection.manifest)
    }

    /// Creates the parent directories of an entry, and returns the entry's path in the staging directory.
    fn create_parents(&self, file: &FileEntry) -> Result<PathBuf, ArchiveError> {
        let path = self.0.join(&file.path);
        fs::create_dir_all(path.parent().unwrap_or(&self.0))
            .map_err(|source| ArchiveError::io(path.display(), source))?;
        Ok(path)
    }

    /// Returns `None` if the file needs no content.
    fn create_file(&self, file: &FileEntry) -> Result<Option<File>, ArchiveError> {
        if is_empty_marker(file) {
            self.create_parents(file)?;
            return Ok(None);
        }
        if file.size >= share::MIN_SHARED_BYTES {
            self.create_parents(file)?;
            if share::link(&self.0, file) {
                return Ok(None);
            }
        }
        let path = self.0.join(&file.path);
        let create = || -> io::Result<File> {
            // `create_new` neither overwrites a file nor follows a link.
            let created = File::create_new(&path)?;
            created.set_permissions(Permissions::from_mode(mode_of(file)))?;
            Ok(created)
        };
        // Most files are not the first in their directory.
        let created = match create() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.create_parents(file)?;
                create()
            }
            created => created,
        };
        created.map(Some).map_err(|source| ArchiveError::io(path.display(), source))
    }
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        // After the rename there is nothing to remove. After an error, the original error is the one to report.
        let _ = remove(&self.0);
    }
}

/// Makes a directory and all directories below it read-only.
fn make_read_only(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            make_read_only(&entry.path())?;
        }
    }
    fs::set_permissions(dir, Permissions::from_mode(0o555))
}

/// Syncs a directory and everything below it to disk.
fn sync_tree(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type()? {
            kind if kind.is_dir() => sync_tree(&entry.path())?,
            kind if kind.is_file() => File::open(entry.path())?.sync_all()?,
            _ => {}
        }
    }
    File::open(dir)?.sync_all()
}
