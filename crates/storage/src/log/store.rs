//! [`Log`], the handle through which callers read and change the Raft log.

use super::disk::{Disk, FsDisk};
use super::frame::{self, ParseOutcome};
use super::index::Index;
use super::item::{Item, LogState, decode_items};
use super::load::{self, LoadedLog};
use super::locations::Extent;
use super::preallocator::Preallocator;
use super::segment::{self, Segment, SegmentSizes, io_error};
use super::writer::{Change, Job, SyncCallback, Writer};
use super::{Entry, LogError, Position, Vote};
use crate::durable;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

pub(super) const SEGMENT_SIZES: SegmentSizes = SegmentSizes { initial: 1024 * 1024, max: 16 * 1024 * 1024 };
/// Callers wait when this many jobs are queued. openraft keeps only a few in flight, so the limit is never reached.
const QUEUE_CAPACITY: usize = 1024;

/// The Raft log and vote. Cheap to clone; the files are closed by [`Log::close`], or when the last clone is dropped.
#[derive(Clone)]
pub struct Log(Arc<Inner>);

/// The state that all clones of a `Log` share.
struct Inner {
    shared: Arc<Shared>,
    /// The writer thread; `None` once the log is closed.
    thread: Mutex<Option<WriterThread>>,
}

/// The job queue and the join handle of the writer thread.
struct WriterThread {
    queue: mpsc::Sender<Job>,
    handle: JoinHandle<()>,
}

/// State shared between the handle and the writer thread.
pub(super) struct Shared {
    path: PathBuf,
    segments: Mutex<BTreeMap<u64, Arc<Segment>>>,
    index: Mutex<Index>,
    /// The first error that stopped the log. Every later change fails with it.
    pub(super) fatal_error: OnceLock<LogError>,
    /// Cancelled when a fatal error stops the log.
    failed: CancellationToken,
    /// Set when the log is closing, so that changes stop waiting for disk space.
    pub(super) closing: AtomicBool,
    /// The preallocation error, while the next segment cannot be allocated.
    space_error: watch::Sender<Option<LogError>>,
    /// The duration of each write and its sync, in seconds.
    pub(super) sync_durations: Histogram,
}

impl Shared {
    pub(super) fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The segments by number. The map is empty once the log is closed.
    pub(super) fn segments(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Segment>>> {
        self.segments.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks the log as failed. Only the first error is stored.
    pub(super) fn fail(&self, error: &LogError) {
        let _ = self.fatal_error.set(error.clone());
        self.failed.cancel();
    }
}

/// Atomically creates the log directory with its first segment, unless the directory exists.
fn create(path: &Path) -> Result<(), LogError> {
    if path.exists() {
        return Ok(());
    }
    let temp_dir = path.with_extension("tmp");
    durable::remove_dir_all(&temp_dir).map_err(|error| io_error(&temp_dir, "removing", &error))?;
    DirBuilder::new().mode(0o700).create(&temp_dir).map_err(|error| io_error(&temp_dir, "creating", &error))?;
    segment::preallocate(&FsDisk::new(&temp_dir), &temp_dir, 1, SEGMENT_SIZES.size(1))?;
    let parent = path.parent().unwrap_or(Path::new("."));
    let renamed = fs::rename(&temp_dir, path).and_then(|()| durable::sync(parent));
    renamed.map_err(|error| io_error(path, "creating", &error))
}

impl Log {
    /// Opens the log in this directory, creating it if it is missing. Reads the whole log, so that corruption is
    /// detected at startup and not during an election.
    ///
    /// # Errors
    /// If the files cannot be opened or are corrupt.
    pub fn open(path: &Path) -> Result<Self, LogError> {
        create(path)?;
        Self::open_on(path, Arc::new(FsDisk::new(path)), SEGMENT_SIZES)
    }

    /// Opens the log on the given disk. `path` is used only in errors.
    pub(super) fn open_on(path: &Path, disk: Arc<dyn Disk>, sizes: SegmentSizes) -> Result<Self, LogError> {
        let LoadedLog { index, segments, current, write_offset, next_frame, preallocated } = load::load(&*disk, path)?;
        let state = LogState { vote: index.vote, purged: index.purged, committed: index.committed, last: index.last };
        let space_error = watch::Sender::new(None);
        let preallocator = Preallocator::start(disk, path, sizes, current.number, preallocated, space_error.clone())?;
        let shared = Arc::new(Shared {
            path: path.to_owned(),
            segments: Mutex::new(segments),
            index: Mutex::new(index),
            fatal_error: OnceLock::new(),
            failed: CancellationToken::new(),
            closing: AtomicBool::new(false),
            space_error,
            // Half a millisecond to eight seconds.
            sync_durations: Histogram::new(exponential_buckets(0.0005, 2.0, 15)),
        });
        let writer = Writer {
            shared: shared.clone(),
            preallocator,
            current,
            write_offset,
            next_frame,
            state,
            buffer: Vec::new(),
        };
        let (queue, jobs) = mpsc::channel(QUEUE_CAPACITY);
        let handle = std::thread::Builder::new().name("raft-log".to_owned()).spawn(move || writer.run(jobs));
        let handle = handle.map_err(|error| io_error(path, "opening", &error))?;
        Ok(Self(Arc::new(Inner { shared, thread: Mutex::new(Some(WriterThread { queue, handle })) })))
    }

    /// Writes the queued changes and closes the files. Later changes through any clone fail with [`LogError::Closed`].
    /// Blocks, so do not call it on an async runtime thread.
    pub fn close(&self) {
        self.0.close();
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.0.shared.index()
    }

    /// Returns the last purged entry and the last entry. They are equal if the log is empty.
    pub fn bounds(&self) -> (Option<Position>, Option<Position>) {
        let index = self.index();
        (index.purged, index.last)
    }

    /// The last saved vote.
    pub fn vote(&self) -> Option<Vote> {
        self.index().vote
    }

    /// The last entry known to be committed.
    pub fn committed(&self) -> Option<Position> {
        self.index().committed
    }

    /// Sets the commit position. It is persisted only with the next write, because losing it merely delays startup.
    pub fn set_committed(&self, committed: Option<Position>) {
        self.index().committed = committed;
    }

    /// The on-disk size of the entries after `index`, or of all entries for `None`. Counts whole frames.
    pub fn bytes_after(&self, index: Option<u64>) -> usize {
        self.index().locations.bytes_after(index)
    }

    /// The index to purge up to so that about `max_bytes` remain, or `None` if the log is not larger than that.
    pub fn purge_point(&self, max_bytes: usize) -> Option<u64> {
        self.index().locations.purge_point(max_bytes)
    }

    /// The error that stopped the log, if any.
    pub fn fatal_error(&self) -> Option<LogError> {
        self.0.shared.fatal_error.get().cloned()
    }

    /// Watches the preallocation error, which is set while there is no space for the next segment. Changes still
    /// succeed until that segment is needed. They then wait until space is available or the log is closed.
    pub fn space_error(&self) -> watch::Receiver<Option<LogError>> {
        self.0.shared.space_error.subscribe()
    }

    /// Stops the log if `error` reports corruption.
    pub fn fail_if_corrupt(&self, error: &LogError) {
        if matches!(error, LogError::Corrupt { .. }) {
            self.0.shared.fail(error);
        }
    }

    /// The duration of each write and its sync, in seconds.
    pub fn sync_durations(&self) -> Histogram {
        self.0.shared.sync_durations.clone()
    }

    /// Returns a token that is cancelled when a fatal error stops the log.
    pub fn failure_token(&self) -> CancellationToken {
        self.0.shared.failed.clone()
    }

    /// Appends entries. They are readable when this returns, and `on_synced` is called once they are durable. Entries
    /// at or below the purge position are skipped, because a snapshot already covers them.
    pub async fn append(&self, mut entries: Vec<Entry>, on_synced: SyncCallback) -> Result<(), LogError> {
        {
            let mut index = self.index();
            entries.retain(|entry| index.purged.is_none_or(|purged| purged.index < entry.position.index));
            for entry in &entries {
                if let (Some(next), Some(last)) = (index.next_index(), index.last)
                    && next != entry.position.index
                {
                    let path = self.0.shared.path.clone();
                    return Err(LogError::Gap { path, last: last.index, appended: entry.position.index });
                }
                index.push(entry.clone());
            }
        }
        self.submit(Job { change: Change::Append(entries), on_synced }).await
    }

    /// Saves the vote and waits until it is durable.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), LogError> {
        self.write(Change::Vote(vote)).await?;
        self.index().vote = Some(vote);
        Ok(())
    }

    /// Removes the entries from index `from` on, and waits until the change is durable.
    pub async fn truncate(&self, from: u64) -> Result<(), LogError> {
        if self.index().next_index().is_none_or(|next| next <= from) {
            return Ok(());
        }
        let new_last = match from.checked_sub(1) {
            Some(index) => self.read(index, from, usize::MAX)?.first().map(|entry| entry.position),
            None => None,
        };
        let new_last = {
            let mut index = self.index();
            let new_last = new_last.or(index.purged);
            index.truncate(from, new_last);
            new_last
        };
        self.write(Change::Truncate(from, new_last)).await
    }

    /// Removes the entries up to and including `upto`, and waits until the change is durable.
    pub async fn purge(&self, upto: Position) -> Result<(), LogError> {
        self.index().purge(upto);
        self.write(Change::Purge(upto)).await
    }

    /// Reads the existing entries in `from..to`, up to a total of `max_bytes`. The first entry is returned even if it
    /// exceeds that limit.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<Entry>, LogError> {
        let index = self.index();
        let (from, to) = index.clamp_range(from, to);
        let tail_start = index.tail_start();
        let disk_end = to.min(tail_start);
        let extents = self.extents(&index, from, disk_end, max_bytes)?;
        let reaches_tail = extents.last().is_none_or(|(_, extent, _)| extent.last + 1 >= disk_end);
        let cached = if reaches_tail {
            collect_limited(index.tail(from.max(tail_start), to).cloned(), max_bytes)
        } else {
            Vec::new()
        };
        // Release the lock before reading from disk.
        drop(index);

        let mut entries = Vec::new();
        for (first, extent, segment) in &extents {
            entries.extend(read_extent(segment, (*first).max(from), extent, disk_end)?);
        }
        Ok(collect_limited(entries.into_iter().chain(cached), max_bytes))
    }

    /// Finds the extents that store `from..to`, each with its first index and segment. Stops after `max_bytes`.
    fn extents(
        &self,
        index: &Index,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Extent, Arc<Segment>)>, LogError> {
        let mut extents = Vec::new();
        if from >= to {
            return Ok(extents);
        }
        let segments = self.0.shared.segments();
        let mut bytes = 0_usize;
        for (first, extent) in index.locations.overlapping(from, to) {
            if bytes > max_bytes {
                break;
            }
            bytes = bytes.saturating_add(extent.location.size);
            let segment = segments.get(&extent.location.segment).ok_or(LogError::Closed)?;
            extents.push((first, extent, segment.clone()));
        }
        Ok(extents)
    }

    /// Queues a change and waits until it is durable.
    async fn write(&self, change: Change) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        let on_synced = Box::new(move |result| drop(sender.send(result)));
        self.submit(Job { change, on_synced }).await?;
        receiver.await.unwrap_or(Err(LogError::Closed))
    }

    /// Queues a job for the writer thread without waiting for the write. Fails if the log has failed or is closed.
    async fn submit(&self, job: Job) -> Result<(), LogError> {
        if let Some(error) = self.fatal_error() {
            return Err(error);
        }
        let queue = self.0.thread().as_ref().map(|thread| thread.queue.clone()).ok_or(LogError::Closed)?;
        queue.send(job).await.map_err(|_| LogError::Closed)
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Log").field("path", &self.0.shared.path).finish_non_exhaustive()
    }
}

impl Inner {
    fn thread(&self) -> MutexGuard<'_, Option<WriterThread>> {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        let Some(WriterThread { queue, handle }) = self.thread().take() else { return };
        self.shared.closing.store(true, Ordering::Relaxed);
        drop(queue);
        if handle.join().is_err() {
            tracing::error!("the thread that writes the Raft log panicked");
        }
        self.shared.segments().clear();
    }
}

impl Drop for Inner {
    /// Waits for the writer to finish the batch in progress, so that the files are closed when this returns.
    fn drop(&mut self) {
        self.close();
    }
}

/// Reads the entries of `extent` that are in `from..to`.
fn read_extent(segment: &Segment, from: u64, extent: &Extent, to: u64) -> Result<Vec<Entry>, LogError> {
    let location = extent.location;
    let offset = usize::try_from(location.offset).unwrap_or(usize::MAX);
    let mut bytes = vec![0; location.size];
    segment.file.read_at(location.offset, &mut bytes).map_err(|error| segment.io_error("reading", &error))?;
    let ParseOutcome::Frame { body, .. } = frame::parse(&bytes, 0, segment.salt, None) else {
        return Err(
            segment.corruption_error(offset, "a previously written frame failed validation when it was read back")
        );
    };
    let mut entries = Vec::new();
    for item in decode_items(body) {
        match item {
            Ok(Item::Entry(entry)) => {
                // If an entry was truncated and rewritten within this frame, the later version wins.
                while entries.last().is_some_and(|last: &Entry| last.position.index >= entry.position.index) {
                    entries.pop();
                }
                entries.push(entry);
            }
            Ok(_) => (),
            Err(reason) => return Err(segment.corruption_error(offset, reason)),
        }
    }
    entries.retain(|entry| (from..to.min(extent.last + 1)).contains(&entry.position.index));
    let expected_count = (extent.last + 1).min(to) - from;
    if entries.len() as u64 != expected_count {
        return Err(segment.corruption_error(offset, "the frame lacks entries that the log index lists for it"));
    }
    Ok(entries)
}

/// Collects entries up to a total of `max_bytes`. The first entry is always included.
fn collect_limited(entries: impl Iterator<Item = Entry>, max_bytes: usize) -> Vec<Entry> {
    let mut collected = Vec::new();
    let mut total_bytes = 0_usize;
    for entry in entries {
        total_bytes = total_bytes.saturating_add(entry.size());
        if total_bytes > max_bytes && !collected.is_empty() {
            break;
        }
        collected.push(entry);
    }
    collected
}
