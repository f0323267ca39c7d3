//! Reads an archive with the `tar` crate, and checks every rule on the way.

use crate::input::Input;
use crate::{ArchiveError, Hashing, manifest, path, sniff};
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, LINKS_FORMAT, MANIFEST_NAME, Manifest};
use std::collections::HashMap;
use std::io::{self, Read, Write};
use tar::{Archive, Entry, EntryType, Header};

/// Upper bounds of an archive. Each is checked before anything is allocated or written for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of the whole archive.
    pub max_bytes: u64,
    /// Files.
    pub max_files: u64,
    /// Bytes of one file.
    pub max_file: u64,
    /// Bytes of the manifest.
    pub max_manifest: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_bytes: 1 << 30, max_files: 10_000, max_file: 1 << 30, max_manifest: 1 << 20 }
    }
}

/// An archive that keeps every rule.
#[derive(Debug, Clone, PartialEq)]
pub struct Inspection {
    /// Its manifest.
    pub manifest: Manifest,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// Bytes of the archive.
    pub size: u64,
}

/// Reads all of an archive and checks every rule. Writes nothing.
///
/// # Errors
/// The first rule that is broken.
pub fn inspect(archive: impl Read, limits: &Limits) -> Result<Inspection, ArchiveError> {
    read(archive, limits, |_| Ok(io::sink()))
}

/// Reads only the manifest of an archive.
///
/// # Errors
/// When the archive does not begin with a valid one.
pub fn peek(archive: impl Read, limits: &Limits) -> Result<Manifest, ArchiveError> {
    let mut archive = Archive::new(archive);
    let first = archive.entries().map_err(corrupt)?.raw(true).next().ok_or(ArchiveError::ManifestMissing)?;
    Ok(read_manifest(first.map_err(corrupt)?, limits)?.0)
}

/// Reads and checks all of an archive. The content of each plain file goes to what `create` returns for it; its path is checked
/// before.
pub(crate) fn read<W: Write>(
    mut archive: impl Read,
    limits: &Limits,
    create: impl FnMut(&FileEntry) -> Result<W, ArchiveError>,
) -> Result<Inspection, ArchiveError> {
    let head = sniff(&mut archive)?;
    let mut archive = Archive::new(Input::new(head.as_slice().chain(archive), limits.max_bytes));
    let manifest = read_entries(&mut archive, limits, create);
    let mut input = archive.into_inner();
    let manifest = input.check(manifest)?;
    let (digest, size) = input.finish()?;
    Ok(Inspection { manifest, digest, size })
}

fn read_entries<W: Write>(
    archive: &mut Archive<impl Read>,
    limits: &Limits,
    mut create: impl FnMut(&FileEntry) -> Result<W, ArchiveError>,
) -> Result<Manifest, ArchiveError> {
    // Raw: the `tar` crate then ignores pax and GNU extension headers. They may claim any size, and programs disagree
    // about them.
    let mut entries = archive.entries().map_err(corrupt)?.raw(true);
    let first = entries.next().ok_or(ArchiveError::ManifestMissing)?.map_err(corrupt)?;
    let (manifest, json) = read_manifest(first, limits)?;
    create(&manifest::entry(MANIFEST_NAME, &json))?
        .write_all(&json)
        .map_err(|source| ArchiveError::io(MANIFEST_NAME, source))?;

    let mut missing: HashMap<&str, &FileEntry> = manifest.files.iter().map(|file| (file.path.as_str(), file)).collect();
    let mut long = LongNames::default();
    for entry in entries {
        let mut entry = entry.map_err(corrupt)?;
        if manifest.format >= LINKS_FORMAT && long.take_from(&mut entry)? {
            continue;
        }
        let LongNames { path, target } = std::mem::take(&mut long);
        let path = path.unwrap_or_else(|| entry.header().path_bytes().into_owned());
        let listed = std::str::from_utf8(&path).ok().and_then(|path| missing.get(path).copied());
        if let Some(FileEntry { path, link: Some(expected), .. }) = listed {
            let target = target.or_else(|| entry.header().link_name_bytes().map(Into::into));
            let is_link = entry.header().entry_type().is_symlink() && entry.size() == 0;
            if !is_link || target.as_deref() != Some(expected.as_bytes()) {
                return Err(ArchiveError::Symlink(path.clone()));
            }
            missing.remove(path.as_str());
            continue;
        }
        let (path, size) = plain_file(entry.header(), &path)?;
        let Some(file) = missing.remove(path.as_str()) else {
            let known = path == MANIFEST_NAME || manifest.files.iter().any(|file| file.path == path);
            return Err(if known { ArchiveError::Duplicate(path) } else { ArchiveError::NotInManifest(path) });
        };
        if size != file.size {
            return Err(ArchiveError::SizeMismatch { path, expected: file.size, actual: size });
        }
        let executable = entry.header().mode().map_err(corrupt)? & 0o111 != 0;
        if executable != file.executable {
            return Err(ArchiveError::ModeMismatch(path));
        }
        copy(entry, file, create(file)?)?;
    }
    // The first in the manifest's order, so that the same archive always gives the same error.
    match manifest.files.iter().find(|file| missing.contains_key(file.path.as_str())) {
        Some(file) => Err(ArchiveError::MissingFile(file.path.clone())),
        None => Ok(manifest),
    }
}

/// What GNU extension headers say about the next entry.
#[derive(Default)]
struct LongNames {
    path: Option<Vec<u8>>,
    target: Option<Vec<u8>>,
}

impl LongNames {
    /// Reads the entry if it is such a header, of a sane size and the first of its kind.
    fn take_from(&mut self, entry: &mut Entry<'_, impl Read>) -> Result<bool, ArchiveError> {
        let slot = match entry.header().entry_type() {
            EntryType::GNULongName => &mut self.path,
            EntryType::GNULongLink => &mut self.target,
            _ => return Ok(false),
        };
        if slot.is_some() || entry.size() > path::MAX_PATH as u64 + 1 {
            return Ok(false);
        }
        let name = slot.insert(Vec::new());
        entry.read_to_end(name).map_err(corrupt)?;
        name.pop_if(|last| *last == 0);
        Ok(true)
    }
}

fn read_manifest(mut entry: Entry<'_, impl Read>, limits: &Limits) -> Result<(Manifest, Vec<u8>), ArchiveError> {
    let (path, size) = plain_file(entry.header(), &entry.header().path_bytes())?;
    if path != MANIFEST_NAME {
        return Err(ArchiveError::ManifestMissing);
    }
    if size > limits.max_manifest {
        return Err(ArchiveError::TooLarge { what: path, limit: limits.max_manifest });
    }
    let mut json = Vec::new();
    entry.read_to_end(&mut json).map_err(corrupt)?;
    Ok((manifest::parse(&json, limits)?, json))
}

fn copy(mut entry: Entry<'_, impl Read>, file: &FileEntry, out: impl Write) -> Result<(), ArchiveError> {
    let mut out = Hashing::new(out);
    io::copy(&mut entry, &mut out).map_err(|source| ArchiveError::io(&file.path, source))?;
    let (actual, _) = out.finish();
    if actual == file.sha256 {
        return Ok(());
    }
    Err(ArchiveError::FileHashMismatch { path: file.path.clone(), expected: file.sha256, actual })
}

/// The path and the size of an entry. Accepts plain files only, with a path that is safe on disk.
fn plain_file(header: &Header, bytes: &[u8]) -> Result<(String, u64), ArchiveError> {
    let shown = || String::from_utf8_lossy(bytes).escape_debug().to_string();
    let special = |kind| Err(ArchiveError::SpecialFile { path: shown(), kind });
    match header.entry_type() {
        EntryType::Regular => {}
        EntryType::Symlink => return Err(ArchiveError::Symlink(shown())),
        EntryType::Link => return Err(ArchiveError::HardLink(shown())),
        EntryType::Char => return special("a character device"),
        EntryType::Block => return special("a block device"),
        EntryType::Fifo => return special("a pipe"),
        other => {
            return Err(ArchiveError::UnsupportedEntry { path: shown(), kind: char::from(other.as_byte()) });
        }
    }
    Ok((path::check(bytes)?.to_owned(), header.entry_size().map_err(corrupt)?))
}

/// The library's message may end with the whole header, which can be any text.
fn corrupt(error: io::Error) -> ArchiveError {
    let message = error.to_string();
    ArchiveError::Corrupt(message.lines().next().unwrap_or_default().chars().take(80).collect())
}
