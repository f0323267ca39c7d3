//! A background thread that preallocates the next segment while the current one fills up, and removes purged segments.
//!
//! A failed preallocation is retried until it succeeds. The writer waits only when it needs the segment. The thread
//! must never recreate a segment that holds data.

use super::LogError;
use super::disk::Disk;
use super::segment::{self, Growth, Segment};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::watch;

/// Delay before a failed preallocation is retried.
const RETRY: Duration = Duration::from_secs(1);
/// Never reached in practice, because the writer requests one segment at a time.
const QUEUE: usize = 64;

enum Task {
    /// Preallocates a segment (number, size in bytes) ahead of time.
    Prepare(u64, u64),
    /// Like the above, but the writer is waiting for the segment, so a failure is reported to it.
    PrepareNow(u64, u64),
    /// Removes these segments, in order.
    Remove(Vec<u64>),
}

/// The writer's handle to the preallocation thread.
pub(super) struct NextSegments {
    growth: Growth,
    /// `None` only during drop.
    tasks: Option<SyncSender<Task>>,
    prepared: Receiver<Result<Arc<Segment>, LogError>>,
    /// A segment that was preallocated before the log was opened.
    found: Option<Arc<Segment>>,
    thread: Option<JoinHandle<()>>,
}

impl NextSegments {
    /// Starts the thread, and preallocates the segment after `current` unless `existing` is that segment. `space_error`
    /// is set to the error while preallocation fails.
    pub(super) fn start(
        disk: Arc<dyn Disk>,
        folder: &Path,
        growth: Growth,
        current: u64,
        found: Option<Arc<Segment>>,
        space: watch::Sender<Option<LogError>>,
    ) -> Result<Self, LogError> {
        let (tasks, todo) = sync_channel(QUEUE);
        let (give, prepared) = sync_channel(QUEUE);
        let helper = Helper { disk, folder: folder.to_owned(), space, give, made: (current, u64::MAX), failed: None };
        let thread = std::thread::Builder::new().name("raft-log-next".to_owned()).spawn(move || helper.run(&todo));
        let thread = thread.map_err(|error| LogError::Io {
            path: folder.to_owned(),
            operation: "starting a thread for",
            cause: error.to_string(),
        })?;
        let ahead = found.is_none();
        let next_segments = Self { growth, tasks: Some(tasks), prepared, found, thread: Some(thread) };
        if ahead {
            next_segments.tell(Task::Prepare(current + 1, growth.size(current + 1)));
        }
        Ok(next_segments)
    }

    fn tell(&self, task: Task) {
        if let Some(tasks) = &self.tasks {
            // If the thread has exited, the writer notices when it waits for a result.
            let _ = tasks.send(task);
        }
    }

    /// Returns segment `number` with a size of at least `min_size` bytes, and starts preallocating the following one.
    ///
    /// # Errors
    /// If the segment cannot be allocated now. Nothing has changed in that case, and the next call tries again.
    pub(super) fn take(&mut self, number: u64, wanted: u64) -> Result<Arc<Segment>, LogError> {
        let size = self.growth.size(number).max(wanted.next_multiple_of(segment::BEGIN as u64));
        let mut next = self.found.take().or_else(|| self.prepared.try_recv().ok()?.ok());
        loop {
            if let Some(segment) = next
                && segment.number == number
                && segment.size >= wanted
            {
                self.tell(Task::Prepare(number + 1, self.growth.size(number + 1)));
                return Ok(segment);
            }
            self.tell(Task::PrepareNow(number, size));
            next = Some(self.prepared.recv().unwrap_or(Err(LogError::Closed))?);
        }
    }

    /// Removes segments in the background. `numbers` must be in ascending order.
    pub(super) fn remove(&self, numbers: Vec<u64>) {
        self.tell(Task::Remove(numbers));
    }
}

impl Drop for NextSegments {
    /// Waits for the work in progress, which is at most one preallocation.
    fn drop(&mut self) {
        self.tasks = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that preallocates Raft log segments panicked");
        }
    }
}

struct Helper {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    space: watch::Sender<Option<LogError>>,
    give: SyncSender<Result<Arc<Segment>, LogError>>,
    /// The number and size of the last segment passed to the writer. It may be in use, so it must not be recreated.
    made: (u64, u64),
    /// The number and size of a segment whose preallocation must be retried.
    failed: Option<(u64, u64)>,
}

impl Helper {
    fn run(mut self, todo: &Receiver<Task>) {
        loop {
            let task = match self.failed {
                Some(_) => todo.recv_timeout(RETRY),
                None => todo.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match (task, self.failed) {
                (Ok(Task::Prepare(number, size)), _) => drop(self.prepare(number, size)),
                (Ok(Task::PrepareNow(number, size)), _) => {
                    if let Err(error) = self.prepare(number, size) {
                        let _ = self.give.send(Err(error));
                    }
                }
                (Ok(Task::Remove(numbers)), _) => self.remove(&numbers),
                (Err(RecvTimeoutError::Timeout), Some((number, size))) => drop(self.prepare(number, size)),
                (Err(RecvTimeoutError::Timeout), None) => (),
                (Err(RecvTimeoutError::Disconnected), _) => return,
            }
        }
    }

    fn prepare(&mut self, number: u64, size: u64) -> Result<(), LogError> {
        let (last_number, last_size) = self.made;
        if number < last_number || (number == last_number && size <= last_size) {
            return Ok(());
        }
        match segment::prepare(&*self.disk, &self.folder, number, size) {
            Ok(segment) => {
                if self.failed.take().is_some() {
                    tracing::info!(segment = number, "preallocated the next Raft log segment after retrying");
                }
                self.made = (number, size);
                self.space.send_replace(None);
                let _ = self.give.send(Ok(Arc::new(segment)));
                Ok(())
            }
            Err(error) => {
                if self.failed.replace((number, size)).is_none() {
                    tracing::error!(%error, "failed to preallocate the next Raft log segment; retrying");
                }
                self.space.send_replace(Some(error.clone()));
                Err(error)
            }
        }
    }

    /// Syncs after each removal, because a gap in the segment numbers would look like corruption after a power failure.
    fn remove(&self, numbers: &[u64]) {
        for number in numbers {
            let gone = self.disk.remove(&segment::name(*number)).and_then(|()| self.disk.sync());
            if let Err(error) = gone {
                // The removal is retried when the log is next opened.
                tracing::warn!(segment = number, %error, "failed to remove a purged Raft log segment");
                return;
            }
        }
    }
}
