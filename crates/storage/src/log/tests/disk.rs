//! An in-memory disk that simulates a volatile write cache, torn writes, failed syncs and running out of space.

use super::super::disk::{Disk, DiskFile};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

const SECTOR_BYTES: usize = 512;

/// An in-memory directory. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(super) struct TestDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    files: Vec<FileData>,
    /// The current directory entries, as indexes into `files`.
    names: BTreeMap<String, usize>,
    /// The directory entries as of the last sync.
    durable_names: BTreeMap<String, usize>,
    /// The number of modifying operations so far, including syncs.
    operations: usize,
    /// The power fails during the operation with this zero-based number. A write is then applied only in part.
    fail_at: Option<usize>,
    /// Whether file syncs fail.
    broken: bool,
    /// Whether writes that extend a file fail.
    full: bool,
    /// The state of the pseudo-random generator that decides which unsynced data survives.
    rng_state: u64,
}

/// A file's contents in the page cache and on stable storage.
#[derive(Debug, Clone, Default)]
struct FileData {
    /// The contents that reads return, including unsynced writes.
    cache: Vec<u8>,
    /// The contents as of the last sync, which survive a power failure.
    durable: Vec<u8>,
}

/// What a crash does to unsynced data.
#[derive(Debug, Clone, Copy)]
pub(super) enum Unsynced {
    /// Everything survives, as when only the process is killed.
    KeepAll,
    /// Nothing survives.
    DropAll,
    /// Sectors and directory changes survive at random, with this seed.
    KeepRandom(u64),
}

/// An open file: its disk, and its index in `DiskState::files`.
#[derive(Debug)]
struct TestFile(TestDisk, usize);

fn next_random(rng_state: &mut u64) -> u64 {
    *rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *rng_state >> 33
}

/// Writes `data` at `offset`, first padding `bytes` with zeros if it is too short.
fn write_extending(bytes: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let start = usize::try_from(offset).unwrap();
    let end = start + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[start..end].copy_from_slice(data);
}

impl TestDisk {
    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap()
    }

    /// Creates a disk that loses power during the operation with this zero-based number.
    pub(super) fn failing_at(fail_at: usize) -> Self {
        let state = DiskState { fail_at: Some(fail_at), rng_state: fail_at as u64, ..DiskState::default() };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Sets whether file syncs fail.
    pub(super) fn set_broken(&self, broken: bool) {
        self.state().broken = broken;
    }

    /// Sets whether writes that extend a file fail for lack of space.
    pub(super) fn set_full(&self, full: bool) {
        self.state().full = full;
    }

    /// Returns the number of modifying operations so far, including syncs.
    pub(super) fn operations(&self) -> usize {
        self.state().operations
    }

    /// Returns the names of all files, sorted.
    pub(super) fn names(&self) -> Vec<String> {
        self.state().names.keys().cloned().collect()
    }

    /// Modifies a file's bytes, both in the cache and on stable storage.
    pub(super) fn modify_file(&self, name: &str, modify: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state();
        let file = state.names[name];
        let file = &mut state.files[file];
        modify(&mut file.cache);
        file.durable = file.cache.clone();
    }

    /// Deletes a file durably.
    pub(super) fn delete_file(&self, name: &str) {
        let mut state = self.state();
        state.names.remove(name).unwrap();
        state.durable_names = state.names.clone();
    }

    /// Returns a copy of the disk as it would be after a crash.
    pub(super) fn after_crash(&self, unsynced: Unsynced) -> Self {
        let state = self.state();
        let mut rng_state = match unsynced {
            Unsynced::KeepRandom(seed) => seed,
            Unsynced::KeepAll | Unsynced::DropAll => 0,
        };
        let names = match unsynced {
            Unsynced::KeepAll => &state.names,
            Unsynced::DropAll => &state.durable_names,
            // The model keeps either all directory changes or none, because a journal preserves their order.
            Unsynced::KeepRandom(_) if next_random(&mut rng_state).is_multiple_of(2) => &state.names,
            Unsynced::KeepRandom(_) => &state.durable_names,
        };
        let files = state.files.iter().map(|file| {
            let surviving = match unsynced {
                Unsynced::KeepAll => file.cache.clone(),
                Unsynced::DropAll => file.durable.clone(),
                Unsynced::KeepRandom(_) => tear(file, &mut rng_state),
            };
            FileData { cache: surviving.clone(), durable: surviving }
        });
        let crashed = DiskState {
            files: files.collect(),
            names: names.clone(),
            durable_names: names.clone(),
            ..DiskState::default()
        };
        Self(Arc::new(Mutex::new(crashed)))
    }

    /// Counts an operation and fails once the power is off. Runs `apply_partially` if the power fails during this one.
    fn count_operation(state: &mut DiskState, apply_partially: impl FnOnce(&mut DiskState)) -> io::Result<()> {
        match state.fail_at {
            Some(fail_at) if state.operations > fail_at => return Err(io::Error::other("simulated power failure")),
            Some(fail_at) if state.operations == fail_at => {
                state.operations += 1;
                apply_partially(state);
                return Err(io::Error::other("simulated power failure"));
            }
            _ => state.operations += 1,
        }
        Ok(())
    }

    /// Counts an operation, and runs `modify` unless the power has failed.
    fn run_operation(&self, modify: impl FnOnce(&mut DiskState) -> io::Result<()>) -> io::Result<()> {
        let mut state = self.state();
        Self::count_operation(&mut state, |_| ())?;
        modify(&mut state)
    }
}

/// Returns the file with a random subset of its unsynced sectors written.
fn tear(file: &FileData, rng_state: &mut u64) -> Vec<u8> {
    let mut surviving = file.durable.clone();
    let changed: Vec<usize> = (0..file.cache.len())
        .step_by(SECTOR_BYTES)
        .filter(|start| {
            let new = &file.cache[*start..file.cache.len().min(start + SECTOR_BYTES)];
            file.durable.get(*start..start + new.len()) != Some(new)
        })
        .collect();
    let pattern = next_random(rng_state) % 3;
    let split = next_random(rng_state) as usize % (changed.len() + 1);
    for (position, start) in changed.into_iter().enumerate() {
        let written = match pattern {
            0 => position < split,
            1 => position >= split,
            _ => next_random(rng_state).is_multiple_of(2),
        };
        if written {
            write_extending(
                &mut surviving,
                start as u64,
                &file.cache[start..file.cache.len().min(start + SECTOR_BYTES)],
            );
        }
    }
    surviving
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl Disk for TestDisk {
    fn file_names(&self) -> io::Result<Vec<String>> {
        Ok(Self::names(self))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.state().names.get(name).copied().ok_or_else(not_found)?;
        Ok(Box::new(TestFile(self.clone(), file)))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut file_index = 0;
        self.run_operation(|state| {
            file_index = state.files.len();
            state.files.push(FileData::default());
            state.names.insert(name.to_owned(), file_index);
            Ok(())
        })?;
        Ok(Box::new(TestFile(self.clone(), file_index)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.run_operation(|state| {
            let file = state.names.remove(from).ok_or_else(not_found)?;
            state.names.insert(to.to_owned(), file);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.run_operation(|state| state.names.remove(name).map(drop).ok_or_else(not_found))
    }

    fn sync(&self) -> io::Result<()> {
        self.run_operation(|state| {
            state.durable_names = state.names.clone();
            Ok(())
        })
    }
}

impl DiskFile for TestFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.state().files[self.1].cache.len() as u64)
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.0.state();
        let start = usize::try_from(offset).unwrap();
        let bytes = state.files[self.1].cache.get(start..start + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut state = self.0.state();
        if state.full && offset + data.len() as u64 > state.files[self.1].cache.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        TestDisk::count_operation(&mut state, |state| {
            let length = next_random(&mut state.rng_state) as usize % (data.len() + 1);
            write_extending(&mut state.files[self.1].cache, offset, &data[..length]);
        })?;
        write_extending(&mut state.files[self.1].cache, offset, data);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if self.0.state().broken {
            return Err(io::Error::other("simulated sync failure"));
        }
        self.0.run_operation(|state| {
            let file = &mut state.files[self.1];
            file.durable = file.cache.clone();
            Ok(())
        })
    }
}
