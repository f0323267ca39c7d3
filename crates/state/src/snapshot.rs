//! The snapshot format: the whole state as a stream of checksummed blocks.
//!
//! ```text
//! header   magic (8 bytes), format version (u32)
//! block 0  the caller's metadata
//! block n  records, each a length (u32) and MessagePack
//! last     one record that holds the number of records before it
//!
//! block    length (u32), CRC-32 over format version, block number, length and payload (u32), payload
//! ```
//!
//! Numbers are big-endian. The same state always produces the same bytes, except that a snapshot may have the file of
//! a segment, or only name it. Reading returns a complete state or an error,
//! never a partial state, and never allocates more than it has read plus one block.

mod block;
mod edit;
mod record;

pub(crate) use edit::EDITS_FORMAT;
pub use edit::{Edit, pack_edits};

use crate::machine::State;
use crate::nodes::level::BinaryTooOldError;
use crate::topics::{Segment, TopicRecord};
use block::{BlockReader, BlockWriter};
use longshore_wire::level::CURRENT;
use record::Record;
use std::io::{self, Read, Write};

/// The first bytes of every snapshot.
pub const MAGIC: [u8; 8] = *b"LSHSNAP\n";
/// The format version. Snapshots with any other version are rejected.
pub const FORMAT: u32 = 1;

/// Why a snapshot cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An IO error.
    #[error("the snapshot cannot be read: {0}")]
    Read(io::Error),
    /// The file of a segment cannot be read or stored.
    #[error("the records of its topics cannot be copied: {0}")]
    Store(io::Error),
    /// The stream ends before the trailer. `block` is the number of the block that was being read.
    #[error("the snapshot is truncated in block {block}; use another copy")]
    Truncated { block: u64 },
    /// The stream does not start with [`MAGIC`].
    #[error("this is not a Longshore snapshot: invalid magic bytes")]
    Magic,
    /// The format version is not [`FORMAT`].
    #[error(
        "the snapshot has format {found}, but this release reads format {FORMAT}; use the release of longshore that wrote it"
    )]
    /// The snapshot has the format version `found`, which this release cannot read.
    Format { found: u32 },
    /// The block with the number `block` does not match its checksum, or has an invalid length.
    #[error("the snapshot is corrupt in block {block}; use another copy")]
    Corrupt { block: u64 },
    /// The snapshot needs a higher feature level than this binary supports.
    #[error("the snapshot is too new: {0}")]
    TooNew(#[from] BinaryTooOldError),
    /// A record is intact, but cannot be decoded.
    #[error(
        "the snapshot holds a record in block {block} that this release cannot read: {reason}; use the release of longshore that wrote it"
    )]
    /// A record in an intact block cannot be decoded.
    Record {
        block: u64,
        /// The decoder's error message.
        reason: String,
    },
    /// The number of records does not match the trailer.
    #[error("the snapshot has {found} records instead of {expected}; use another copy")]
    Count {
        /// The count in the trailer.
        expected: u64,
        /// The number of records that were read.
        found: u64,
    },
}

/// Writes a snapshot. `meta` is opaque, and is returned by [`read`]. It has the files of those segments that this node
/// has yet to write.
///
/// # Errors
/// If writing to `out` fails.
pub fn write(state: &State, meta: &[u8], out: &mut impl Write) -> io::Result<()> {
    write_with(state, meta, out, &mut |segment| Ok(segment.unwritten().map(|file| file.to_vec())))
}

/// Returns the file of a segment, if a snapshot is to have it.
pub type LoadSegment<'a> = dyn FnMut(&Segment) -> io::Result<Option<Vec<u8>>> + 'a;
/// Gets the file of each segment that a snapshot has, and may take it, so that the state does not hold it.
pub type TakeSegment<'a> = dyn FnMut(&Segment, &mut Option<Vec<u8>>) -> io::Result<()> + 'a;

/// Like [`write()`], with the files that `load` returns.
///
/// # Errors
/// If `load` or writing to `out` fails.
pub fn write_with(state: &State, meta: &[u8], out: &mut impl Write, load: &mut LoadSegment<'_>) -> io::Result<()> {
    out.write_all(&MAGIC)?;
    out.write_all(&FORMAT.to_be_bytes())?;
    let mut blocks = BlockWriter::new(out);
    blocks.write_block(meta)?;
    let mut records = 0;
    record::for_each(state, |mut record| {
        if let Record::Topics(TopicRecord::Segment { segment, file, .. }) = &mut record {
            *file = load(segment)?;
        }
        records += 1;
        blocks.push(&longshore_wire::encode(&record))
    })?;
    blocks.flush_block()?;
    blocks.push(&longshore_wire::encode(&Record::End { records }))?;
    blocks.flush_block()
}

/// Reads a snapshot, and returns the state and the writer's `meta`. Reads nothing past the end of the snapshot.
///
/// # Errors
/// If the stream is not a complete, intact snapshot in a supported format.
pub fn read(input: &mut impl Read) -> Result<(State, Vec<u8>), SnapshotError> {
    read_with(input, &mut |_, _| Ok(()))
}

/// Like [`read`], and calls `take` for each segment.
///
/// # Errors
/// Also if `take` fails.
pub fn read_with(input: &mut impl Read, take: &mut TakeSegment<'_>) -> Result<(State, Vec<u8>), SnapshotError> {
    read_header(input)?;
    let mut blocks = BlockReader::new(input);
    let meta = blocks.next_block()?;
    let mut state = State::default();
    let mut found = 0;
    loop {
        let payload = blocks.next_block()?;
        for bytes in block::records(&payload) {
            let bytes = bytes.map_err(|()| blocks.corrupt_error())?;
            let mut record = longshore_wire::decode(bytes).map_err(|error| blocks.record_error(&error))?;
            if let Record::Topics(TopicRecord::Segment { segment, file, .. }) = &mut record {
                take(segment, file).map_err(SnapshotError::Store)?;
            }
            match record {
                Record::End { records: expected } if expected == found => {
                    record::finish(&mut state);
                    return Ok((state, meta));
                }
                Record::End { records: expected } => return Err(SnapshotError::Count { expected, found }),
                record => record::restore(&mut state, record),
            }
            if found == 0 {
                // The first record holds the feature level. Check it now, because an older binary may fail on later
                // records.
                state.nodes().check_binary_level(CURRENT)?;
            }
            found += 1;
        }
    }
}

/// Verifies the checksums and the record count, and returns the writer's `meta`. It does not decode the records, so it
/// works at any feature level.
///
/// # Errors
/// The same as [`read`].
pub fn check(input: &mut impl Read) -> Result<Vec<u8>, SnapshotError> {
    read_header(input)?;
    let mut blocks = BlockReader::new(input);
    let meta = blocks.next_block()?;
    let mut records = 0;
    loop {
        for bytes in block::records(&blocks.next_block()?) {
            if bytes.map_err(|()| blocks.corrupt_error())? == longshore_wire::encode(&Record::End { records }) {
                return Ok(meta);
            }
            records += 1;
        }
    }
}

fn read_header(input: &mut impl Read) -> Result<(), SnapshotError> {
    let mut header = [0; MAGIC.len() + 4];
    block::fill(input, &mut header, 0)?;
    let (magic, format) = header.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(SnapshotError::Magic);
    }
    match format.iter().fold(0, |number, byte| (number << 8) | u32::from(*byte)) {
        FORMAT => Ok(()),
        found => Err(SnapshotError::Format { found }),
    }
}

#[cfg(test)]
pub(crate) mod tests;
