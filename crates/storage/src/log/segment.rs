//! Segments: fixed-size files that are filled with frames from the start.
//!
//! ```text
//!  0  "lshr-log"               24  salt: random, repeated in every frame
//!  8  format (4 bytes)         32  file size in bytes
//! 12  0 (4 bytes)              40  CRC-32 of bytes 0..40
//! 16  segment number           4096  frames, then zeros
//! ```
//!
//! Segments are numbered consecutively from 1 and named after their number. The zeros are written and synced before the
//! file gets its final name. Later syncs therefore need no metadata update, and every non-zero byte was written by the
//! log. The first segments are small, so that a small cluster has a small log.

use super::LogError;
use super::disk::{Disk, DiskFile};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use ulid::Ulid;

/// The segment format version; any other version is rejected. Adding an item kind requires a new version.
const FORMAT_VERSION: u32 = 1;
/// The first bytes of every log segment file.
const MAGIC: [u8; 8] = *b"lshr-log";
/// The offset of the first frame, chosen so that frames never share a sector with the header.
pub(super) const FIRST_FRAME_OFFSET: usize = 4096;
/// Preallocation writes and syncs zeros in chunks of this size, so that a commit never waits for a whole segment.
const ZERO_CHUNK_BYTES: usize = 512 * 1024;
/// The file name suffix of a log segment.
const SUFFIX: &str = ".seg";
/// The file name suffix of a segment that is still being preallocated.
const TEMP_SUFFIX: &str = ".tmp";

/// Segment sizes in bytes. Each segment is twice as large as the previous one, up to `max`.
#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentSizes {
    pub(super) initial: u64,
    pub(super) max: u64,
}

impl SegmentSizes {
    /// The size in bytes of the segment with this number.
    pub(super) fn size(self, number: u64) -> u64 {
        let doublings = u32::try_from(number.saturating_sub(1)).unwrap_or(u32::MAX);
        let size = 2_u64.checked_pow(doublings).and_then(|factor| self.initial.checked_mul(factor));
        size.unwrap_or(u64::MAX).min(self.max)
    }
}

/// An open segment.
#[derive(Debug)]
pub(super) struct Segment {
    /// The segment's sequence number, which is also its file name.
    pub(super) number: u64,
    /// A random value that every frame header repeats, so that client data cannot be mistaken for a frame.
    pub(super) salt: u64,
    /// The file size in bytes.
    pub(super) size: u64,
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn DiskFile>,
}

impl Segment {
    /// Builds an I/O error for this segment's file.
    pub(super) fn io_error(&self, operation: &'static str, cause: &dyn fmt::Display) -> LogError {
        io_error(&self.path, operation, cause)
    }

    /// Builds a corruption error for the frame at `offset`.
    pub(super) fn corruption_error(&self, offset: usize, reason: impl Into<String>) -> LogError {
        LogError::Corrupt {
            path: self.path.clone(),
            part: format!("the Raft log at byte {offset}"),
            reason: reason.into(),
        }
    }

    /// Reads the whole file.
    pub(super) fn read_all(&self) -> Result<Vec<u8>, LogError> {
        let mut bytes = vec![0; usize::try_from(self.size).unwrap_or(usize::MAX)];
        self.file.read_at(0, &mut bytes).map_err(|error| self.io_error("reading", &error))?;
        Ok(bytes)
    }
}

pub(super) fn io_error(path: &Path, operation: &'static str, cause: &dyn fmt::Display) -> LogError {
    LogError::Io { path: path.to_owned(), operation, cause: cause.to_string() }
}

pub(super) fn file_name(number: u64) -> String {
    format!("{number:020}{SUFFIX}")
}

/// Returns the segment numbers in ascending order, and removes leftover temporary files.
pub(super) fn list(disk: &dyn Disk, dir: &Path) -> Result<Vec<u64>, LogError> {
    let mut numbers = Vec::new();
    for name in disk.file_names().map_err(|error| io_error(dir, "reading", &error))? {
        if name.ends_with(TEMP_SUFFIX) {
            disk.remove(&name).map_err(|error| io_error(&dir.join(&name), "removing", &error))?;
        } else if let Some(number) = name.strip_suffix(SUFFIX).and_then(|number| number.parse().ok()) {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Creates a zero-filled segment. A failure leaves no temporary file behind.
pub(super) fn preallocate(disk: &dyn Disk, dir: &Path, number: u64, size: u64) -> Result<Segment, LogError> {
    let name = file_name(number);
    let salt = random_salt();
    let path = dir.join(&name);
    let temp_name = format!("{name}{TEMP_SUFFIX}");
    let create = || -> io::Result<Box<dyn DiskFile>> {
        let file = disk.create(&temp_name)?;
        let mut chunk = encode_header(number, salt, size);
        chunk.resize(ZERO_CHUNK_BYTES, 0);
        let mut offset = 0;
        while offset < size {
            let length = usize::try_from(size - offset).unwrap_or(ZERO_CHUNK_BYTES).min(ZERO_CHUNK_BYTES);
            file.write_at(offset, &chunk[..length])?;
            file.sync()?;
            chunk[..FIRST_FRAME_OFFSET].fill(0);
            offset += length as u64;
        }
        disk.rename(&temp_name, &name)?;
        disk.sync()?;
        Ok(file)
    };
    match create() {
        Ok(file) => Ok(Segment { number, salt, size, path, file }),
        Err(error) => {
            let _ = disk.remove(&temp_name);
            match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    Err(LogError::NoSpace { path, cause: error.to_string() })
                }
                _ => Err(io_error(&path, "preallocating", &error)),
            }
        }
    }
}

/// Generates the random value that a segment's frame headers repeat, so that client data cannot be mistaken for a
/// frame.
fn random_salt() -> u64 {
    let bits = u128::from(Ulid::generate()).to_le_bytes();
    u64::from_le_bytes(*bits.first_chunk().expect("a ULID has 16 bytes"))
}

fn encode_header(number: u64, salt: u64, size: u64) -> Vec<u8> {
    let mut header = MAGIC.to_vec();
    header.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
    header.extend_from_slice(&[0; 4]);
    for value in [number, salt, size] {
        header.extend_from_slice(&value.to_le_bytes());
    }
    header.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
    header
}

/// Opens a segment and checks its header.
pub(super) fn open(disk: &dyn Disk, dir: &Path, number: u64) -> Result<Segment, LogError> {
    /// The size of the header at the start of a segment file, including its checksum.
    const HEADER_BYTES: usize = 44;
    let name = file_name(number);
    let path = dir.join(&name);
    let corrupt =
        |reason: String| LogError::Corrupt { path: path.clone(), part: "the segment header".to_owned(), reason };
    let open_error = |error: io::Error| io_error(&path, "opening", &error);
    let file = disk.open(&name).map_err(open_error)?;
    let file_size = file.size().map_err(open_error)?;
    let mut header = [0; HEADER_BYTES];
    if file_size < FIRST_FRAME_OFFSET as u64 {
        return Err(corrupt(format!("the segment file is truncated: it has only {file_size} bytes")));
    }
    file.read_at(0, &mut header).map_err(|error| io_error(&path, "reading", &error))?;
    let u64_at = |offset: usize| {
        u64::from_le_bytes(*header[offset..].first_chunk().expect("the field lies within the fixed-size header"))
    };
    let u32_at = |offset: usize| {
        u32::from_le_bytes(*header[offset..].first_chunk().expect("the field lies within the fixed-size header"))
    };
    if header[..8] != MAGIC || u32_at(40) != crc32fast::hash(&header[..40]) {
        return Err(corrupt("wrong magic number or checksum in the segment file".to_owned()));
    }
    if u32_at(8) != FORMAT_VERSION {
        return Err(LogError::Format { path: path.clone(), found: u32_at(8), supported: FORMAT_VERSION });
    }
    let header_number = u64_at(16);
    let salt = u64_at(24);
    let size = u64_at(32);
    if header_number != number || size != file_size {
        return Err(corrupt(format!(
            "the header describes segment {header_number} of {size} bytes, but the file is segment {number} of {file_size} bytes"
        )));
    }
    Ok(Segment { number, salt, size, path, file })
}
