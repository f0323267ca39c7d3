//! The bytes that surround the file contents in an archive. They follow from the manifest alone, so an archive can be
//! rebuilt from its unpacked files.
//!
//! ```text
//! manifest_header  app.json  padding  (header  content  padding)*  END
//! ```
//!
//! These bytes must never change: an unchanged app keeps its digest across releases.

use crate::manifest;
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use std::io;
use tar::{Builder, EntryType, Header};

pub use crate::manifest::is_empty_marker;

/// The tar block size. Every header and every file's content starts at a multiple of it.
pub const BLOCK_BYTES: usize = 512;
/// The end-of-archive marker.
pub const END: [u8; 2 * BLOCK_BYTES] = [0; 2 * BLOCK_BYTES];

/// Returns the header of `app.json`, which has `size` bytes.
///
/// # Errors
/// As [`header`].
pub fn manifest_header(size: u64) -> io::Result<Vec<u8>> {
    header(&FileEntry { size, ..manifest::entry(MANIFEST_NAME, b"") })
}

/// Returns the size of `app.json`, given the first block of an archive. Returns `None` if the block has no valid size.
pub fn manifest_size(block: &[u8; BLOCK_BYTES]) -> Option<u64> {
    Header::from_byte_slice(block).entry_size().ok()
}

/// Returns the header blocks of an entry, including those for a long path or link target. The uid, gid and mtime are 0,
/// and the mode is 0644 or 0755.
///
/// # Errors
/// Fails if the path or the link target is not valid in a tar file.
pub fn header(file: &FileEntry) -> io::Result<Vec<u8>> {
    let mut header = if fits_ustar(&file.path) { Header::new_ustar() } else { Header::new_gnu() };
    header.set_mode(if file.executable { 0o755 } else { 0o644 });
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(content_len(file));
    let mut builder = Builder::new(Vec::new());
    if let Some(target) = &file.link {
        header.set_entry_type(EntryType::Symlink);
        builder.append_link(&mut header, &file.path, target)?;
    } else {
        header.set_entry_type(EntryType::Regular);
        builder.append_data(&mut header, &file.path, io::empty())?;
    }
    // `into_inner` would append the end-of-archive marker.
    Ok(std::mem::take(builder.get_mut()))
}

/// The number of content bytes that follow an entry's header. A link has none.
pub const fn content_len(file: &FileEntry) -> u64 {
    if file.link.is_some() { 0 } else { file.size }
}

/// The zeros that follow `content_len` bytes of content, up to the next block.
pub fn padding(content_len: u64) -> &'static [u8] {
    let remainder = (content_len % BLOCK_BYTES as u64) as usize;
    &END[..(BLOCK_BYTES - remainder) % BLOCK_BYTES]
}

/// Whether the path fits in a ustar header without a GNU long-name extension.
pub(crate) fn fits_ustar(path: &str) -> bool {
    Header::new_ustar().set_path(path).is_ok()
}
