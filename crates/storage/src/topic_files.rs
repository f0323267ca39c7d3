//! The files of the topics' segments, each named after its segment's id.
//!
//! The state says which files are needed, and has their checksums. A file appears by a rename once it is synced, and
//! never changes, so backups can share it as a hard link.

use crate::durable;
use longshore_state::{Segment, SegmentFiles, SegmentId, Topics};
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime};
use ulid::Ulid;

const SUFFIX: &str = ".records";
const TEMP_SUFFIX: &str = ".tmp";
/// Linux reads no more than the disk's read-ahead for one advice, which is this by default.
const READ_AHEAD_BYTES: u64 = 128 * 1024;

/// A directory of segments. Cheap to clone. Its methods block, except for [`Self::needs`] and [`Self::shortfall`].
#[derive(Debug, Clone)]
pub struct TopicFiles(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    known: Mutex<Known>,
    /// No file is removed while a clone of this exists.
    pins: Arc<()>,
}

#[derive(Debug, Default)]
struct Known {
    /// The files that count as intact, each with its size and the time of its last change.
    stored: HashMap<SegmentId, (u64, SystemTime)>,
    /// The segments of which no node has an intact copy, each with the time at which the nodes were asked.
    lost: HashMap<SegmentId, Instant>,
    /// All segments below this number are stored.
    complete_below: u64,
}

impl Known {
    fn forget(&mut self, id: SegmentId) {
        self.stored.remove(&id);
        self.complete_below = self.complete_below.min(id.number);
    }
}

/// What a node lacks of the topics' segments.
#[derive(Debug, Default)]
pub struct Shortfall {
    /// The number of segments that it has yet to fetch.
    pub missing: u64,
    /// The topics with records that no node has.
    pub damaged_topics: BTreeSet<String>,
}

impl TopicFiles {
    /// Refers to a directory, without reading it. It is created with its first file.
    pub fn at(dir: PathBuf) -> Self {
        Self(Arc::new(Inner { dir, known: Mutex::default(), pins: Arc::default() }))
    }

    /// The directory in which a scheduled snapshot has its segments.
    pub fn of_snapshot(snapshot: &Path) -> Self {
        Self::at(snapshot.with_added_extension("topics"))
    }

    /// Opens a node's directory, and removes the temporary files of an earlier run.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        let files = Self::at(dir);
        for name in files.list()? {
            match parse_name(&name) {
                Some(id) => files.record_stored(id)?,
                None if name.ends_with(TEMP_SUFFIX) => fs::remove_file(files.dir().join(name))?,
                None => {}
            }
        }
        Ok(files)
    }

    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    pub fn path(&self, id: SegmentId) -> PathBuf {
        self.dir().join(format!("{:020}-{:08x}{SUFFIX}", id.number, id.checksum))
    }

    /// Keeps all files until the result is dropped, for a reader that needs those of one state.
    pub fn pin(&self) -> Arc<()> {
        Arc::clone(&self.0.pins)
    }

    /// Whether the segment must be checked, and perhaps fetched from another node.
    pub fn needs(&self, segment: &Segment) -> bool {
        // The contents are freed after the file is recorded, so they are checked first.
        if segment.unwritten().is_some() {
            return false;
        }
        let known = self.known();
        let is_stored = known.stored.get(&segment.id).is_some_and(|(size, _)| *size == segment.size as u64);
        !is_stored && !known.lost.contains_key(&segment.id)
    }

    /// The number below which no segment is missing or lost, so that frequent checks can skip those.
    pub fn complete_below(&self) -> u64 {
        self.known().complete_below
    }

    pub fn shortfall(&self, topics: &Topics) -> Shortfall {
        let mut shortfall = Shortfall::default();
        for (topic, segment) in topics.segments(self.complete_below()) {
            shortfall.missing += u64::from(self.needs(segment));
            if self.is_lost(segment) && !shortfall.damaged_topics.contains(topic.name()) {
                shortfall.damaged_topics.insert(topic.name().to_owned());
            }
        }
        shortfall
    }

    /// Returns a segment's file without checking it. See [`Self::load_stored`].
    pub fn load(&self, segment: &Segment) -> io::Result<Vec<u8>> {
        segment.unwritten().map_or_else(|| self.load_stored(segment.id), |file| Ok(file.to_vec()))
    }

    /// Reads a file. One that is missing, or that the disk has lost, is empty. Other errors, such as a lack of rights or
    /// of descriptors, say nothing about the file.
    pub fn load_stored(&self, id: SegmentId) -> io::Result<Vec<u8>> {
        fs::read(self.path(id)).or_else(|error| match Errno::from_io_error(&error) {
            Some(Errno::NOENT | Errno::IO | Errno::BADMSG | Errno::UCLEAN) => Ok(Vec::new()),
            _ => Err(io::Error::new(error.kind(), format!("{}: {error}", self.path(id).display()))),
        })
    }

    /// Reads a segment's file from the disk, not from the page cache, and records whether it is intact.
    pub fn check(&self, segment: &Segment) -> bool {
        let evict = || File::open(self.path(segment.id)).inspect(|file| _ = fadvise(file, 0, None, Advice::DontNeed));
        let is_intact = evict().is_ok()
            && self.load(segment).is_ok_and(|file| segment.is_intact(&file))
            && self.record_stored(segment.id).is_ok();
        drop(evict());
        if !is_intact {
            self.known().forget(segment.id);
        }
        is_intact
    }

    /// Writes the segments from this number on whose contents are still in memory, and frees that memory.
    pub fn write_new(&self, topics: &Topics, from: u64) -> io::Result<()> {
        let new =
            Vec::from_iter(topics.segments(from).filter_map(|(_, segment)| Some((segment, segment.unwritten()?))));
        // Each batch holds its files open.
        for batch in new.chunks(64) {
            self.write(batch.iter().map(|(segment, contents)| (segment.id, &**contents)))?;
            batch.iter().for_each(|(segment, _)| segment.set_unwritten(None));
        }
        Ok(())
    }

    /// Stores files durably. They are all written before the first is synced, so that they share the disk's flushes.
    pub fn write<'a>(&self, files: impl IntoIterator<Item = (SegmentId, &'a [u8])>) -> io::Result<()> {
        self.create_dir()?;
        let mut temps = Vec::new();
        let write_all = || {
            let mut written = Vec::new();
            for (id, contents) in files {
                let temp = temps.push_mut(self.dir().join(format!("{}{TEMP_SUFFIX}", Ulid::generate())));
                let mut file = atomic_file::create(temp, PRIVATE_MODE)?;
                file.write_all(contents)?;
                written.push((id, temp.clone(), file));
            }
            written.iter().try_for_each(|(.., file)| file.sync_all())?;
            written.iter().try_for_each(|(id, temp, _)| fs::rename(temp, self.path(*id)))?;
            durable::sync(self.dir())?;
            written.iter().try_for_each(|(id, ..)| self.record_stored(*id))
        };
        write_all().inspect_err(|_| temps.iter().for_each(|temp| drop(fs::remove_file(temp))))
    }

    /// Shares the segment's file in `other`. The caller must sync the directory.
    pub fn link(&self, other: &Self, id: SegmentId) -> io::Result<()> {
        self.create_dir()?;
        fs::hard_link(other.path(id), self.path(id))
    }

    /// Records that no node has an intact copy, so that readers skip what is damaged.
    pub fn record_lost(&self, id: SegmentId) {
        let mut known = self.known();
        known.forget(id);
        known.lost.insert(id, Instant::now());
    }

    /// When the segment was last recorded as lost, if it still is.
    pub fn lost_at(&self, segment: &Segment) -> Option<Instant> {
        self.known().lost.get(&segment.id).copied()
    }

    /// Removes the files that `topics` no longer need, and notices those that have vanished or changed. Files of later
    /// segments stay, because the state may be replaying its log.
    pub fn sweep(&self, topics: &Topics) -> io::Result<()> {
        let needed: HashMap<_, _> = topics.segments(0).map(|(_, segment)| (segment.id, segment.size as u64)).collect();
        let is_obsolete = |id: &SegmentId| id.number < topics.next_segment() && !needed.contains_key(id);
        if Arc::strong_count(&self.0.pins) == 1 {
            for id in self.list()?.iter().filter_map(|name| parse_name(name)).filter(is_obsolete) {
                fs::remove_file(self.path(id))?;
            }
        }
        self.known().lost.retain(|id, _| !is_obsolete(id));
        let stored = self.known().stored.clone();
        for (id, seen) in stored {
            if !self.describe(id).is_ok_and(|now| now == seen) {
                self.known().forget(id);
            }
        }
        let mut known = self.known();
        let lacking = needed.iter().filter(|(id, size)| known.stored.get(id).is_none_or(|stored| stored.0 != **size));
        known.complete_below = lacking.map(|(id, _)| id.number).min().unwrap_or_else(|| topics.next_segment());
        Ok(())
    }

    fn create_dir(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(self.dir()) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result.and_then(|()| atomic_file::sync_parent(self.dir())),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        match fs::read_dir(self.dir()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
        }
    }

    fn describe(&self, id: SegmentId) -> io::Result<(u64, SystemTime)> {
        let metadata = fs::metadata(self.path(id))?;
        Ok((metadata.len(), metadata.modified()?))
    }

    fn record_stored(&self, id: SegmentId) -> io::Result<()> {
        let description = self.describe(id)?;
        let mut known = self.known();
        known.stored.insert(id, description);
        known.lost.remove(&id);
        Ok(())
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SegmentFiles for TopicFiles {
    fn read(&self, segment: &Segment, range: Range<usize>) -> Option<Vec<u8>> {
        let file = File::open(self.path(segment.id)).ok()?;
        let mut bytes = vec![0; range.len()];
        file.read_exact_at(&mut bytes, range.start as u64).ok().map(|()| bytes)
    }

    fn is_lost(&self, segment: &Segment) -> bool {
        self.lost_at(segment).is_some()
    }

    fn prefetch(&self, segment: &Segment) {
        let Ok(file) = File::open(self.path(segment.id)) else { return };
        for start in (0..segment.size as u64).step_by(READ_AHEAD_BYTES as usize) {
            let _ = fadvise(&file, start, NonZeroU64::new(READ_AHEAD_BYTES), Advice::WillNeed);
        }
    }
}

fn parse_name(name: &str) -> Option<SegmentId> {
    let (number, checksum) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    Some(SegmentId { number: number.parse().ok()?, checksum: u32::from_str_radix(checksum, 16).ok()? })
}
