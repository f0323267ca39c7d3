//! Reads the content of a tar entry from a file that may be sparse, and may change while it is read.
//!
//! `tar::Builder::append_file` is unsuitable: it corrupts the tar if the file's size changes.

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// Further holes are stored as zeros.
const MAX_EXTENTS: usize = 4096;

/// The byte ranges of a file that hold data. Reading yields exactly these, with zeros where the file has shrunk.
pub(super) struct Extents<'a> {
    file: &'a File,
    size: u64,
    ranges: VecDeque<Range<u64>>,
}

impl<'a> Extents<'a> {
    pub(super) fn of(file: &'a File, metadata: &Metadata) -> Self {
        let size = metadata.len();
        let may_have_holes = metadata.blocks() * 512 < size;
        let mut ranges = VecDeque::new();
        let mut offset = 0;
        while may_have_holes && offset < size && ranges.len() < MAX_EXTENTS {
            let data = seek(file, SeekFrom::Data(offset));
            match data.and_then(|start| Ok(start..seek(file, SeekFrom::Hole(start))?.min(size))) {
                // The format requires whole blocks in all but the last range.
                Ok(range) if !range.is_empty() && range.start % 512 == 0 && range.end % 512 == 0 => {
                    offset = range.end;
                    ranges.push_back(range);
                }
                Ok(range) => {
                    offset = range.start.min(size);
                    break;
                }
                Err(Errno::NXIO) => offset = size,
                Err(_) => break,
            }
        }
        // This range may be empty, which is how the format marks a trailing hole.
        ranges.push_back(offset..size);
        Self { file, size, ranges }
    }

    /// Sets the size and the sparse map in a GNU header. Returns the blocks that must follow it.
    pub(super) fn describe(&self, header: &mut Header) -> Vec<u8> {
        let stored_bytes = self.ranges.iter().map(|range| range.end - range.start).sum();
        header.set_size(stored_bytes);
        if stored_bytes == self.size {
            return Vec::new();
        }
        header.set_entry_type(EntryType::GNUSparse);
        let mut ranges = self.ranges.iter();
        let mut fill = |slots: &mut [GnuSparseHeader]| {
            for (slot, range) in slots.iter_mut().zip(&mut ranges) {
                slot.set_offset(range.start);
                slot.set_length(range.end - range.start);
            }
            ranges.len() > 0
        };
        let gnu = header.as_gnu_mut().expect("the header is in GNU format");
        gnu.set_real_size(self.size);
        let mut has_more = fill(&mut gnu.sparse);
        gnu.set_is_extended(has_more);
        let mut blocks = Vec::new();
        while has_more {
            let mut extension = GnuExtSparseHeader::new();
            has_more = fill(&mut extension.sparse);
            extension.set_is_extended(has_more);
            blocks.extend(extension.as_bytes());
        }
        blocks
    }
}

impl Read for Extents<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.ranges.pop_front_if(|range| range.start == range.end);
        let Some(range) = self.ranges.front_mut() else { return Ok(0) };
        let wanted = buffer.len().min(usize::try_from(range.end - range.start).unwrap_or(usize::MAX));
        let mut count = self.file.read_at(&mut buffer[..wanted], range.start)?;
        if count == 0 {
            buffer[..wanted].fill(0);
            count = wanted;
        }
        range.start += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_has_the_announced_size_when_the_file_grows_or_shrinks() {
        for (new_size, expected) in [(2, "ab\0\0"), (100, "abcd")] {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(b"abcd", 0).unwrap();
            let extents = Extents::of(&file, &file.metadata().unwrap());
            file.set_len(new_size).unwrap();
            assert_eq!(io::read_to_string(extents).unwrap(), expected);
        }
    }
}
