//! A queue of numbered records in a directory. All calls block.
//!
//! ```text
//! NUMBER.wal      a chunk, named after its first record; can be deleted when all its records are acknowledged
//! acknowledged    the first unacknowledged number and its complement, then optionally the end likewise; also the lock file
//! ```
//!
//! Freeing space never requires space, because `acknowledged` is overwritten in place. If that file is stale or torn,
//! records are delivered again.

use crate::record::{self, Record};
use crate::recovery;
use longshore_util::atomic_file::sync_parent;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek as _, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Where the `acknowledged` file has the number that [`Store::mark_end`] writes.
const END_MARK_OFFSET: u64 = 16;

#[derive(Clone, Copy)]
pub struct Options {
    /// The size in bytes at which a new chunk is started.
    pub chunk_size: u64,
    /// Keeps acknowledged chunks until [`Store::remove_oldest`]. Their modification time is that of their delivery.
    pub keep_delivered: bool,
    /// Extends the newest chunk with zeros ahead of its records, so that most syncs need not write metadata. Recovery
    /// then relies on a call of [`Store::mark_end`] after each append.
    pub preallocate: bool,
}

/// One file of a queue.
pub struct Chunk {
    pub path: PathBuf,
    /// The number after that of its last record.
    pub end: u64,
    pub bytes: u64,
}

/// An open queue. It locks its directory.
pub struct Store {
    directory: PathBuf,
    options: Options,
    /// The `acknowledged` file, which also locks the directory.
    checkpoint: File,
    /// The synced length of each chunk, keyed by its first record number.
    chunks: BTreeMap<u64, u64>,
    /// The chunk and offset of the next read.
    cursor: (u64, u64),
    /// The number of the first unacknowledged record.
    pub acknowledged: u64,
    /// The number of the next appended record.
    pub end: u64,
    /// The number of bytes after the last intact record that `open` truncated.
    pub torn_bytes: u64,
    /// The number of records between the stored position and the first chunk. Either somebody has deleted their chunks,
    /// or they were delivered just before a crash.
    pub missing_records: u64,
    /// Set while a failed append could not be truncated, as on a full copy-on-write file system. Its records may then
    /// reappear after a restart.
    pub has_stray_tail: bool,
}

impl Drop for Store {
    /// Closing the file would not release the lock while a child that another thread has just forked shares it.
    fn drop(&mut self) {
        let _ = self.checkpoint.unlock();
    }
}

impl Store {
    pub fn open(directory: &Path, options: Options) -> io::Result<Self> {
        let missing_dirs = Vec::from_iter(directory.ancestors().take_while(|path| !path.exists()));
        fs::create_dir_all(directory)?;
        missing_dirs.into_iter().try_for_each(sync_parent)?;
        let checkpoint = open_or_create(&directory.join("acknowledged"))?;
        checkpoint.try_lock().map_err(|error| io::Error::other(format!("locked by another `wal`: {error}")))?;
        let mut chunks = BTreeMap::new();
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if let Some(first) = entry.file_name().to_str().and_then(|name| name.strip_suffix(".wal")?.parse().ok()) {
                chunks.insert(first, entry.metadata()?.len());
            }
        }
        let stored = read_number(&checkpoint, 0);
        let acknowledged = stored.max(chunks.keys().next().copied()).unwrap_or(0);
        let directory = directory.to_owned();
        let mut store = Self {
            directory,
            options,
            checkpoint,
            chunks,
            cursor: (0, 0),
            acknowledged,
            end: acknowledged,
            torn_bytes: 0,
            has_stray_tail: false,
            missing_records: stored.map_or(0, |stored| acknowledged - stored),
        };
        store.recover()?;
        store.seek(acknowledged);
        match store.acknowledge(acknowledged) {
            // Delivering the stored records may be the only way to free space.
            Err(error) if !is_disk_full(&error) => Err(error),
            _ => Ok(store),
        }
    }

    /// Truncates an interrupted write, and syncs data that a killed process left in the page cache.
    fn recover(&mut self) -> io::Result<()> {
        let end_mark = read_number(&self.checkpoint, END_MARK_OFFSET);
        self.end = self.end.max(end_mark.unwrap_or(0));
        let Some(&first) = self.chunks.keys().next_back() else { return Ok(()) };
        let file = open_or_create(&self.path(first))?;
        // Without a mark, any gap may hide acknowledged records.
        let intact = recovery::scan(&file, first, self.options.preallocate.then_some(end_mark.unwrap_or(u64::MAX)))?;
        self.end = self.end.max(intact.end);
        if intact.ends_in_corrupt_record && self.end == intact.end {
            self.end += 1;
            // The truncation destroys the evidence. A full disk must still deliver the other records.
            let _ = self.mark_end().and_then(|()| self.sync_acknowledged());
        }
        self.torn_bytes = intact.torn_bytes;
        self.chunks.insert(first, intact.length);
        file.set_len(intact.length)?;
        file.sync_all()?;
        sync_parent(&self.path(first))
    }

    pub fn total_bytes(&self) -> u64 {
        self.chunks.values().sum()
    }

    /// The size of the unacknowledged records. For a partly acknowledged chunk it assumes records of equal size.
    pub fn backlog_bytes(&self) -> u64 {
        let ends = self.chunks.keys().skip(1).chain([&self.end]);
        let sizes = self.chunks.iter().zip(ends).map(|((&first, &length), &end)| {
            let unacknowledged = end.saturating_sub(self.acknowledged.max(first));
            (u128::from(length) * u128::from(unacknowledged) / u128::from(end.saturating_sub(first).max(1))) as u64
        });
        sizes.sum()
    }

    /// Stores all payloads durably, or none.
    pub fn append(&mut self, payloads: &[Vec<u8>]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for (number, payload) in (self.end..).zip(payloads) {
            record::write(number, payload, &mut bytes);
        }
        let last = self.chunks.last_key_value().filter(|(_, length)| **length < self.options.chunk_size);
        let (first, length) = last.map_or((self.end, 0), |(first, length)| (*first, *length));
        let file = open_or_create(&self.path(first))?;
        if self.has_stray_tail {
            self.roll_back(&file, length)?;
        }
        let write = || {
            file.write_all_at(&bytes, length)?;
            if self.options.preallocate {
                // A nearly full disk may have room for the records only.
                let _ = self.preallocate(&file, length + bytes.len() as u64);
            }
            file.sync_data()?;
            if length == 0 { sync_parent(&self.path(first)) } else { Ok(()) }
        };
        if let Err(error) = write() {
            self.roll_back(&file, length)?;
            // On a full disk, deleting delivered records may free enough space.
            self.remove_delivered(0)?;
            return Err(error);
        }
        self.chunks.insert(first, length + bytes.len() as u64);
        self.end += payloads.len() as u64;
        Ok(())
    }

    /// Doubles a chunk that its records have filled. `fallocate` would not do: the first write to each of its blocks
    /// still changes metadata.
    fn preallocate(&self, mut chunk: &File, used: u64) -> io::Result<()> {
        if chunk.seek(SeekFrom::End(0))? > used {
            return Ok(());
        }
        let padding = used.min(self.options.chunk_size.saturating_sub(used));
        chunk.write_all_at(&vec![0; padding as usize], used)
    }

    /// Removes a failed append. Without the sync, a power cut could bring back records that were reported as not stored.
    fn roll_back(&mut self, chunk: &File, length: u64) -> io::Result<()> {
        let result = chunk.set_len(length).and_then(|()| chunk.sync_data());
        self.has_stray_tail = result.is_err();
        result
    }

    /// Notes that the records so far were stored, so that their loss later leaves a gap in the numbers instead of
    /// looking like an interrupted write. The mark is not synced: it may lag, but is never ahead.
    pub fn mark_end(&self) -> io::Result<()> {
        write_number(&self.checkpoint, END_MARK_OFFSET, self.end)
    }

    /// Returns the next records after the cursor, or none at the end. Corrupt records are skipped.
    pub fn read(&mut self) -> io::Result<Vec<Record>> {
        for (&first, &length) in self.chunks.range(self.cursor.0..) {
            let offset = if first == self.cursor.0 { self.cursor.1 } else { 0 };
            let records = record::read(&File::open(self.path(first))?, offset, length)?;
            self.cursor = (first, records.last().map_or(length, |last| last.end));
            if !records.is_empty() {
                return Ok(records);
            }
        }
        Ok(Vec::new())
    }

    /// Lists the chunks, oldest first.
    pub fn chunks(&self) -> Vec<Chunk> {
        let ends = self.chunks.keys().skip(1).chain([&self.end]);
        self.chunks
            .iter()
            .zip(ends)
            .map(|((&first, &bytes), &end)| Chunk { path: self.path(first), end, bytes })
            .collect()
    }

    /// Releases the records below `number`.
    pub fn acknowledge(&mut self, number: u64) -> io::Result<()> {
        let previous = std::mem::replace(&mut self.acknowledged, number);
        // Delete first, because a copy-on-write file system needs free space even to overwrite.
        self.remove_delivered(self.options.chunk_size)?;
        if self.options.keep_delivered && previous < number {
            for (&first, _) in self.chunks.range(self.chunk_of(previous)..number) {
                // At worst the chunk expires early.
                let _ = File::open(self.path(first)).and_then(|chunk| chunk.set_modified(SystemTime::now()));
            }
        }
        write_number(&self.checkpoint, 0, number)
    }

    /// Durably takes back the acknowledgement of the stored records from `number` on, and moves the cursor there.
    pub fn rewind(&mut self, number: u64) -> io::Result<()> {
        let oldest = self.chunks.keys().next().copied().unwrap_or(self.end);
        let number = number.max(oldest).min(self.acknowledged);
        self.seek(number);
        self.acknowledge(number).and_then(|()| self.sync_acknowledged())
    }

    /// Deletes the oldest chunk, whose records must all be acknowledged.
    pub fn remove_oldest(&mut self) -> io::Result<()> {
        if let Some(&first) = self.chunks.keys().next() {
            fs::remove_file(self.path(first))?;
            self.chunks.remove(&first);
        }
        Ok(())
    }

    /// Makes the acknowledged position survive a power cut.
    pub fn sync_acknowledged(&self) -> io::Result<()> {
        self.checkpoint.sync_data()
    }

    pub fn close(&mut self) -> io::Result<()> {
        self.remove_delivered(0)?;
        self.checkpoint.sync_all()
    }

    /// Deletes fully acknowledged chunks. The last chunk is retained while it is shorter than `min_length` bytes.
    fn remove_delivered(&mut self, min_length: u64) -> io::Result<()> {
        while let Some((_, &length)) = self.chunks.first_key_value() {
            let end = self.chunks.keys().nth(1).copied().or((length >= min_length).then_some(self.end));
            if end.is_none_or(|end| end > self.acknowledged) || self.options.keep_delivered {
                break;
            }
            self.remove_oldest()?;
        }
        Ok(())
    }

    /// Moves the cursor to the start of the chunk that holds a record.
    fn seek(&mut self, number: u64) {
        self.cursor = (self.chunk_of(number), 0);
    }

    /// The first record number of the chunk that holds a record.
    fn chunk_of(&self, number: u64) -> u64 {
        self.chunks.range(..=number).next_back().map_or(0, |(first, _)| *first)
    }

    /// The path of the chunk whose first record has the number `first`.
    fn path(&self, first: u64) -> PathBuf {
        self.directory.join(format!("{first:020}.wal"))
    }
}

impl Chunk {
    /// Returns all intact records.
    pub fn read(&self) -> io::Result<Vec<Record>> {
        let file = File::open(&self.path)?;
        let mut all = Vec::new();
        let mut records = record::read(&file, 0, self.bytes)?;
        while let Some(offset) = records.last().map(|last| last.end) {
            all.extend(records);
            records = record::read(&file, offset, self.bytes)?;
        }
        Ok(all)
    }
}

/// Whether a write has failed for lack of space.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn open_or_create(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

fn write_number(file: &File, offset: u64, number: u64) -> io::Result<()> {
    file.write_all_at([number, !number].map(u64::to_le_bytes).as_flattened(), offset)
}

/// Reads a record number. `None` if it is missing or torn.
fn read_number(file: &File, offset: u64) -> Option<u64> {
    let mut words = [[0; 8]; 2];
    file.read_exact_at(words.as_flattened_mut(), offset).ok()?;
    let [number, complement] = words.map(u64::from_le_bytes);
    (number == !complement).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTIONS: Options = Options { chunk_size: 100, keep_delivered: false, preallocate: false };
    const PREALLOCATING: Options = Options { chunk_size: 1 << 20, keep_delivered: false, preallocate: true };

    /// Reads all remaining records, and returns their sequence numbers.
    fn numbers(store: &mut Store) -> Vec<u64> {
        let batches = std::iter::from_fn(|| Some(store.read().unwrap()).filter(|records| !records.is_empty()));
        batches.flatten().map(|record| record.number).collect()
    }

    #[test]
    fn on_disk_format_stays_readable() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(
            dir.path().join("00000000000000000007.wal"),
            b"\xc1LW1\x40\x9e\x43\x4b\x02\0\0\0\x07\0\0\0\0\0\0\0hi",
        )
        .unwrap();
        let records = Store::open(dir.path(), OPTIONS).unwrap().read().unwrap();
        assert_eq!((records[0].number, &records[0].payload[..]), (7, &b"hi"[..]));
    }

    #[test]
    fn corrupt_byte_loses_one_record_and_truncation_only_later_records() {
        let file = tempfile::tempfile().unwrap();
        let mut bytes = Vec::new();
        (0..3).for_each(|number| record::write(number, b"event", &mut bytes));
        let read = |bytes: &[u8]| {
            file.write_all_at(bytes, 0).unwrap();
            Vec::from_iter(record::read(&file, 0, bytes.len() as u64).unwrap().iter().map(|record| record.number))
        };
        for at in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            let affected = (at * 3 / bytes.len()) as u64;
            corrupt[at] ^= 0x10;
            assert_eq!(read(&corrupt), Vec::from_iter((0..3).filter(|number| *number != affected)));
            assert_eq!(read(&bytes[..at]), Vec::from_iter(0..affected));
        }
    }

    #[test]
    fn unused_preallocated_space_is_not_a_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        for count in 1..4 {
            let mut store = Store::open(dir.path(), PREALLOCATING).unwrap();
            assert_eq!(store.torn_bytes, 0);
            store.append(&[vec![0; 1000]]).unwrap();
            assert_eq!(fs::metadata(store.path(0)).unwrap().len(), 2 * store.total_bytes());
            assert_eq!(numbers(&mut store), Vec::from_iter(0..count));
        }
    }

    #[test]
    fn only_an_unwritten_sector_after_the_end_mark_ends_the_log() {
        let cases = [(1, 0, vec![0], 1), (3, 0, vec![0, 2], 3), (1, 7, vec![0, 2], 3)];
        for (end_mark, sector_content, expected, expected_end) in cases {
            let dir = tempfile::tempdir().unwrap();
            let mut store = Store::open(dir.path(), PREALLOCATING).unwrap();
            store.append(&vec![vec![1; 1000]; 3]).unwrap();
            write_number(&store.checkpoint, END_MARK_OFFSET, end_mark).unwrap();
            open_or_create(&store.path(0)).unwrap().write_all_at(&[sector_content; 512], 1024).unwrap();
            drop(store);
            let mut store = Store::open(dir.path(), PREALLOCATING).unwrap();
            assert_eq!((numbers(&mut store), store.end), (expected, expected_end));
        }
    }

    #[test]
    fn damaged_last_record_leaves_a_gap_and_a_torn_one_does_not_although_the_end_mark_lags() {
        type Damage<'a> = &'a dyn Fn(&mut Vec<u8>);
        let flip = |at: usize| move |bytes: &mut Vec<u8>| bytes[1020 + at] ^= 1;
        let zero = |range: std::ops::Range<usize>| move |bytes: &mut Vec<u8>| bytes[range.clone()].fill(0);
        let cases: [(Damage, u64); 9] = [
            (&flip(0), 2),
            (&flip(5), 2),
            (&flip(10), 2),
            (&flip(13), 2),
            (&flip(1019), 2),
            (&zero(1020..1024), 1),
            (&zero(1024..1536), 1),
            (&zero(1536..2048), 1),
            (&|bytes| bytes.truncate(1536), 1),
        ];
        for (case, (damage, expected_end)) in cases.into_iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let mut store = Store::open(dir.path(), PREALLOCATING).unwrap();
            store.append(&[vec![1; 1000]]).and_then(|()| store.mark_end()).unwrap();
            store.append(&[vec![1; 1000]]).unwrap();
            let mut bytes = fs::read(store.path(0)).unwrap();
            damage(&mut bytes);
            fs::write(store.path(0), bytes).unwrap();
            drop(store);
            for _ in 0..2 {
                let mut store = Store::open(dir.path(), PREALLOCATING).unwrap();
                assert_eq!((numbers(&mut store), store.end), (vec![0], expected_end), "case {case}");
            }
        }
    }

    #[test]
    fn failed_rollback_is_repeated_before_the_next_append() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::open(dir.path(), OPTIONS).unwrap();
        let mut rejected = Vec::new();
        (0..3).for_each(|number| record::write(number, b"old", &mut rejected));
        fs::write(store.path(0), rejected).unwrap();
        let read_only = File::open(store.path(0)).unwrap();
        assert!(store.roll_back(&read_only, 0).is_err() && store.has_stray_tail);
        store.append(&[b"new".to_vec()]).unwrap();
        assert!(!store.has_stray_tail);
        drop(store);
        assert_eq!(numbers(&mut Store::open(dir.path(), OPTIONS).unwrap()), [0]);
    }

    #[test]
    fn appends_continue_after_a_torn_write_and_delivered_chunks_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::open(dir.path(), OPTIONS).unwrap();
        [200_000, 100, 1, 1].into_iter().for_each(|size| store.append(&[vec![1; size]]).unwrap());
        assert!(Store::open(dir.path(), OPTIONS).is_err());
        assert_eq!(numbers(&mut store), [0, 1, 2, 3]);
        store.acknowledge(1).unwrap();
        open_or_create(&store.path(2)).unwrap().set_len(30).unwrap();
        drop(store);
        fs::write(dir.path().join("acknowledged"), [9; 16]).unwrap();
        let mut store = Store::open(dir.path(), OPTIONS).unwrap();
        assert_eq!((store.acknowledged, store.end, store.torn_bytes), (1, 3, 9));
        store.append(&[vec![2; 100]]).unwrap();
        assert_eq!(numbers(&mut store), [1, 2, 3]);
        store.acknowledge(4).unwrap();
        assert_eq!((store.total_bytes(), fs::read_dir(dir.path()).unwrap().count()), (0, 1));
    }

    #[test]
    fn a_descriptor_that_a_forked_child_shares_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Store::open(dir.path(), Options { chunk_size: 64, keep_delivered: false, preallocate: false });
        let store = open().unwrap();
        let _inherited = store.checkpoint.try_clone().unwrap();
        assert!(open().is_err());
        drop(store);
        assert!(open().is_ok());
    }
}
