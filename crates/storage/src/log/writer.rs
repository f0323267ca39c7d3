//! The writer thread: drains the queue into one frame, writes and syncs it, and runs the callbacks.

use super::item::{self, LogState};
use super::locations::Location;
use super::next_segment::NextSegments;
use super::segment::{BEGIN, Segment};
use super::store::Shared;
use super::{Entry, LogError, Position, Vote, frame};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// A batch stops growing at this size, because every change in it waits for the whole frame.
const BATCH_BYTES: usize = 4 * 1024 * 1024;
const BATCH_JOBS: usize = 1024;
/// Delay between retries while the disk is full.
const RETRY: Duration = Duration::from_millis(500);
/// The capacity that the frame buffer retains between frames.
const BUFFER: usize = 256 * 1024;

/// A change to the log.
pub(super) enum Work {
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
pub(super) type Done = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// A queued change and its completion callback.
pub(super) struct Job {
    pub(super) work: Work,
    pub(super) done: Done,
}

/// The state of the writer thread.
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) next_segments: NextSegments,
    pub(super) current: Arc<Segment>,
    /// The offset of the next frame in `current`.
    pub(super) end: usize,
    pub(super) next: u64,
    /// The log state as of the last synced frame.
    pub(super) state: LogState,
    pub(super) buffer: Vec<u8>,
}

impl Writer {
    /// Runs until the queue is closed. After a fatal error the writer no longer touches the files.
    pub(super) fn run(mut self, mut queue: mpsc::Receiver<Job>) {
        let mut written = false;
        self.remove_purged();
        while let Some(first) = queue.blocking_recv() {
            let batch = drain(first, &mut queue);
            self.carry_out(batch);
            written = true;
        }
        // A final frame lets the next start know the commit index without a leader, and proves that all earlier frames
        // were synced.
        if (written || self.unsaved_committed().is_some())
            && self.shared.fault.get().is_none()
            && let Err(error) = self.commit(&[])
        {
            tracing::warn!(%error, "the final write to the Raft log failed; no acknowledged data was lost");
        }
    }

    /// Writes a batch and runs its callbacks. On a full disk, retries until there is space or the log is closed.
    fn carry_out(&mut self, batch: Vec<Job>) {
        let (changes, callbacks): (Vec<Work>, Vec<Done>) = batch.into_iter().map(|job| (job.work, job.done)).unzip();
        let result = loop {
            let attempt = match self.shared.fault.get() {
                Some(error) => Err(error.clone()),
                None => self.commit(&changes),
            };
            match attempt {
                // Nothing was written, so it is safe to retry.
                Err(LogError::NoSpace { .. }) if !self.shared.closing.load(Ordering::Relaxed) => {
                    std::thread::sleep(RETRY)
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

    fn unsaved_committed(&self) -> Option<Position> {
        let committed = self.shared.index().committed;
        committed.filter(|committed| self.state.committed != Some(*committed))
    }

    /// Writes the changes in order as one frame, and syncs it.
    pub(super) fn commit(&mut self, batch: &[Work]) -> Result<(), LogError> {
        let begun = Instant::now();
        let committed = self.unsaved_committed();
        self.compose(batch, committed);
        let remaining_bytes = self.current.size - self.end as u64;
        if frame::size(self.buffer.len() - frame::HEAD) as u64 > remaining_bytes {
            // An upper bound for the frame in a new segment, where it also includes the log state.
            let wanted = BEGIN + frame::size(self.buffer.len()) + frame::HEAD * 16;
            self.current = self.next_segments.take(self.current.number + 1, wanted as u64)?;
            self.end = BEGIN;
            self.shared.segments().insert(self.current.number, self.current.clone());
            self.compose(batch, committed);
        }
        frame::seal(&mut self.buffer, self.next, self.current.salt);
        let place = Location { segment: self.current.number, offset: self.end as u64, size: self.buffer.len() };
        let written = self.current.file.write_at(place.offset, &self.buffer);
        written.map_err(|error| self.current.io("writing", &error))?;
        self.current.file.sync().map_err(|error| self.current.io("syncing", &error))?;
        self.end += self.buffer.len();
        self.next += 1;
        self.state.committed = committed.or(self.state.committed);
        self.note(batch, place);
        self.shared.sync_times.observe(begun.elapsed().as_secs_f64());
        if batch.iter().any(|work| matches!(work, Work::Purge(_))) {
            self.remove_purged();
        }
        Ok(())
    }

    /// Encodes the changes into the buffer, leaving space for the frame header.
    fn compose(&mut self, batch: &[Work], committed: Option<Position>) {
        let Self { buffer, state, .. } = self;
        buffer.clear();
        buffer.shrink_to(BUFFER);
        buffer.resize(frame::HEAD, 0);
        if self.end == BEGIN {
            item::put_state(buffer, state);
        }
        for work in batch {
            match work {
                Work::Append(entries) => {
                    for entry in entries {
                        item::put_entry(buffer, entry);
                    }
                }
                Work::Vote(vote) => item::put_vote(buffer, vote),
                Work::Truncate(from, before) => item::put_truncate(buffer, *from, *before),
                Work::Purge(upto) => item::put_purge(buffer, upto),
            }
        }
        if let Some(committed) = committed {
            item::put_committed(buffer, &committed);
        }
    }

    /// Updates the log state and the index after a batch has been synced.
    fn note(&mut self, batch: &[Work], place: Location) {
        let state = &mut self.state;
        let mut index = self.shared.index();
        for work in batch {
            match work {
                Work::Append(entries) => {
                    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { continue };
                    index.locations.add(first.position.index, last.position.index, place);
                    state.last = Some(last.position);
                }
                Work::Vote(vote) => state.vote = Some(*vote),
                Work::Truncate(from, before) => {
                    index.locations.truncate(*from);
                    state.last = *before;
                }
                Work::Purge(upto) => {
                    index.locations.purge(upto.index);
                    state.purged = Some(*upto);
                    if state.last.is_none_or(|last| last.index < upto.index) {
                        state.last = Some(*upto);
                    }
                }
            }
        }
        index.shrink(state.last.map_or(0, |last| last.index + 1));
    }

    /// Removes the segments that hold only purged entries.
    fn remove_purged(&self) {
        let oldest = self.shared.index().locations.oldest().unwrap_or(self.current.number).min(self.current.number);
        let mut segments = self.shared.segments();
        let kept = segments.split_off(&oldest);
        let gone = std::mem::replace(&mut *segments, kept);
        if !gone.is_empty() {
            self.next_segments.remove(gone.into_keys().collect());
        }
    }
}

fn drain(first: Job, queue: &mut mpsc::Receiver<Job>) -> Vec<Job> {
    let mut bytes = size(&first);
    let mut batch = vec![first];
    while bytes < BATCH_BYTES && batch.len() < BATCH_JOBS {
        let Ok(job) = queue.try_recv() else { break };
        bytes += size(&job);
        batch.push(job);
    }
    batch
}

fn size(job: &Job) -> usize {
    match &job.work {
        Work::Append(entries) => entries.iter().map(Entry::size).sum(),
        Work::Vote(_) | Work::Truncate(..) | Work::Purge(_) => 64,
    }
}
