//! [`Log`], the handle through which callers read and change the Raft log.

use super::disk::{Disk, Folder};
use super::frame::{self, Parsed};
use super::index::Index;
use super::item::{Item, LogState, items};
use super::load::{self, Loaded};
use super::locations::Run;
use super::next_segment::NextSegments;
use super::segment::{self, Growth, Segment, io_fault};
use super::writer::{Done, Job, Work, Writer};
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

pub(super) const GROWTH: Growth = Growth { first: 1024 * 1024, largest: 16 * 1024 * 1024 };
/// Callers wait when this many jobs are queued. openraft keeps only a few in flight, so the limit is never reached.
const QUEUE: usize = 1024;

/// The Raft log and vote. Cheap to clone; the files are closed by [`Log::close`], or when the last clone is dropped.
#[derive(Clone)]
pub struct Log(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    thread: Mutex<Option<Thread>>,
}

struct Thread {
    queue: mpsc::Sender<Job>,
    handle: JoinHandle<()>,
}

/// State shared between the handle and the writer thread.
pub(super) struct Shared {
    path: PathBuf,
    segments: Mutex<BTreeMap<u64, Arc<Segment>>>,
    index: Mutex<Index>,
    pub(super) fault: OnceLock<LogError>,
    failed: CancellationToken,
    /// Set when the log is closing, so that changes stop waiting for disk space.
    pub(super) closing: AtomicBool,
    /// The preallocation error, while the next segment cannot be allocated.
    space: watch::Sender<Option<LogError>>,
    /// The duration of each write and its sync, in seconds.
    pub(super) sync_times: Histogram,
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
        let _ = self.fault.set(error.clone());
        self.failed.cancel();
    }
}

/// Atomically creates the log directory with its first segment, unless the directory exists.
fn create(path: &Path) -> Result<(), LogError> {
    if path.exists() {
        return Ok(());
    }
    let unfinished = path.with_extension("tmp");
    durable::remove(&unfinished).map_err(|error| io_fault(&unfinished, "removing", &error))?;
    DirBuilder::new().mode(0o700).create(&unfinished).map_err(|error| io_fault(&unfinished, "creating", &error))?;
    segment::prepare(&Folder::new(&unfinished), &unfinished, 1, GROWTH.size(1))?;
    let parent = path.parent().unwrap_or(Path::new("."));
    let named = fs::rename(&unfinished, path).and_then(|()| durable::sync(parent));
    named.map_err(|error| io_fault(path, "creating", &error))
}

impl Log {
    /// Opens the log in this directory, creating it if it is missing. Reads the whole log, so that corruption is
    /// detected at startup and not during an election.
    ///
    /// # Errors
    /// If the files cannot be opened or are corrupt.
    pub fn open(path: &Path) -> Result<Self, LogError> {
        create(path)?;
        Self::over(path, Arc::new(Folder::new(path)), GROWTH)
    }

    /// Opens the log on the given disk. `path` is used only in errors.
    pub(super) fn over(path: &Path, disk: Arc<dyn Disk>, growth: Growth) -> Result<Self, LogError> {
        let Loaded { index, segments, current, end, next, prepared } = load::load(&*disk, path)?;
        let state = LogState { vote: index.vote, purged: index.purged, committed: index.committed, last: index.last };
        let space = watch::Sender::new(None);
        let next_segments = NextSegments::start(disk, path, growth, current.number, prepared, space.clone())?;
        let shared = Arc::new(Shared {
            path: path.to_owned(),
            segments: Mutex::new(segments),
            index: Mutex::new(index),
            fault: OnceLock::new(),
            failed: CancellationToken::new(),
            closing: AtomicBool::new(false),
            space,
            // Half a millisecond to eight seconds.
            sync_times: Histogram::new(exponential_buckets(0.0005, 2.0, 15)),
        });
        let writer = Writer { shared: shared.clone(), next_segments, current, end, next, state, buffer: Vec::new() };
        let (queue, jobs) = mpsc::channel(QUEUE);
        let handle = std::thread::Builder::new().name("raft-log".to_owned()).spawn(move || writer.run(jobs));
        let handle = handle.map_err(|error| io_fault(path, "opening", &error))?;
        Ok(Self(Arc::new(Inner { shared, thread: Mutex::new(Some(Thread { queue, handle })) })))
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
    pub fn ends(&self) -> (Option<Position>, Option<Position>) {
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
    pub fn purge_point(&self, kept: usize) -> Option<u64> {
        self.index().locations.purge_point(kept)
    }

    /// The error that stopped the log, if any.
    pub fn fault(&self) -> Option<LogError> {
        self.0.shared.fault.get().cloned()
    }

    /// Watches the preallocation error, which is set while there is no space for the next segment. Changes still
    /// succeed until that segment is needed. They then wait until space is available or the log is closed.
    pub fn space(&self) -> watch::Receiver<Option<LogError>> {
        self.0.shared.space.subscribe()
    }

    /// Stops the log if `error` reports corruption.
    pub fn fail_if_damaged(&self, error: &LogError) {
        if matches!(error, LogError::Damaged { .. }) {
            self.0.shared.fail(error);
        }
    }

    /// The duration of each write and its sync, in seconds.
    pub fn sync_times(&self) -> Histogram {
        self.0.shared.sync_times.clone()
    }

    /// Returns a token that is cancelled when a fatal error stops the log.
    pub fn failed(&self) -> CancellationToken {
        self.0.shared.failed.clone()
    }

    /// Appends entries. They are readable when this returns, and `on_synced` is called once they are durable. Entries
    /// at or below the purge position are skipped, because a snapshot already covers them.
    pub async fn append(&self, mut entries: Vec<Entry>, done: Done) -> Result<(), LogError> {
        {
            let mut index = self.index();
            entries.retain(|entry| index.purged.is_none_or(|purged| purged.index < entry.position.index));
            for entry in &entries {
                if let (Some(next), Some(last)) = (index.next(), index.last)
                    && next != entry.position.index
                {
                    let path = self.0.shared.path.clone();
                    return Err(LogError::Gap { path, last: last.index, appended: entry.position.index });
                }
                index.push(entry.clone());
            }
        }
        self.submit(Job { work: Work::Append(entries), done }).await
    }

    /// Saves the vote and waits until it is durable.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), LogError> {
        self.write(Work::Vote(vote)).await?;
        self.index().vote = Some(vote);
        Ok(())
    }

    /// Removes the entries from index `from` on, and waits until the change is durable.
    pub async fn truncate(&self, from: u64) -> Result<(), LogError> {
        if self.index().next().is_none_or(|next| next <= from) {
            return Ok(());
        }
        let before = match from.checked_sub(1) {
            Some(index) => self.read(index, from, usize::MAX)?.first().map(|entry| entry.position),
            None => None,
        };
        let before = {
            let mut index = self.index();
            let before = before.or(index.purged);
            index.truncate(from, before);
            before
        };
        self.write(Work::Truncate(from, before)).await
    }

    /// Removes the entries up to and including `upto`, and waits until the change is durable.
    pub async fn purge(&self, upto: Position) -> Result<(), LogError> {
        self.index().purge(upto);
        self.write(Work::Purge(upto)).await
    }

    /// Reads the existing entries in `from..to`, up to a total of `max_bytes`. The first entry is returned even if it
    /// exceeds that limit.
    pub fn read(&self, from: u64, to: u64, budget: usize) -> Result<Vec<Entry>, LogError> {
        let index = self.index();
        let (from, to) = index.clip(from, to);
        let tail_start = index.tail_start();
        let disk_end = to.min(tail_start);
        let extents = self.runs(&index, from, disk_end, budget)?;
        let reaches_tail = extents.last().is_none_or(|(_, extent, _)| extent.last + 1 >= disk_end);
        let cached =
            if reaches_tail { limit(index.tail(from.max(tail_start), to).cloned(), budget) } else { Vec::new() };
        // Release the lock before reading from disk.
        drop(index);

        let mut entries = Vec::new();
        for (first, extent, segment) in &extents {
            entries.extend(read_run(segment, (*first).max(from), extent, disk_end)?);
        }
        Ok(limit(entries.into_iter().chain(cached), budget))
    }

    /// Finds the extents that store `from..to`, each with its first index and segment. Stops after `max_bytes`.
    fn runs(
        &self,
        index: &Index,
        from: u64,
        to: u64,
        budget: usize,
    ) -> Result<Vec<(u64, Run, Arc<Segment>)>, LogError> {
        let mut runs = Vec::new();
        if from >= to {
            return Ok(runs);
        }
        let segments = self.0.shared.segments();
        let mut bytes = 0_usize;
        for (first, run) in index.locations.within(from, to) {
            if bytes > budget {
                break;
            }
            bytes = bytes.saturating_add(run.place.size);
            let segment = segments.get(&run.place.segment).ok_or(LogError::Closed)?;
            runs.push((first, run, segment.clone()));
        }
        Ok(runs)
    }

    async fn write(&self, work: Work) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(move |result| drop(sender.send(result)));
        self.submit(Job { work, done }).await?;
        receiver.await.unwrap_or(Err(LogError::Closed))
    }

    async fn submit(&self, job: Job) -> Result<(), LogError> {
        if let Some(error) = self.fault() {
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
    fn thread(&self) -> MutexGuard<'_, Option<Thread>> {
        self.thread.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        let Some(Thread { queue, handle }) = self.thread().take() else { return };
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
fn read_run(segment: &Segment, from: u64, run: &Run, to: u64) -> Result<Vec<Entry>, LogError> {
    let place = run.place;
    let at = usize::try_from(place.offset).unwrap_or(usize::MAX);
    let mut bytes = vec![0; place.size];
    segment.file.read_at(place.offset, &mut bytes).map_err(|error| segment.io("reading", &error))?;
    let Parsed::Frame { body, .. } = frame::parse(&bytes, 0, segment.salt, None) else {
        return Err(segment.damaged(at, "the frame is no longer valid"));
    };
    let mut entries = Vec::new();
    for item in items(body) {
        match item {
            Ok(Item::Entry(entry)) => {
                // If an entry was truncated and rewritten within this frame, the later version wins.
                while entries.last().is_some_and(|last: &Entry| last.position.index >= entry.position.index) {
                    entries.pop();
                }
                entries.push(entry);
            }
            Ok(_) => (),
            Err(reason) => return Err(segment.damaged(at, reason)),
        }
    }
    entries.retain(|entry| (from..to.min(run.last + 1)).contains(&entry.position.index));
    let expected_count = (run.last + 1).min(to) - from;
    if entries.len() as u64 != expected_count {
        return Err(segment.damaged(at, "entries are missing from the frame"));
    }
    Ok(entries)
}

/// Collects entries up to a total of `max_bytes`. The first entry is always included.
fn limit(entries: impl Iterator<Item = Entry>, budget: usize) -> Vec<Entry> {
    let mut taken = Vec::new();
    let mut spent = 0_usize;
    for entry in entries {
        spent = spent.saturating_add(entry.size());
        if spent > budget && !taken.is_empty() {
            break;
        }
        taken.push(entry);
    }
    taken
}
