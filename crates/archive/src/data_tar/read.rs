//! Reads a tar entry by entry, and rejects one that is incomplete or could not be unpacked faithfully.

use super::compression::{decompress, skip_zeros};
use super::extensions::Extensions;
use super::sparse::SparseMap;
use super::{TarError, comment};
use crate::sniff::describe_non_tar;
use rustix::fs::Timespec;
use std::cell::{Cell, RefCell};
use std::ffi::OsStr;
use std::io::{self, BufReader, Cursor, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use tar::{Archive, EntryType, Header};

pub(super) const BLOCK_BYTES: u64 = 512;
/// The limit on an entry's long names, pax records and sparse map. It allows over a million extents.
pub(super) const MAX_METADATA_BYTES: u64 = 32 << 20;

pub(super) type Entry<'a, 'b> = tar::Entry<'a, Source<'b>>;

/// What an entry creates.
pub(super) enum Kind {
    Dir,
    /// A regular file that takes this many bytes, without its holes.
    File(u64),
    /// A sparse file in pax format. The entry has been read up to its first extent.
    Sparse(SparseMap),
    Symlink(PathBuf),
    /// A hard link to this relative path.
    HardLink(PathBuf),
    Fifo,
}

/// The offset of the last byte of a header's checksum.
const CHECKSUM_END: usize = 155;

/// What a tar holds.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The size of its files.
    pub bytes: u64,
    /// When the newest file was modified, in Unix seconds. `None` if the tar has only directories.
    pub newest: Option<i64>,
    /// Whether `data save` of any release has written it.
    pub is_own: bool,
}

/// What a tar says about itself.
pub(super) struct Origin {
    pub(super) comment: Option<String>,
    is_own: bool,
}

/// Reads a whole tar without unpacking it.
///
/// # Errors
/// Fails if the input is not a complete tar, or has an entry that is invalid by itself.
pub fn check(input: impl Read) -> Result<Summary, TarError> {
    let mut summary = Summary::default();
    let Origin { is_own, .. } = for_each_entry(input, |_, kind, modified, _| {
        if let Kind::File(bytes) | Kind::Sparse(SparseMap { data_bytes: bytes, .. }) = kind {
            summary.bytes = summary.bytes.saturating_add(bytes);
        }
        if !matches!(kind, Kind::Dir) {
            summary.newest = summary.newest.max(Some(modified.tv_sec));
        }
        Ok(())
    })?;
    Ok(Summary { is_own, ..summary })
}

/// Calls `visit` with each entry, its relative path and its modification time, except for the root directory.
pub(super) fn for_each_entry(
    input: impl Read,
    mut visit: impl FnMut(&Path, Kind, Timespec, &mut Entry<'_, '_>) -> Result<(), TarError>,
) -> Result<Origin, TarError> {
    let mut comment = None;
    let failure = Cell::new(None);
    let content_bytes = Cell::new(0);
    let headers = RefCell::default();
    let mut input = decompress(input).map_err(read_error)?;
    let mut head = Vec::new();
    input.by_ref().take(BLOCK_BYTES).read_to_end(&mut head).map_err(read_error)?;
    check_first_block(&head)?;
    // Older releases wrote no comment. Their checksums end in a NUL, where the `tar` programs put a space.
    let is_own = head.get(CHECKSUM_END) == Some(&0);
    let mut input = Cursor::new(head).chain(input);
    let mut archive =
        Archive::new(Source { input: &mut input, failure: &failure, content_bytes: &content_bytes, headers: &headers });
    let result = archive.entries().map_err(read_error)?.try_for_each(|entry| {
        let mut entry = entry.map_err(read_error)?;
        let extensions = Extensions::parse(&headers.take()).map_err(read_error)?;
        let header = entry.header();
        let is_sparse = header.entry_type().is_gnu_sparse();
        let stored_bytes = if is_sparse { header.entry_size().map_err(read_error)? } else { entry.size() };
        content_bytes.set(stored_bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES));
        if header.entry_type().is_pax_global_extensions() {
            if stored_bytes <= comment::MAX_HEADER_BYTES && comment.is_none() {
                let mut records = Vec::new();
                entry.read_to_end(&mut records).map_err(read_error)?;
                comment = comment::parse(&records);
            }
            return if stored_bytes > MAX_METADATA_BYTES { Err(excess_metadata()) } else { Ok(()) };
        }
        // GNU tar writes a time before 1970 in two's complement.
        let header_time = Timespec { tv_sec: header.mtime().unwrap_or(0).cast_signed(), tv_nsec: 0 };
        let modified = extensions.modified.unwrap_or(header_time);
        let (path, kind) = classify(&mut entry, extensions, stored_bytes)?;
        match kind {
            // Readers disagree on whether content follows, so the next entries could be skipped unnoticed.
            kind if entry.size() > 0 && !matches!(kind, Kind::File(_) | Kind::Sparse(_)) => {
                Err(TarError::invalid_entry(&path, "has a size, but is not a file; repack it with GNU tar"))
            }
            kind if !path.as_os_str().is_empty() => visit(&path, kind, modified, &mut entry),
            Kind::Dir => Ok(()),
            _ => Err(TarError::invalid_entry(&path, "has no name")),
        }
    });
    failure.take().map_or(result, Err)?;
    // Reading to the end also verifies the checksum of a compressed file.
    if skip_zeros(&mut BufReader::new(input)).map_err(read_error)? {
        return Err(TarError::Corrupt("data follows its end marker; to join tars, use `tar -A`".to_owned()));
    }
    Ok(Origin { comment, is_own })
}

/// The input of the `tar` crate, which accepts a tar without an end marker, does not tell read errors from write
/// errors, and reads metadata of any size into memory. This records all three, and the raw headers.
pub(super) struct Source<'a> {
    input: &'a mut dyn Read,
    failure: &'a Cell<Option<TarError>>,
    /// The unread content of the current entry, with its padding.
    content_bytes: &'a Cell<u64>,
    /// What has been read after that content.
    headers: &'a RefCell<Vec<u8>>,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let failure = match self.input.read(buffer) {
            Ok(0) if !buffer.is_empty() => TarError::Truncated,
            Ok(_) if self.headers.borrow().len() as u64 > MAX_METADATA_BYTES => excess_metadata(),
            Ok(count) => {
                let content_bytes = self.content_bytes.get().min(count as u64);
                self.content_bytes.set(self.content_bytes.get() - content_bytes);
                self.headers.borrow_mut().extend_from_slice(&buffer[content_bytes as usize..count]);
                return Ok(count);
            }
            Err(error) => read_error(error),
        };
        self.failure.set(Some(failure));
        Err(ErrorKind::InvalidData.into())
    }
}

fn excess_metadata() -> TarError {
    TarError::Corrupt(format!("an entry has more than {} MiB of metadata", MAX_METADATA_BYTES >> 20))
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

/// Returns an entry's relative path, and what it creates.
fn classify(entry: &mut Entry<'_, '_>, extensions: Extensions, stored_bytes: u64) -> Result<(PathBuf, Kind), TarError> {
    let header = entry.header();
    let sparse_name = extensions.sparse.as_ref().and_then(|records| records.name.clone());
    let name = sparse_name.or(extensions.path).unwrap_or_else(|| header.path_bytes().into_owned());
    let path = relative_path(OsStr::from_bytes(&name).as_ref())?;
    let invalid = |reason| TarError::invalid_entry(&path, reason);
    // The `tar` crate finds the content, and misses a size that follows a record with a line break.
    if extensions.size.is_some_and(|size| size != stored_bytes) {
        return Err(invalid(
            "has a size in its pax header that cannot be read; create the tar with `tar --format=gnu`",
        ));
    }
    if let Some(records) = extensions.sparse {
        let map = if header.entry_type().is_file() { records.read_map(entry, stored_bytes) } else { None };
        let map = map.ok_or_else(|| invalid("has a sparse map that is corrupt or of an unknown version"))?;
        return Ok((path, Kind::Sparse(map)));
    }
    let link_target = || match extensions.link_target.as_deref().or(header.link_name_bytes().as_deref()) {
        None | Some([]) => Err(invalid("is a link without a target")),
        Some(target) => Ok(PathBuf::from(OsStr::from_bytes(target))),
    };
    let kind = match header.entry_type() {
        EntryType::Directory => Kind::Dir,
        EntryType::Regular if name.ends_with(b"/") => Kind::Dir,
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File(stored_bytes),
        EntryType::Symlink => Kind::Symlink(link_target()?),
        EntryType::Link => Kind::HardLink(relative_path(&link_target()?)?),
        EntryType::Fifo => Kind::Fifo,
        EntryType::Char | EntryType::Block => return Err(invalid("is a device; exclude it")),
        _ => {
            return Err(invalid(
                "has an unsupported type; incremental, labelled and multi-volume tars cannot be loaded",
            ));
        }
    };
    Ok((path, kind))
}

pub(super) fn read_error(error: io::Error) -> TarError {
    match error.kind() {
        ErrorKind::UnexpectedEof => TarError::Truncated,
        _ => TarError::Corrupt(error.to_string()),
    }
}
