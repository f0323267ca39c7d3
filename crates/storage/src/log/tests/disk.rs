//! An in-memory disk that simulates a volatile write cache, torn writes, failed syncs and running out of space.

use super::super::disk::{Disk, DiskFile};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

const SECTOR: usize = 512;

/// An in-memory directory. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(super) struct TestDisk(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    files: Vec<Bytes>,
    /// The current directory entries, as indexes into `files`.
    names: BTreeMap<String, usize>,
    /// The directory entries as of the last sync.
    durable_names: BTreeMap<String, usize>,
    operations: usize,
    /// The power fails during the operation with this zero-based number. A write is then applied only in part.
    limit: Option<usize>,
    /// Whether file syncs fail.
    broken: bool,
    /// Whether writes that extend a file fail.
    full: bool,
    random: u64,
}

/// A file's contents in the page cache and on stable storage.
#[derive(Debug, Clone, Default)]
struct Bytes {
    cache: Vec<u8>,
    durable: Vec<u8>,
}

/// What a crash does to unsynced data.
#[derive(Debug, Clone, Copy)]
pub(super) enum Left {
    /// Everything survives, as when only the process is killed.
    All,
    /// Nothing survives.
    Nothing,
    /// Sectors and directory changes survive at random, with this seed.
    Some(u64),
}

#[derive(Debug)]
struct TestFile(TestDisk, usize);

fn next(random: &mut u64) -> u64 {
    *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *random >> 33
}

fn put(bytes: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let start = usize::try_from(offset).unwrap();
    let end = start + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[start..end].copy_from_slice(data);
}

impl TestDisk {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap()
    }

    pub(super) fn limited(limit: usize) -> Self {
        let content = Content { limit: Some(limit), random: limit as u64, ..Content::default() };
        Self(Arc::new(Mutex::new(content)))
    }

    pub(super) fn set_broken(&self, broken: bool) {
        self.content().broken = broken;
    }

    pub(super) fn set_full(&self, full: bool) {
        self.content().full = full;
    }

    pub(super) fn operations(&self) -> usize {
        self.content().operations
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.content().names.keys().cloned().collect()
    }

    /// Modifies a file's bytes, both in the cache and on stable storage.
    pub(super) fn spoil(&self, name: &str, work: impl FnOnce(&mut Vec<u8>)) {
        let mut content = self.content();
        let file = content.names[name];
        let file = &mut content.files[file];
        work(&mut file.cache);
        file.durable = file.cache.clone();
    }

    /// Deletes a file durably.
    pub(super) fn lose(&self, name: &str) {
        let mut content = self.content();
        content.names.remove(name).unwrap();
        content.durable_names = content.names.clone();
    }

    /// Returns a copy of the disk as it would be after a crash.
    pub(super) fn cut(&self, left: Left) -> Self {
        let content = self.content();
        let mut random = match left {
            Left::Some(seed) => seed,
            Left::All | Left::Nothing => 0,
        };
        let names = match left {
            Left::All => &content.names,
            Left::Nothing => &content.durable_names,
            // The model keeps either all directory changes or none, because a journal preserves their order.
            Left::Some(_) if next(&mut random).is_multiple_of(2) => &content.names,
            Left::Some(_) => &content.durable_names,
        };
        let files = content.files.iter().map(|file| {
            let kept = match left {
                Left::All => file.cache.clone(),
                Left::Nothing => file.durable.clone(),
                Left::Some(_) => torn(file, &mut random),
            };
            Bytes { cache: kept.clone(), durable: kept }
        });
        let after = Content {
            files: files.collect(),
            names: names.clone(),
            durable_names: names.clone(),
            ..Content::default()
        };
        Self(Arc::new(Mutex::new(after)))
    }

    /// Counts an operation and fails once the power is off. Runs `apply_partially` if the power fails during this one.
    fn count(content: &mut Content, in_part: impl FnOnce(&mut Content)) -> io::Result<()> {
        match content.limit {
            Some(limit) if content.operations > limit => return Err(io::Error::other("simulated power failure")),
            Some(limit) if content.operations == limit => {
                content.operations += 1;
                in_part(content);
                return Err(io::Error::other("simulated power failure"));
            }
            _ => content.operations += 1,
        }
        Ok(())
    }

    fn change(&self, work: impl FnOnce(&mut Content) -> io::Result<()>) -> io::Result<()> {
        let mut content = self.content();
        Self::count(&mut content, |_| ())?;
        work(&mut content)
    }
}

/// Returns the file with a random subset of its unsynced sectors written.
fn torn(file: &Bytes, random: &mut u64) -> Vec<u8> {
    let mut kept = file.durable.clone();
    let changed: Vec<usize> = (0..file.cache.len())
        .step_by(SECTOR)
        .filter(|start| {
            let new = &file.cache[*start..file.cache.len().min(start + SECTOR)];
            file.durable.get(*start..start + new.len()) != Some(new)
        })
        .collect();
    let pattern = next(random) % 3;
    let split = next(random) as usize % (changed.len() + 1);
    for (position, start) in changed.into_iter().enumerate() {
        let written = match pattern {
            0 => position < split,
            1 => position >= split,
            _ => next(random).is_multiple_of(2),
        };
        if written {
            put(&mut kept, start as u64, &file.cache[start..file.cache.len().min(start + SECTOR)]);
        }
    }
    kept
}

fn missing() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl Disk for TestDisk {
    fn names(&self) -> io::Result<Vec<String>> {
        Ok(Self::names(self))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.content().names.get(name).copied().ok_or_else(missing)?;
        Ok(Box::new(TestFile(self.clone(), file)))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut made = 0;
        self.change(|content| {
            made = content.files.len();
            content.files.push(Bytes::default());
            content.names.insert(name.to_owned(), made);
            Ok(())
        })?;
        Ok(Box::new(TestFile(self.clone(), made)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(|content| {
            let file = content.names.remove(from).ok_or_else(missing)?;
            content.names.insert(to.to_owned(), file);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(|content| content.names.remove(name).map(drop).ok_or_else(missing))
    }

    fn sync(&self) -> io::Result<()> {
        self.change(|content| {
            content.durable_names = content.names.clone();
            Ok(())
        })
    }
}

impl DiskFile for TestFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.0.content().files[self.1].cache.len() as u64)
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let content = self.0.content();
        let start = usize::try_from(offset).unwrap();
        let bytes = content.files[self.1].cache.get(start..start + out.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut content = self.0.content();
        if content.full && offset + data.len() as u64 > content.files[self.1].cache.len() as u64 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        TestDisk::count(&mut content, |content| {
            let length = next(&mut content.random) as usize % (data.len() + 1);
            put(&mut content.files[self.1].cache, offset, &data[..length]);
        })?;
        put(&mut content.files[self.1].cache, offset, data);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if self.0.content().broken {
            return Err(io::Error::other("simulated sync failure"));
        }
        self.0.change(|content| {
            let file = &mut content.files[self.1];
            file.durable = file.cache.clone();
            Ok(())
        })
    }
}
