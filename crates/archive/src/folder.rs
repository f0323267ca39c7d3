//! Unpacks an archive into a directory: all of it or nothing.

mod verify;

pub use verify::{Fingerprint, repair, verify};

use crate::manifest::is_empty_marker;
use crate::read::read;
use crate::{ArchiveError, Limits, path};
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, Manifest};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Unpacks the archive with the SHA-256 `expected` into the new directory `parent`/`name`. Its files and directories are
/// read-only. They are first written into a hidden directory beside it, checked and synced to disk. Only then the directory gets
/// its name, so a directory with that name is complete, even after a power cut. On an error nothing is left.
///
/// # Errors
/// The first rule that is broken, [`ArchiveError::DigestMismatch`], [`ArchiveError::Exists`], or a failed read or write.
pub fn unpack(
    archive: impl Read,
    expected: Digest,
    limits: &Limits,
    parent: &Path,
    name: &str,
) -> Result<Manifest, ArchiveError> {
    path::check(name.as_bytes())?;
    if name.contains('/') || name.starts_with('.') {
        let why = "a directory's name has no '/' and does not begin with '.'";
        return Err(ArchiveError::BadPath { path: name.to_owned(), why });
    }
    let target = parent.join(name);
    if target.symlink_metadata().is_ok() {
        return Err(ArchiveError::Exists(target));
    }
    let folder = Unfinished::create(parent, name)?;
    let manifest = folder.fill(archive, expected, limits, |_| true)?;
    folder.finish(&target)?;
    Ok(manifest)
}

/// Removes a directory that [`unpack`] has made, if it exists. Its directories are read-only, so only root could simply delete it.
///
/// # Errors
/// When something cannot be removed.
pub fn remove(folder: &Path) -> io::Result<()> {
    match folder.symlink_metadata() {
        Ok(found) if !found.is_dir() => fs::remove_file(folder),
        Ok(_) => {
            make_writable(folder)?;
            fs::remove_dir_all(folder)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn make_writable(folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        // The type of the entry itself: a link to a directory is not followed.
        if entry.file_type()?.is_dir() {
            make_writable(&entry.path())?;
        }
    }
    Ok(())
}

/// The hidden directory that is being filled. Removed when dropped.
struct Unfinished(PathBuf);

impl Unfinished {
    fn create(parent: &Path, name: &str) -> Result<Self, ArchiveError> {
        // Unique among all that unpack at the same time.
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!(".{name}.{}-{number}", std::process::id()));
        fs::create_dir(&path).map_err(|source| ArchiveError::io(path.display(), source))?;
        Ok(Self(path))
    }

    /// Checks all of an archive, and writes the wanted entries.
    fn fill(
        &self,
        archive: impl Read,
        expected: Digest,
        limits: &Limits,
        mut is_wanted: impl FnMut(&FileEntry) -> bool,
    ) -> Result<Manifest, ArchiveError> {
        let found =
            read(
                archive,
                limits,
                |file| if is_wanted(file) { self.create_file(file) } else { Ok(Box::new(io::sink())) },
            )?;
        if found.digest != expected {
            return Err(ArchiveError::DigestMismatch { expected, actual: found.digest });
        }
        // Links come after all files and directories, so that nothing is written through one.
        let mut links = Vec::new();
        for file in &found.manifest.files {
            if let Some(target) = file.link.as_ref().filter(|_| is_wanted(file)) {
                links.push((target, self.create_parents(file)?));
            }
        }
        for (target, path) in links {
            symlink(target, &path).map_err(|source| ArchiveError::io(path.display(), source))?;
        }
        Ok(found.manifest)
    }

    fn create_parents(&self, file: &FileEntry) -> Result<PathBuf, ArchiveError> {
        let path = self.0.join(&file.path);
        fs::create_dir_all(path.parent().unwrap_or(&self.0))
            .map_err(|source| ArchiveError::io(path.display(), source))?;
        Ok(path)
    }

    fn create_file(&self, file: &FileEntry) -> Result<Box<dyn Write>, ArchiveError> {
        let path = self.create_parents(file)?;
        if is_empty_marker(file) {
            return Ok(Box::new(io::sink()));
        }
        let create = || -> io::Result<Box<dyn Write>> {
            // `create_new` overwrites nothing and follows no link.
            let created = File::create_new(&path)?;
            let mode = if file.executable { 0o555 } else { 0o444 };
            created.set_permissions(Permissions::from_mode(mode))?;
            Ok(Box::new(created))
        };
        create().map_err(|source| ArchiveError::io(path.display(), source))
    }

    /// Syncs all of it to disk, then gives it its name.
    fn finish(self, target: &Path) -> Result<(), ArchiveError> {
        let parent = target.parent().unwrap_or_else(|| Path::new("."));
        seal(&self.0)
            .and_then(|()| fs::rename(&self.0, target))
            .and_then(|()| File::open(parent)?.sync_all())
            .map_err(|source| ArchiveError::io(target.display(), source))
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        // After `finish` there is nothing to remove. After an error, that error is the one to report.
        let _ = remove(&self.0);
    }
}

/// Makes the directories read-only, and syncs files and directories to disk.
fn seal(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        match entry.file_type()? {
            kind if kind.is_dir() => seal(&entry.path())?,
            kind if kind.is_file() => File::open(entry.path())?.sync_all()?,
            _ => {}
        }
    }
    fs::set_permissions(folder, Permissions::from_mode(0o555))?;
    File::open(folder)?.sync_all()
}
