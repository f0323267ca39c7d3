//! Reads an archive with the `tar` crate, and validates it while streaming.

use crate::digest::buffered;
use crate::input::CheckedReader;
use crate::template::FileLabels;
use crate::{ArchiveError, Hashing, manifest, path, sniff};
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, HUGE_FORMAT, LINKS_FORMAT, MANIFEST_NAME, MAX_SMALL_ARCHIVE_BYTES, Manifest};
use longshore_wire::labels::LabelUse;
use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read, Write};
use tar::{Archive, Entry, EntryType, Header};

/// Size limits for an archive. Each is checked before any memory is allocated or data is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of the whole archive.
    pub max_bytes: u64,
    /// Maximum number of files in the archive.
    pub max_files: u64,
    /// Maximum size of a single file.
    pub max_file_bytes: u64,
    /// Maximum size of `app.json`. An entry takes about 120 bytes more than its path.
    pub max_manifest_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_bytes: 8 << 30, max_files: 200_000, max_file_bytes: 8 << 30, max_manifest_bytes: 64 << 20 }
    }
}

/// The manifest, digest and size of a valid archive.
#[derive(Debug, Clone, PartialEq)]
pub struct Inspection {
    pub manifest: Manifest,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// Size of the archive in bytes.
    pub size: u64,
    /// By flow with `files`: the labels that those templates read.
    pub file_labels: BTreeMap<String, LabelUse>,
}

/// Reads and validates a whole archive without writing anything.
///
/// # Errors
/// Returns the first validation or I/O error.
pub fn inspect(archive: impl Read, limits: &Limits) -> Result<Inspection, ArchiveError> {
    read(archive, limits, |_| Ok(Some(io::sink())))
}

/// Reads only the manifest of an archive.
///
/// # Errors
/// Fails if the archive does not start with a valid manifest.
pub fn peek(archive: impl Read, limits: &Limits) -> Result<Manifest, ArchiveError> {
    let mut archive = Archive::new(archive);
    let first = archive.entries().map_err(corrupt)?.raw(true).next().ok_or(ArchiveError::ManifestMissing)?;
    Ok(read_manifest(first.map_err(corrupt)?, limits)?.0)
}

/// Reads and validates a whole archive. The content of each regular file is copied to the writer that `create` returns
/// for it. Without a writer, only the archive's digest covers that content. Paths are validated before `create` is called.
pub(crate) fn read<W: Write>(
    mut archive: impl Read,
    limits: &Limits,
    create: impl FnMut(&FileEntry) -> Result<Option<W>, ArchiveError>,
) -> Result<Inspection, ArchiveError> {
    let head = sniff(&mut archive)?;
    let mut archive = Archive::new(CheckedReader::new(head.as_slice().chain(archive), limits.max_bytes));
    let contents = read_entries(&mut archive, limits, create);
    let mut input = archive.into_inner();
    let (manifest, file_labels) = input.with_root_cause(contents)?;
    let (digest, size) = input.finish()?;
    // The format decides which nodes get the archive, and older ones cannot read a larger one.
    if manifest.format < HUGE_FORMAT && size > MAX_SMALL_ARCHIVE_BYTES {
        return Err(ArchiveError::TooLarge { what: "the archive".to_owned(), limit: MAX_SMALL_ARCHIVE_BYTES });
    }
    Ok(Inspection { manifest, digest, size, file_labels })
}

fn read_entries<W: Write>(
    archive: &mut Archive<impl Read>,
    limits: &Limits,
    mut create: impl FnMut(&FileEntry) -> Result<Option<W>, ArchiveError>,
) -> Result<(Manifest, BTreeMap<String, LabelUse>), ArchiveError> {
    // In raw mode the `tar` crate does not interpret pax and GNU extension headers. They may claim any size, and tar
    // implementations disagree about their meaning.
    let mut entries = archive.entries().map_err(corrupt)?.raw(true);
    let first = entries.next().ok_or(ArchiveError::ManifestMissing)?.map_err(corrupt)?;
    let (manifest, json) = read_manifest(first, limits)?;
    if let Some(mut out) = create(&manifest::entry(MANIFEST_NAME, &json))? {
        out.write_all(&json).map_err(|source| ArchiveError::io(MANIFEST_NAME, source))?;
    }
    drop(json);

    let mut missing: HashMap<&str, &FileEntry> = manifest.files.iter().map(|file| (file.path.as_str(), file)).collect();
    let mut long_names = LongNames::default();
    let mut labels = FileLabels::new(&manifest);
    for entry in entries {
        let mut entry = entry.map_err(corrupt)?;
        if manifest.format >= LINKS_FORMAT && long_names.take_from(&mut entry)? {
            continue;
        }
        let LongNames { path, target } = std::mem::take(&mut long_names);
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
        let (path, size) = check_regular_file(entry.header(), &path)?;
        let Some(file) = missing.remove(path.as_str()) else {
            let is_listed = path == MANIFEST_NAME || manifest.files.iter().any(|file| file.path == path);
            return Err(if is_listed { ArchiveError::Duplicate(path) } else { ArchiveError::NotInManifest(path) });
        };
        if size != file.size {
            return Err(ArchiveError::SizeMismatch { path, expected: file.size, actual: size });
        }
        let executable = entry.header().mode().map_err(corrupt)? & 0o111 != 0;
        if executable != file.executable {
            return Err(ArchiveError::ModeMismatch(path));
        }
        let source = labels.read(file, &mut entry).map_err(corrupt)?;
        if let Some(out) = create(file)? {
            copy(source.as_slice().chain(entry), file, out)?;
        }
    }
    let labels = labels.by_flow;
    // Report the first missing file in manifest order, so that the error is deterministic.
    match manifest.files.iter().find(|file| missing.contains_key(file.path.as_str())) {
        Some(file) => Err(ArchiveError::MissingFile(file.path.clone())),
        None => Ok((manifest, labels)),
    }
}

/// The path and link target that GNU extension headers specify for the next entry.
#[derive(Default)]
struct LongNames {
    path: Option<Vec<u8>>,
    target: Option<Vec<u8>>,
}

impl LongNames {
    /// Consumes the entry if it is a long-name header within the size limit and the first of its kind. Returns whether
    /// it did.
    fn take_from(&mut self, entry: &mut Entry<'_, impl Read>) -> Result<bool, ArchiveError> {
        let slot = match entry.header().entry_type() {
            EntryType::GNULongName => &mut self.path,
            EntryType::GNULongLink => &mut self.target,
            _ => return Ok(false),
        };
        if slot.is_some() || entry.size() > path::MAX_PATH_BYTES as u64 + 1 {
            return Ok(false);
        }
        let name = slot.insert(Vec::new());
        entry.read_to_end(name).map_err(corrupt)?;
        name.pop_if(|last| *last == 0);
        Ok(true)
    }
}

/// Parses and validates the `app.json` entry. Returns the manifest and its raw bytes.
fn read_manifest(mut entry: Entry<'_, impl Read>, limits: &Limits) -> Result<(Manifest, Vec<u8>), ArchiveError> {
    let (path, size) = check_regular_file(entry.header(), &entry.header().path_bytes())?;
    if path != MANIFEST_NAME {
        return Err(ArchiveError::ManifestMissing);
    }
    if size > limits.max_manifest_bytes {
        return Err(ArchiveError::TooLarge { what: path, limit: limits.max_manifest_bytes });
    }
    let mut json = Vec::with_capacity(usize::try_from(size).unwrap_or_default());
    entry.read_to_end(&mut json).map_err(corrupt)?;
    Ok((manifest::parse(&json, limits)?, json))
}

/// Copies an entry's content to `out`, and verifies its SHA-256 against the manifest.
fn copy(entry: impl Read, file: &FileEntry, out: impl Write) -> Result<(), ArchiveError> {
    let mut out = Hashing::new(out);
    io::copy(&mut buffered(entry, file.size), &mut out).map_err(|source| ArchiveError::io(&file.path, source))?;
    let (actual, _) = out.finish();
    if actual == file.sha256 {
        return Ok(());
    }
    Err(ArchiveError::FileHashMismatch { path: file.path.clone(), expected: file.sha256, actual })
}

/// Returns the path and size of an entry. Accepts only regular files with a safe path.
fn check_regular_file(header: &Header, bytes: &[u8]) -> Result<(String, u64), ArchiveError> {
    let display_path = || String::from_utf8_lossy(bytes).escape_debug().to_string();
    let special = |kind| Err(ArchiveError::SpecialFile { path: display_path(), kind });
    match header.entry_type() {
        EntryType::Regular => {}
        EntryType::Symlink => return Err(ArchiveError::Symlink(display_path())),
        EntryType::Link => return Err(ArchiveError::HardLink(display_path())),
        EntryType::Char => return special("a character device"),
        EntryType::Block => return special("a block device"),
        EntryType::Fifo => return special("a pipe"),
        other => {
            return Err(ArchiveError::UnsupportedEntry { path: display_path(), kind: char::from(other.as_byte()) });
        }
    }
    Ok((path::check(bytes)?.to_owned(), header.entry_size().map_err(corrupt)?))
}

/// Converts a `tar` error. Its message is truncated, because it may end with the whole header, which is arbitrary text.
fn corrupt(error: io::Error) -> ArchiveError {
    let message = error.to_string();
    ArchiveError::Corrupt(message.lines().next().unwrap_or_default().chars().take(80).collect())
}
