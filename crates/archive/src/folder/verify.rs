//! Finds and repairs damage in an unpacked archive.

use super::{Unfinished, remove};
use crate::manifest::{self, is_empty_marker};
use crate::{ArchiveError, Hashing, Limits};
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use std::fs::{self, File, Permissions};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

/// Changes when a file of an unpacked archive is written, replaced or removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(u64);

/// Compares an unpacked archive with its manifest. The contents are not read if the fingerprint is still the `known` one.
/// Additional files do not count.
///
/// # Errors
/// What is damaged or missing; [`ArchiveError::Io`] if that could not be found out.
pub fn verify(folder: &Path, limits: &Limits, known: Option<Fingerprint>) -> Result<Fingerprint, ArchiveError> {
    let failed = |path: &str, source: io::Error| match source.raw_os_error() {
        // ENOMEM, ENFILE and EMFILE say nothing about the file.
        Some(12 | 23 | 24) => ArchiveError::io(path, source),
        _ => ArchiveError::Damaged(path.to_owned()),
    };
    let mut json = Vec::new();
    File::open(folder.join(MANIFEST_NAME))
        .and_then(|file| file.take(limits.max_manifest).read_to_end(&mut json))
        .map_err(|source| failed(MANIFEST_NAME, source))?;
    let mut files = manifest::parse(&json, limits)?.files;
    // Python rewrites these when it runs as root, whatever their permissions.
    files.retain(|file| !file.path.contains("__pycache__/"));
    let mut hasher = DefaultHasher::new();
    for file in &files {
        let path = folder.join(&file.path);
        let found = path.symlink_metadata().ok();
        found
            .map(|found| (found.ino(), found.len(), found.mode(), found.ctime(), found.ctime_nsec()))
            .hash(&mut hasher);
        (is_empty_marker(file) && path.parent().is_some_and(Path::is_dir)).hash(&mut hasher);
    }
    let fingerprint = Fingerprint(hasher.finish());
    if known != Some(fingerprint) {
        files.iter().try_for_each(|file| compare(folder, file).map_err(|source| failed(&file.path, source)))?;
    }
    Ok(fingerprint)
}

/// Replaces the damaged files of an unpacked archive. The directory stays in place for the processes that run in it.
///
/// # Errors
/// As [`unpack`](super::unpack).
pub fn repair(archive: impl Read, expected: Digest, limits: &Limits, folder: &Path) -> Result<(), ArchiveError> {
    let fresh = Unfinished::create(folder.parent().unwrap_or(folder), "repair")?;
    let mut damaged = Vec::new();
    fresh.fill(archive, expected, limits, |file| {
        compare(folder, file).inspect_err(|_| damaged.push(file.path.clone())).is_err()
    })?;
    for path in damaged {
        replace(&fresh.0, folder, &path).map_err(|source| ArchiveError::io(folder.join(path).display(), source))?;
    }
    Ok(())
}

fn compare(folder: &Path, file: &FileEntry) -> io::Result<()> {
    let path = folder.join(&file.path);
    let is_same = if is_empty_marker(file) {
        path.parent().is_some_and(Path::is_dir)
    } else if let Some(target) = &file.link {
        fs::read_link(path)? == Path::new(target)
    } else {
        let (found, needed) = (path.symlink_metadata()?, if file.executable { 0o555 } else { 0o444 });
        found.is_file() && found.len() == file.size && found.mode() & needed == needed && hash(&path)? == file.sha256
    };
    if is_same { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

fn hash(path: &Path) -> io::Result<Digest> {
    let mut reader = Hashing::new(File::open(path)?);
    io::copy(&mut reader, &mut io::sink())?;
    Ok(reader.finish().0)
}

/// Moves `path` from one tree into another, read-only one. Nothing is synced: the next verification finds what was lost.
fn replace(from: &Path, into: &Path, path: &str) -> io::Result<()> {
    let mode = into.metadata()?.mode();
    fs::set_permissions(into, Permissions::from_mode(mode | 0o700))?;
    let moved = match path.split_once('/') {
        Some((first, rest)) => {
            let inner = into.join(first);
            if !inner.symlink_metadata().is_ok_and(|found| found.is_dir()) {
                remove(&inner)?;
                fs::create_dir(&inner)?;
            }
            fs::set_permissions(&inner, Permissions::from_mode(0o555))?;
            replace(&from.join(first), &inner, rest)
        }
        None if path == manifest::EMPTY_MARKER => Ok(()),
        None => remove(&into.join(path)).and_then(|()| fs::rename(from.join(path), into.join(path))),
    };
    moved.and(fs::set_permissions(into, Permissions::from_mode(mode | 0o500)))
}
