//! Reads a tar entry by entry, and rejects one that is incomplete or could not be unpacked faithfully.

use super::TarError;
use super::compression::{decompress, skip_zeros};
use crate::sniff::describe_non_tar;
use std::cell::Cell;
use std::io::{self, BufReader, Cursor, ErrorKind, Read};
use std::path::{Component, Path, PathBuf};
use tar::{Archive, EntryType, Header};

const BLOCK_BYTES: u64 = 512;
/// The limit on an entry's long names, pax records and sparse map. It allows over a million extents.
pub(super) const MAX_METADATA_BYTES: u64 = 32 << 20;

pub(super) type Entry<'a, 'b> = tar::Entry<'a, Source<'b>>;

/// What an entry creates.
pub(super) enum Kind {
    Dir,
    /// A regular file that takes this many bytes, without its holes.
    File(u64),
    Symlink,
    /// A hard link to this relative path.
    HardLink(PathBuf),
    Fifo,
}

/// Reads a whole tar without unpacking it. Returns the size of its files in bytes.
///
/// # Errors
/// Fails if the input is not a complete tar, or has an entry that is invalid by itself.
pub fn check(input: impl Read) -> Result<u64, TarError> {
    let mut total_bytes = 0_u64;
    for_each_entry(input, |_, kind, _| {
        if let Kind::File(bytes) = kind {
            total_bytes = total_bytes.saturating_add(bytes);
        }
        Ok(())
    })?;
    Ok(total_bytes)
}

/// Calls `visit` with each entry and its relative path, except for the root directory.
pub(super) fn for_each_entry(
    input: impl Read,
    mut visit: impl FnMut(&Path, Kind, &mut Entry<'_, '_>) -> Result<(), TarError>,
) -> Result<(), TarError> {
    let failure = Cell::new(None);
    let remaining_bytes = Cell::new(MAX_METADATA_BYTES);
    let mut input = decompress(input).map_err(read_error)?;
    let mut head = Vec::new();
    input.by_ref().take(BLOCK_BYTES).read_to_end(&mut head).map_err(read_error)?;
    check_first_block(&head)?;
    let mut input = Cursor::new(head).chain(input);
    let mut archive = Archive::new(Source { input: &mut input, failure: &failure, remaining_bytes: &remaining_bytes });
    let result = archive.entries().map_err(read_error)?.try_for_each(|entry| {
        let mut entry = entry.map_err(read_error)?;
        if entry.header().entry_type().is_pax_global_extensions() {
            return Ok(());
        }
        let path = relative_path(&entry.path().map_err(read_error)?)?;
        check_pax_records(&mut entry, &path)?;
        let kind = classify(&entry, &path)?;
        let content_bytes = if let Kind::File(bytes) = kind { bytes } else { 0 };
        remaining_bytes.set(content_bytes.saturating_add(MAX_METADATA_BYTES));
        match kind {
            // Readers disagree on whether content follows, so the next entries could be skipped unnoticed.
            kind if entry.size() > 0 && !matches!(kind, Kind::File(_)) => {
                Err(TarError::invalid_entry(&path, "has a size, but is not a file; repack it with GNU tar"))
            }
            kind if !path.as_os_str().is_empty() => visit(&path, kind, &mut entry),
            Kind::Dir => Ok(()),
            _ => Err(TarError::invalid_entry(&path, "has no name")),
        }
    });
    failure.take().map_or(result, Err)?;
    // Reading to the end also verifies the checksum of a compressed file.
    if skip_zeros(&mut BufReader::new(input)).map_err(read_error)? {
        return Err(TarError::Corrupt("data follows its end marker; to join tars, use `tar -A`".to_owned()));
    }
    Ok(())
}

/// The input of the `tar` crate, which accepts a tar without an end marker, does not tell read errors from write
/// errors, and reads metadata of any size into memory. This records all three.
pub(super) struct Source<'a> {
    input: &'a mut dyn Read,
    failure: &'a Cell<Option<TarError>>,
    /// How much may be read before the next entry is complete.
    remaining_bytes: &'a Cell<u64>,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let failure = match self.input.read(buffer) {
            Ok(0) if !buffer.is_empty() => TarError::Truncated,
            Ok(count) if count as u64 > self.remaining_bytes.get() => {
                TarError::Corrupt(format!("an entry has more than {} MiB of metadata", MAX_METADATA_BYTES >> 20))
            }
            Ok(count) => {
                self.remaining_bytes.set(self.remaining_bytes.get() - count as u64);
                return Ok(count);
            }
            Err(error) => read_error(error),
        };
        self.failure.set(Some(failure));
        Err(ErrorKind::InvalidData.into())
    }
}

fn check_first_block(block: &[u8]) -> Result<(), TarError> {
    // A crash can leave a file of zeros, which must not pass for a tar without entries.
    if block.iter().all(|byte| *byte == 0) {
        return Err(TarError::NotATar("empty"));
    }
    let mut header = Header::new_old();
    header.as_mut_bytes()[..block.len()].copy_from_slice(block);
    let stored_checksum = header.cksum().ok();
    header.set_cksum();
    // The oldest format has no magic string.
    if header.as_gnu().is_some() || header.as_ustar().is_some() || stored_checksum == header.cksum().ok() {
        return Ok(());
    }
    Err(TarError::NotATar(describe_non_tar(block)))
}

fn relative_path(path: &Path) -> Result<PathBuf, TarError> {
    let mut relative = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => relative.push(name),
            Component::CurDir => {}
            _ => {
                let reason = "is outside the directory; create the tar with `tar -C DIRECTORY -cf FILE .`";
                return Err(TarError::invalid_entry(path, reason));
            }
        }
    }
    Ok(relative)
}

/// Rejects the pax records that the `tar` crate would misread without an error.
fn check_pax_records(entry: &mut Entry<'_, '_>, path: &Path) -> Result<(), TarError> {
    let mut has_path = false;
    let mut has_link_path = false;
    let mut has_line_break = false;
    for record in entry.pax_extensions().map_err(read_error)?.into_iter().flatten() {
        match record {
            Ok(record) if record.key_bytes().starts_with(b"GNU.sparse.") => {
                let reason = "is a sparse file in pax format; create the tar with `tar --format=gnu` or `bsdtar --format=gnutar`";
                return Err(TarError::invalid_entry(path, reason));
            }
            Ok(record) => {
                has_path |= record.key_bytes() == b"path";
                has_link_path |= record.key_bytes() == b"linkpath";
            }
            Err(_) => has_line_break = true,
        }
    }
    // A record with a line break is skipped. That is harmless for an extended attribute, but would shorten a name.
    let header = entry.header().as_old();
    let may_be_cut = |name: &[u8]| name.contains(&b'\n') || name[name.len() - 4] != 0;
    let lacks_name = (!has_path && may_be_cut(&header.name)) || (!has_link_path && may_be_cut(&header.linkname));
    if has_line_break && lacks_name {
        let reason = "has a line break in its pax header; create the tar with `tar --format=gnu`";
        return Err(TarError::invalid_entry(path, reason));
    }
    Ok(())
}

fn classify(entry: &Entry<'_, '_>, path: &Path) -> Result<Kind, TarError> {
    let link_target = || match entry.link_name().map_err(read_error)? {
        Some(target) => Ok(target),
        None => Err(TarError::invalid_entry(path, "is a link without a target")),
    };
    Ok(match entry.header().entry_type() {
        EntryType::Directory => Kind::Dir,
        EntryType::Regular if entry.path_bytes().ends_with(b"/") => Kind::Dir,
        EntryType::Regular | EntryType::Continuous => Kind::File(entry.size()),
        EntryType::GNUSparse => Kind::File(entry.header().entry_size().map_err(read_error)?),
        EntryType::Symlink => link_target().map(|_| Kind::Symlink)?,
        EntryType::Link => Kind::HardLink(relative_path(&link_target()?)?),
        EntryType::Fifo => Kind::Fifo,
        EntryType::Char | EntryType::Block => return Err(TarError::invalid_entry(path, "is a device; exclude it")),
        _ => {
            let reason = "has an unsupported type; incremental, labelled and multi-volume tars cannot be loaded";
            return Err(TarError::invalid_entry(path, reason));
        }
    })
}

pub(super) fn read_error(error: io::Error) -> TarError {
    match error.kind() {
        ErrorKind::UnexpectedEof => TarError::Truncated,
        _ => TarError::Corrupt(error.to_string()),
    }
}
