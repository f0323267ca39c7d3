//! The writer thread: drains the queue into one frame, writes and syncs it, and runs the callbacks.

use super::item::{self, LogState};
use super::locations::Location;
use super::preallocator::Preallocator;
use super::segment::{FIRST_FRAME_OFFSET, Segment};
use super::store::Shared;
use super::{Entry, LogError, Position, Vote, frame};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// A batch stops growing at this size, because every change in it waits for the whole frame.
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of queued changes that are written as one frame.
const MAX_BATCH_JOBS: usize = 1024;
/// Delay between retries while the disk is full.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The capacity that the frame buffer retains between frames.
const RETAINED_BUFFER_BYTES: usize = 256 * 1024;

/// A change to the log.
pub(super) enum Change {
    /// Adds entries after the last one.
    Append(Vec<Entry>),
    /// Replaces the vote.
    Vote(Vote),
    /// Removes the entries from this index on. The position is that of the new last entry.
    Truncate(u64, Option<Position>),
    /// Removes the entries up to and including this one.
    Purge(Position),
}

/// Called once the change is synced, or has failed.
pub(super) type SyncCallback = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// A queued change and its completion callback.
pub(super) struct Job {
    pub(super) change: Change,
    pub(super) on_synced: SyncCallback,
}

/// The state of the writer thread.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) preallocator: Preallocator,
    /// The segment that receives the next frame.
    pub(super) current: Arc<Segment>,
    /// The offset of the next frame in `current`.
    pub(super) write_offset: usize,
    /// The sequence number of the next frame to write.
    pub(super) next_frame: u64,
    /// The log state as of the last synced frame.
    pub(super) state: LogState,
    /// The reusable buffer in which each frame is encoded.
    pub(super) buffer: Vec<u8>,
}

impl Writer {
    /// Runs until the queue is closed. After a fatal error the writer no longer touches the files.
    pub(super) fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        let mut has_written = false;
        self.remove_purged();
        while let Some(first) = queue.blocking_recv() {
            let batch = collect_batch(first, &mut queue);
            self.process_batch(batch);
            has_written = true;
        }
        // A final frame lets the next start know the commit index without a leader, and proves that all earlier frames
        // were synced.
        if (has_written || self.unsaved_committed().is_some())
            && self.shared.fatal_error.get().is_none()
            && let Err(error) = self.write_frame(&[])
        {
            tracing::warn!(%error, "the final write to the Raft log failed; no acknowledged data was lost");
        }
    }

    /// Writes a batch and runs its callbacks. On a full disk, retries until there is space or the log is closed.
    fn process_batch(&mut self, batch: Vec<Job>) {
        let (changes, callbacks): (Vec<Change>, Vec<SyncCallback>) =
            batch.into_iter().map(|job| (job.change, job.on_synced)).unzip();
        let result = loop {
            let attempt = match self.shared.fatal_error.get() {
                Some(error) => Err(error.clone()),
                None => self.write_frame(&changes),
            };
            match attempt {
                // Nothing was written, so it is safe to retry.
                Err(LogError::NoSpace { .. }) if !self.shared.closing.load(Ordering::Relaxed) => {
                    std::thread::sleep(RETRY_DELAY)
                }
                result => break result,
            }
        };
        if let Err(error) = &result {
            self.shared.fail(error);
        }
        for callback in callbacks {
            callback(result.clone());
        }
    }

    /// The commit position, if it has changed since it was last written to disk.
    fn unsaved_committed(&self) -> Option<Position> {
        let committed = self.shared.index().committed;
        committed.filter(|committed| self.state.committed != Some(*committed))
    }

    /// Writes the changes in order as one frame, and syncs it.
    pub(super) fn write_frame(&mut self, batch: &[Change]) -> Result<(), LogError> {
        let started = Instant::now();
        let committed = self.unsaved_committed();
        self.encode_batch(batch, committed);
        let remaining_bytes = self.current.size - self.write_offset as u64;
        if frame::size(self.buffer.len() - frame::HEADER_BYTES) as u64 > remaining_bytes {
            // An upper bound for the frame in a new segment, where it also includes the log state.
            let min_size = FIRST_FRAME_OFFSET + frame::size(self.buffer.len()) + frame::HEADER_BYTES * 16;
            self.current = self.preallocator.take(self.current.number + 1, min_size as u64)?;
            self.write_offset = FIRST_FRAME_OFFSET;
            self.shared.segments().insert(self.current.number, self.current.clone());
            self.encode_batch(batch, committed);
        }
        frame::seal(&mut self.buffer, self.next_frame, self.current.salt);
        let location =
            Location { segment: self.current.number, offset: self.write_offset as u64, size: self.buffer.len() };
        let result = self.current.file.write_at(location.offset, &self.buffer);
        result.map_err(|error| self.current.io_error("writing", &error))?;
        self.current.file.sync().map_err(|error| self.current.io_error("syncing", &error))?;
        self.write_offset += self.buffer.len();
        self.next_frame += 1;
        self.state.committed = committed.or(self.state.committed);
        self.record_synced(batch, location);
        self.shared.sync_durations.observe(started.elapsed().as_secs_f64());
        if batch.iter().any(|change| matches!(change, Change::Purge(_))) {
            self.remove_purged();
        }
        Ok(())
    }

    /// Encodes the changes into the buffer, leaving space for the frame header.
    fn encode_batch(&mut self, batch: &[Change], committed: Option<Position>) {
        let Self { buffer, state, .. } = self;
        buffer.clear();
        buffer.shrink_to(RETAINED_BUFFER_BYTES);
        buffer.resize(frame::HEADER_BYTES, 0);
        if self.write_offset == FIRST_FRAME_OFFSET {
            item::put_state(buffer, state);
        }
        for change in batch {
            match change {
                Change::Append(entries) => {
                    for entry in entries {
                        item::put_entry(buffer, entry);
                    }
                }
                Change::Vote(vote) => item::put_vote(buffer, vote),
                Change::Truncate(from, new_last) => item::put_truncate(buffer, *from, *new_last),
                Change::Purge(upto) => item::put_purge(buffer, upto),
            }
        }
        if let Some(committed) = committed {
            item::put_committed(buffer, &committed);
        }
    }

    /// Updates the log state and the index after a batch has been synced.
    fn record_synced(&mut self, batch: &[Change], location: Location) {
        let state = &mut self.state;
        let mut index = self.shared.index();
        for change in batch {
            match change {
                Change::Append(entries) => {
                    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { continue };
                    index.locations.add(first.position.index, last.position.index, location);
                    state.last = Some(last.position);
                }
                Change::Vote(vote) => state.vote = Some(*vote),
                Change::Truncate(from, new_last) => {
                    index.locations.truncate(*from);
                    state.last = *new_last;
                }
                Change::Purge(upto) => {
                    index.locations.purge(upto.index);
                    state.purged = Some(*upto);
                    if state.last.is_none_or(|last| last.index < upto.index) {
                        state.last = Some(*upto);
                    }
                }
            }
        }
        index.evict_synced(state.last.map_or(0, |last| last.index + 1));
    }

    /// Removes the segments that hold only purged entries.
    fn remove_purged(&self) {
        let oldest =
            self.shared.index().locations.oldest_segment().unwrap_or(self.current.number).min(self.current.number);
        let mut segments = self.shared.segments();
        let retained = segments.split_off(&oldest);
        let purged = std::mem::replace(&mut *segments, retained);
        if !purged.is_empty() {
            self.preallocator.remove(purged.into_keys().collect());
        }
    }
}

/// Collects `first` and the jobs that are already queued, up to the batch limits.
fn collect_batch(first: Job, queue: &mut mpsc::Receiver<Job>) -> Vec<Job> {
    let mut bytes = job_size(&first);
    let mut batch = vec![first];
    while bytes < MAX_BATCH_BYTES && batch.len() < MAX_BATCH_JOBS {
        let Ok(job) = queue.try_recv() else { break };
        bytes += job_size(&job);
        batch.push(job);
    }
    batch
}

/// The approximate encoded size of the job's change, in bytes.
fn job_size(job: &Job) -> usize {
    match &job.change {
        Change::Append(entries) => entries.iter().map(Entry::size).sum(),
        Change::Vote(_) | Change::Truncate(..) | Change::Purge(_) => 64,
    }
}
