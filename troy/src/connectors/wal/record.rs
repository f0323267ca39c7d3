//! The records of a chunk file. This format is stored on users' disks: a change needs a new magic.
//!
//! ```text
//! magic (4) │ CRC-32 of the rest (4) │ payload length (4) │ record number (8) │ payload      little-endian
//! ```

use bytes::{Buf, BufMut, Bytes};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Not valid UTF-8, so no text in an event looks like the start of a record.
const MAGIC: &[u8] = b"\xc1LW1";
pub(super) const HEADER: usize = 20;
/// A message of the largest size fits with its metadata, also after a script has enlarged it.
pub(super) const MAX_PAYLOAD: usize = 64 << 20;
/// Read at once, unless one record is larger.
const WINDOW: usize = 64 << 10;

pub(super) struct Record {
    pub(super) number: u64,
    pub(super) payload: Bytes,
    /// The file offset after it.
    pub(super) end: u64,
}

pub(super) fn write(number: u64, payload: &[u8], out: &mut Vec<u8>) {
    out.put_slice(MAGIC);
    out.put_u32_le(0);
    let start = out.len();
    out.put_u32_le(payload.len() as u32);
    out.put_u64_le(number);
    out.put_slice(payload);
    let crc = crc32fast::hash(&out[start..]);
    out[start - 4..start].copy_from_slice(&crc.to_le_bytes());
}

/// The next intact records between `offset` and `end`, skipping damaged bytes. Empty if there are no more.
pub(super) fn read(file: &File, mut offset: u64, end: u64) -> io::Result<Vec<Record>> {
    let (mut records, mut wanted) = (Vec::new(), WINDOW);
    while records.is_empty() && offset + HEADER as u64 <= end {
        let mut window = vec![0; (end - offset).min(wanted as u64) as usize];
        file.read_exact_at(&mut window, offset)?;
        let mut window = Bytes::from(window);
        while let Some(mut header) = window.get(MAGIC.len()..HEADER) {
            let (crc, length, number) = (header.get_u32_le(), header.get_u32_le() as usize, header.get_u64_le());
            let size = length.saturating_add(HEADER);
            let is_plausible = window.starts_with(MAGIC) && length <= MAX_PAYLOAD && offset + size as u64 <= end;
            if is_plausible && size > window.len() {
                wanted = size.max(WINDOW);
                break;
            }
            let is_intact = is_plausible && crc32fast::hash(&window[MAGIC.len() + 4..size]) == crc;
            let step = if is_intact { size } else { 1 };
            offset += step as u64;
            if is_intact {
                records.push(Record { number, payload: window.slice(HEADER..size), end: offset });
            }
            window.advance(step);
        }
    }
    Ok(records)
}
