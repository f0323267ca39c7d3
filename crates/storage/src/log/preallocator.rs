//! A background thread that preallocates the next segment while the current one fills up, and removes purged segments.
//!
//! A failed preallocation is retried until it succeeds. The writer waits only when it needs the segment. The thread
//! must never recreate a segment that holds data.

use super::LogError;
use super::disk::Disk;
use super::segment::{self, Segment, SegmentSizes};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::watch;

/// Delay before a failed preallocation is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The capacity of the request and result queues. Never reached, because the writer requests one segment at a time.
const QUEUE_CAPACITY: usize = 64;

/// A request from the writer to the preallocation thread.
enum Request {
    /// Preallocates a segment (number, size in bytes) ahead of time.
    Preallocate(u64, u64),
    /// Preallocates a segment (number, size in bytes) that the writer is waiting for, and reports a failure to it.
    PreallocateNow(u64, u64),
    /// Removes these segments, in order.
    Remove(Vec<u64>),
}

/// The writer's handle to the preallocation thread.
pub(super) struct Preallocator {
    sizes: SegmentSizes,
    /// The channel to the preallocation thread. `None` only during drop.
    requests: Option<SyncSender<Request>>,
    /// Receives each preallocated segment, or the error, from the preallocation thread.
    results: Receiver<Result<Arc<Segment>, LogError>>,
    /// A segment that was preallocated before the log was opened.
    existing: Option<Arc<Segment>>,
    thread: Option<JoinHandle<()>>,
}

impl Preallocator {
    /// Starts the thread, and preallocates the segment after `current` unless `existing` is that segment. `space_error`
    /// is set to the error while preallocation fails.
    pub(super) fn start(
        disk: Arc<dyn Disk>,
        dir: &Path,
        sizes: SegmentSizes,
        current: u64,
        existing: Option<Arc<Segment>>,
        space_error: watch::Sender<Option<LogError>>,
    ) -> Result<Self, LogError> {
        let (requests, request_receiver) = sync_channel(QUEUE_CAPACITY);
        let (result_sender, results) = sync_channel(QUEUE_CAPACITY);
        let preallocator_thread = PreallocatorThread {
            disk,
            dir: dir.to_owned(),
            space_error,
            result_sender,
            last_allocated: (current, u64::MAX),
            pending_retry: None,
        };
        let thread = std::thread::Builder::new()
            .name("raft-log-next".to_owned())
            .spawn(move || preallocator_thread.run(&request_receiver));
        let thread = thread.map_err(|error| LogError::Io {
            path: dir.to_owned(),
            operation: "starting a thread for",
            cause: error.to_string(),
        })?;
        let needs_segment = existing.is_none();
        let preallocator = Self { sizes, requests: Some(requests), results, existing, thread: Some(thread) };
        if needs_segment {
            preallocator.send(Request::Preallocate(current + 1, sizes.size(current + 1)));
        }
        Ok(preallocator)
    }

    fn send(&self, request: Request) {
        if let Some(requests) = &self.requests {
            // If the thread has exited, the writer notices when it waits for a result.
            let _ = requests.send(request);
        }
    }

    /// Returns segment `number` with a size of at least `min_size` bytes, and starts preallocating the following one.
    ///
    /// # Errors
    /// If the segment cannot be allocated now. Nothing has changed in that case, and the next call tries again.
    pub(super) fn take(&mut self, number: u64, min_size: u64) -> Result<Arc<Segment>, LogError> {
        let size = self.sizes.size(number).max(min_size.next_multiple_of(segment::FIRST_FRAME_OFFSET as u64));
        let mut next = self.existing.take().or_else(|| self.results.try_recv().ok()?.ok());
        loop {
            if let Some(segment) = next
                && segment.number == number
                && segment.size >= min_size
            {
                self.send(Request::Preallocate(number + 1, self.sizes.size(number + 1)));
                return Ok(segment);
            }
            self.send(Request::PreallocateNow(number, size));
            next = Some(self.results.recv().unwrap_or(Err(LogError::Closed))?);
        }
    }

    /// Removes segments in the background. `numbers` must be in ascending order.
    pub(super) fn remove(&self, numbers: Vec<u64>) {
        self.send(Request::Remove(numbers));
    }
}

impl Drop for Preallocator {
    /// Waits for the work in progress, which is at most one preallocation.
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that preallocates Raft log segments panicked");
        }
    }
}

/// The state of the background thread that preallocates and removes segments.
struct PreallocatorThread {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Publishes the error while preallocation fails, and `None` after it succeeds.
    space_error: watch::Sender<Option<LogError>>,
    result_sender: SyncSender<Result<Arc<Segment>, LogError>>,
    /// The number and size of the last segment passed to the writer. It may be in use, so it must not be recreated.
    last_allocated: (u64, u64),
    /// The number and size of a segment whose preallocation must be retried.
    pending_retry: Option<(u64, u64)>,
}

impl PreallocatorThread {
    fn run(mut self, request_receiver: &Receiver<Request>) {
        loop {
            let request = match self.pending_retry {
                Some(_) => request_receiver.recv_timeout(RETRY_DELAY),
                None => request_receiver.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            match (request, self.pending_retry) {
                (Ok(Request::Preallocate(number, size)), _) => drop(self.preallocate(number, size)),
                (Ok(Request::PreallocateNow(number, size)), _) => {
                    if let Err(error) = self.preallocate(number, size) {
                        let _ = self.result_sender.send(Err(error));
                    }
                }
                (Ok(Request::Remove(numbers)), _) => self.remove(&numbers),
                (Err(RecvTimeoutError::Timeout), Some((number, size))) => drop(self.preallocate(number, size)),
                (Err(RecvTimeoutError::Timeout), None) => (),
                (Err(RecvTimeoutError::Disconnected), _) => return,
            }
        }
    }

    /// Preallocates a segment and sends it to the writer, unless that was already done. A failure schedules a retry.
    fn preallocate(&mut self, number: u64, size: u64) -> Result<(), LogError> {
        let (last_number, last_size) = self.last_allocated;
        if number < last_number || (number == last_number && size <= last_size) {
            return Ok(());
        }
        match segment::preallocate(&*self.disk, &self.dir, number, size) {
            Ok(segment) => {
                if self.pending_retry.take().is_some() {
                    tracing::info!(segment = number, "preallocated the next Raft log segment after retrying");
                }
                self.last_allocated = (number, size);
                self.space_error.send_replace(None);
                let _ = self.result_sender.send(Ok(Arc::new(segment)));
                Ok(())
            }
            Err(error) => {
                if self.pending_retry.replace((number, size)).is_none() {
                    tracing::error!(%error, "failed to preallocate the next Raft log segment; retrying");
                }
                self.space_error.send_replace(Some(error.clone()));
                Err(error)
            }
        }
    }

    /// Removes the segments in order. Syncs after each removal, because a gap in the segment numbers would look like
    /// corruption after a power failure.
    fn remove(&self, numbers: &[u64]) {
        for number in numbers {
            let result = self.disk.remove(&segment::file_name(*number)).and_then(|()| self.disk.sync());
            if let Err(error) = result {
                // The removal is retried when the log is next opened.
                tracing::warn!(segment = number, %error, "failed to remove a purged Raft log segment");
                return;
            }
        }
    }
}
