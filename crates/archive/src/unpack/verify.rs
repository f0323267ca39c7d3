//! Detects and repairs corruption in an unpacked archive.

use super::{StagingDir, remove};
use crate::compose::IMAGES_DIR;
use crate::digest::buffered;
use crate::manifest::{self, is_empty_marker};
use crate::{ArchiveError, Hashing, Limits};
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use std::fs::{self, File, Permissions};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

/// A hash of file metadata, which changes when a file of an unpacked archive is written, replaced or removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// Reads the metadata of the manifest's files in `dir`.
    pub fn of(dir: &Path, files: &[FileEntry]) -> Self {
        let mut hasher = DefaultHasher::new();
        for file in files.iter().filter(|file| is_constant(file)) {
            let path = dir.join(&file.path);
            let metadata = path.symlink_metadata().ok();
            let identity = metadata.map(|stat| (stat.ino(), stat.len(), stat.mode(), stat.ctime(), stat.ctime_nsec()));
            identity.hash(&mut hasher);
            (is_empty_marker(file) && path.parent().is_some_and(Path::is_dir)).hash(&mut hasher);
        }
        Self(hasher.finish())
    }
}

/// Python running as root rewrites its bytecode cache regardless of permissions.
fn is_constant(file: &FileEntry) -> bool {
    !file.path.contains("__pycache__/")
}

/// Compares an unpacked archive with its manifest. File contents are not read if the fingerprint equals `known`.
/// Extra files are ignored.
///
/// # Errors
/// Reports the first corrupt or missing file, or [`ArchiveError::Io`] if the check itself could not run.
pub fn verify(dir: &Path, limits: &Limits, known: Option<Fingerprint>) -> Result<Fingerprint, ArchiveError> {
    verify_where(dir, limits, known, |_| true)
}

/// Like [`verify`] for all files but the images, which may take minutes to read.
///
/// # Errors
/// As [`verify`].
pub fn verify_except_images(dir: &Path, limits: &Limits) -> Result<(), ArchiveError> {
    verify_where(dir, limits, None, |file| !file.path.starts_with(IMAGES_DIR)).map(drop)
}

fn verify_where(
    dir: &Path,
    limits: &Limits,
    known: Option<Fingerprint>,
    is_checked: fn(&FileEntry) -> bool,
) -> Result<Fingerprint, ArchiveError> {
    let classify_error = |path: &str, source: io::Error| match source.raw_os_error() {
        // ENOMEM, ENFILE and EMFILE do not indicate corruption.
        Some(12 | 23 | 24) => ArchiveError::io(path, source),
        _ => ArchiveError::CorruptFile(path.to_owned()),
    };
    let mut json = Vec::new();
    File::open(dir.join(MANIFEST_NAME))
        .and_then(|file| file.take(limits.max_manifest_bytes).read_to_end(&mut json))
        .map_err(|source| classify_error(MANIFEST_NAME, source))?;
    let mut files = manifest::parse(&json, limits)?.files;
    drop(json);
    files.retain(|file| is_checked(file) && is_constant(file));
    let fingerprint = Fingerprint::of(dir, &files);
    if known != Some(fingerprint) {
        files
            .iter()
            .try_for_each(|file| verify_file(dir, file).map_err(|source| classify_error(&file.path, source)))?;
    }
    Ok(fingerprint)
}

/// Replaces the corrupt files of an unpacked archive. The directory stays in place, since processes may be running in
/// it.
///
/// # Errors
/// Fails in the same cases as [`unpack`](super::unpack).
pub fn repair(archive: impl Read, expected: Digest, limits: &Limits, dir: &Path) -> Result<(), ArchiveError> {
    let staging = StagingDir::create(dir.parent().unwrap_or(dir), "repair")?;
    let mut corrupt_paths = Vec::new();
    staging.extract(archive, expected, limits, |file| {
        let is_corrupt = verify_file(dir, file).is_err();
        if is_corrupt {
            corrupt_paths.push(file.path.clone());
        }
        is_corrupt
    })?;
    for path in corrupt_paths {
        replace(&staging.0, dir, &path).map_err(|source| ArchiveError::io(dir.join(path).display(), source))?;
    }
    Ok(())
}

/// Checks that the file unpacked in `dir` matches its manifest entry. Fails with `InvalidData` if it differs.
pub(super) fn verify_file(dir: &Path, file: &FileEntry) -> io::Result<()> {
    let path = dir.join(&file.path);
    let is_same = if is_empty_marker(file) {
        path.parent().is_some_and(Path::is_dir)
    } else if let Some(target) = &file.link {
        fs::read_link(path)? == Path::new(target)
    } else {
        let metadata = path.symlink_metadata()?;
        let required_mode = super::mode_of(file);
        metadata.is_file()
            && metadata.len() == file.size
            && metadata.mode() & required_mode == required_mode
            && hash_file(&path, file.size)? == file.sha256
    };
    if is_same { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

fn hash_file(path: &Path, size: u64) -> io::Result<Digest> {
    let mut hash = Hashing::new(io::sink());
    io::copy(&mut buffered(File::open(path)?, size), &mut hash)?;
    Ok(hash.finish().0)
}

/// Moves `path` from one tree into another, read-only tree. Nothing is synced: the next verification detects any loss.
fn replace(from: &Path, into: &Path, path: &str) -> io::Result<()> {
    let mode = into.metadata()?.mode();
    fs::set_permissions(into, Permissions::from_mode(mode | 0o700))?;
    let moved = match path.split_once('/') {
        Some((first, rest)) => {
            let inner = into.join(first);
            if !inner.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                remove(&inner)?;
                fs::create_dir(&inner)?;
            }
            fs::set_permissions(&inner, Permissions::from_mode(0o555))?;
            replace(&from.join(first), &inner, rest)
        }
        None if path == manifest::EMPTY_DIR_MARKER => Ok(()),
        None => remove(&into.join(path)).and_then(|()| fs::rename(from.join(path), into.join(path))),
    };
    moved.and(fs::set_permissions(into, Permissions::from_mode(mode | 0o500)))
}
