//! Detects the type of a file that was passed as an archive but is not one.

use crate::ArchiveError;
use longshore_wire::app::MANIFEST_NAME;
use std::io::Read;

/// The size of a tar header.
const TAR_HEADER_BYTES: u64 = 512;
/// The position of the `ustar` magic string in a tar header.
const TAR_MAGIC: std::ops::Range<usize> = 257..262;

/// The leading bytes of common file types, each with a description for error messages.
const FILE_SIGNATURES: [(&[u8], &str); 7] = [
    (b"\x1f\x8b", "compressed with gzip"),
    (b"\xfd7zXZ", "compressed with xz"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd"),
    (b"BZh", "compressed with bzip2"),
    (b"PK\x03\x04", "a zip file"),
    (b"\x7fELF", "an executable"),
    (b"#!", "a script"),
];

/// Reads the first bytes of a file, and returns them if they can be the start of a tar archive.
///
/// # Errors
/// Returns [`ArchiveError::NotAnArchive`] with the detected file type, or an I/O error.
pub fn sniff(file: impl Read) -> Result<Vec<u8>, ArchiveError> {
    let mut head = Vec::new();
    file.take(TAR_HEADER_BYTES).read_to_end(&mut head).map_err(|source| ArchiveError::io("archive", source))?;
    if head.is_empty() {
        return Err(ArchiveError::NotAnArchive("empty"));
    }
    let is_tar = head.get(TAR_MAGIC) == Some(b"ustar") || head.iter().all(|byte| *byte == 0);
    if is_tar || head.starts_with(MANIFEST_NAME.as_bytes()) {
        return Ok(head);
    }
    Err(ArchiveError::NotAnArchive(describe_non_tar(&head)))
}

/// Completes the sentence "the file is …" for the first bytes of a file that is not a plain tar.
pub(crate) fn describe_non_tar(head: &[u8]) -> &'static str {
    let known = FILE_SIGNATURES.iter().find(|(magic, _)| head.starts_with(magic));
    known.map_or("not a tar file", |(_, file_type)| file_type)
}
