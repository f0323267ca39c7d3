//! The jobs that control nodes have started on this worker. A job runs one handler and returns its output in parts.
//!
//! ```text
//! ask ─▶ Job: handler ── chunks ─▶ ResponseBuffer ─▶ part 0, part 1, …, last part
//! ```
//!
//! A handler blocks while its chunks are not consumed. A job ends when its response has been fetched, when it times
//! out, when it is stopped, or when the caller stops polling. A caller that has lost its session requests the same part
//! again. The table retains the ids of finished jobs, so that no job starts twice, or after it was reported as never
//! received. The parts of an `exec` job come from its guard, which the next worker process adopts on the first poll.

pub(super) mod outcomes;

use crate::background::Background;
use crate::tasks::ExecGuard;
use futures_util::future::BoxFuture;
use longshore_wire::job::{MIN_PART_BYTES, ResponsePart};
use longshore_wire::{Code, Failure, RequestId};
use std::collections::{HashMap, HashSet, VecDeque};
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// Limit for concurrent jobs. Each buffers at most one part and [`CHUNK_QUEUE_CAPACITY`] chunks.
const MAX_JOBS: usize = 512;
/// How many ids of finished jobs are retained.
const MAX_FINISHED_JOBS: usize = 16 * 1024;
/// How long the id of a finished job is retained.
const FINISHED_JOB_RETENTION: Duration = Duration::from_secs(600);
/// Chunks that a handler can write before it blocks.
const CHUNK_QUEUE_CAPACITY: usize = 16;
/// Upper bound for the part size that a caller requests.
const MAX_PART_BYTES: usize = 1024 * 1024;
/// Chunks that arrive within this time of the first go into the same part. Most commands write little and exit
/// immediately, so one part is usually enough.
const BATCH_WINDOW: Duration = Duration::from_millis(5);
/// How long a job waits for the next poll after the caller has lost its session or has received the last part.
const DEFAULT_RECONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Upper bound for the reconnect timeout of a long job. Finished jobs are not retained for much longer.
const MAX_RECONNECT_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a caller may take to request the next part after it has received one.
const NEXT_PART_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a job checks whether its caller has abandoned it.
const ABANDON_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The jobs of this worker process. A job is a request in progress whose response the caller polls for in numbered
/// parts.
pub(super) struct Jobs {
    /// Identifies this worker process; changes on every restart.
    boot_id: RequestId,
    background: Background,
    table: Mutex<JobTable>,
    /// Held during a job lookup, so that the guard process of an `exec` command that an earlier worker process started
    /// is adopted only once. Dropping a second handle would stop its command.
    adopt_lock: Mutex<()>,
}

/// The running jobs, and the ids of recently finished ones.
#[derive(Default)]
struct JobTable {
    jobs: HashMap<RequestId, Arc<Job>>,
    /// The ids of recently finished jobs, which must not start again.
    finished: HashSet<RequestId>,
    /// The ids in `finished`, each with the time at which its job finished, oldest first.
    finished_order: VecDeque<(Instant, RequestId)>,
    /// The highest id that was evicted from `finished`. An unknown job up to it may have run. Ids are ULIDs, so a new
    /// job's is normally higher.
    highest_evicted: Option<RequestId>,
}

/// The sink to which a handler writes its response.
pub(crate) struct JobOutput {
    pub(super) job_id: RequestId,
    chunks: mpsc::Sender<Chunk>,
}

/// One item that a handler sends to its job: output, an exec guard that takes over the response, or the result.
enum Chunk {
    /// The next bytes of the response.
    Bytes(Vec<u8>),
    /// The guard process of an `exec` command, which produces the response instead of the handler.
    Guard(ExecGuard),
    /// Ends the part, and is signalled when the caller requests the next one.
    Barrier(oneshot::Sender<()>),
    /// The handler has finished with this result.
    End(Result<(), Failure>),
}

impl JobOutput {
    /// Delegates the whole response and the timeout to the guard process that supervises an `exec` command. Must be
    /// called before anything is written.
    pub(super) async fn delegate_to_guard(&self, guard: ExecGuard) {
        let _ = self.chunks.send(Chunk::Guard(guard)).await;
    }

    /// Writes a chunk of at most [`MIN_PART_BYTES`] bytes, which is never split across parts. Waits while the queue is
    /// full.
    pub(crate) async fn write_chunk(&self, bytes: Vec<u8>) {
        assert!(bytes.len() <= MIN_PART_BYTES, "a chunk must fit into one part");
        // A closed channel needs no handling: if the caller has gone, the handler is about to be dropped.
        let _ = self.chunks.send(Chunk::Bytes(bytes)).await;
    }

    /// Waits until the caller has received everything written so far, and requests more.
    pub(super) async fn wait_for_next_poll(&self) -> Result<(), Failure> {
        let (barrier, passed) = oneshot::channel();
        let _ = self.chunks.send(Chunk::Barrier(barrier)).await;
        passed.await.map_err(|_| stopped_failure())
    }

    /// Writes bytes of any length.
    pub(crate) async fn write(&self, bytes: &[u8]) {
        for chunk in bytes.chunks(MIN_PART_BYTES) {
            self.write_chunk(chunk.to_vec()).await;
        }
    }
}

/// A running handler and its buffered response.
pub(super) struct Job {
    response: tokio::sync::Mutex<ResponseBuffer>,
    /// Tracks whether the caller is still polling for the response.
    caller: Mutex<CallerState>,
    /// Cancelled to stop the job.
    stop: CancellationToken,
}

/// Tracks whether the caller is still polling for the response.
struct CallerState {
    /// How long a caller that has lost its session may take to poll again.
    reconnect_timeout: Duration,
    /// The number of polls in flight. It can be two if a session was lost and the worker has not noticed yet.
    active_polls: usize,
    /// The job is abandoned if no poll arrives by this time.
    deadline: Instant,
    /// Whether the last part has been fetched.
    is_finished: bool,
}

impl CallerState {
    /// Whether the caller has no poll in flight and has missed the deadline for the next one.
    fn is_abandoned(&self, now: Instant) -> bool {
        self.active_polls == 0 && self.deadline <= now
    }
}

impl Jobs {
    pub(super) fn new(boot_id: RequestId, background: Background) -> Self {
        Self { boot_id, background, table: Mutex::default(), adopt_lock: Mutex::default() }
    }

    fn table(&self) -> MutexGuard<'_, JobTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a job with a time limit. A retry with the same id returns the job that is already running.
    ///
    /// # Errors
    /// [`Code::Busy`] if there are too many jobs; [`Code::Conflict`] if the job has finished, or was reported as never
    /// received.
    pub(super) fn start<F>(
        self: &Arc<Self>,
        id: RequestId,
        time_limit: Duration,
        work: impl FnOnce(JobOutput) -> F,
    ) -> Result<Arc<Job>, Failure>
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
        let job = {
            let mut table = self.table();
            if let Some(existing) = table.jobs.get(&id) {
                return Ok(Arc::clone(existing));
            }
            if id == RequestId::default() || table.finished.contains(&id) {
                return Err(Failure::unknown(
                    Code::Conflict,
                    format!("job {id} has already finished, or was reported as never received"),
                ));
            }
            table.ensure_capacity()?;
            let job = Arc::new(Job::new(chunks));
            table.jobs.insert(id, Arc::clone(&job));
            job
        };
        let jobs = Arc::clone(self);
        let spawned_job = Arc::clone(&job);
        // A job can outlive its handler by minutes. Boxed, the handler's large state is freed when it returns.
        let handler = Box::pin(work(JobOutput { job_id: id, chunks: sender.clone() }));
        let running = async move {
            spawned_job.run(time_limit, handler, sender).await;
            jobs.table().remove(id);
        };
        self.background.spawn_task(running);
        Ok(job)
    }

    /// Looks up a job. If there is none, returns the part that tells the caller whether it may have run.
    pub(super) fn find(self: &Arc<Self>, id: RequestId, boot_id: Option<RequestId>) -> Result<Arc<Job>, ResponsePart> {
        let _adopt_guard = self.adopt_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut table = self.table();
        if let Some(job) = table.jobs.get(&id) {
            return Ok(Arc::clone(job));
        }
        if let Some(guard) = ExecGuard::reconnect(id, self.background.stop.clone()) {
            drop(table);
            return self.adopt(id, guard).ok_or(ResponsePart::Forgotten);
        }
        if table.finished.contains(&id) || boot_id != Some(self.boot_id) || Some(id) <= table.highest_evicted {
            return Err(ResponsePart::Forgotten);
        }
        table.record_finished(id);
        Err(ResponsePart::NeverReceived)
    }

    /// Adopts a job that an earlier worker process started.
    fn adopt(self: &Arc<Self>, id: RequestId, guard: ExecGuard) -> Option<Arc<Job>> {
        let work = move |output: JobOutput| {
            // The queue is empty, so this succeeds. The guard must be queued before the first part is requested.
            let _ = output.chunks.try_send(Chunk::Guard(guard));
            async { Ok(()) }
        };
        self.start(id, DEFAULT_RECONNECT_TIMEOUT, work).ok()
    }

    /// Stops a job. If it has not arrived yet, it is rejected when it does.
    pub(super) fn stop(&self, id: RequestId) {
        let mut table = self.table();
        match table.jobs.get(&id) {
            Some(job) => job.stop.cancel(),
            None => {
                drop(ExecGuard::reconnect(id, self.background.stop.clone()));
                table.record_finished(id);
            }
        }
    }
}

impl JobTable {
    /// If the table is full, evicts a job whose response has been fetched.
    fn ensure_capacity(&mut self) -> Result<(), Failure> {
        if self.jobs.len() < MAX_JOBS {
            return Ok(());
        }
        let Some(finished_id) = self.jobs.iter().find(|(_, job)| job.caller().is_finished).map(|(id, _)| *id) else {
            let message = format!("this worker is already handling {MAX_JOBS} requests; try again later");
            return Err(Failure::new(Code::Busy, message));
        };
        self.remove(finished_id);
        Ok(())
    }

    fn remove(&mut self, id: RequestId) {
        if let Some(job) = self.jobs.remove(&id) {
            job.stop.cancel();
            self.record_finished(id);
        }
    }

    /// Records the id of a finished job, and evicts the ids that exceed the retention time or the count limit.
    fn record_finished(&mut self, id: RequestId) {
        if self.finished.insert(id) {
            self.finished_order.push_back((Instant::now(), id));
        }
        while let Some((finished_at, oldest)) = self.finished_order.front().copied() {
            let is_expired = finished_at.elapsed() > FINISHED_JOB_RETENTION;
            if !is_expired && self.finished.len() <= MAX_FINISHED_JOBS {
                return;
            }
            self.highest_evicted = self.highest_evicted.max(Some(oldest));
            self.finished.remove(&oldest);
            self.finished_order.pop_front();
        }
    }
}

impl Job {
    fn new(chunks: mpsc::Receiver<Chunk>) -> Self {
        let caller = CallerState {
            reconnect_timeout: DEFAULT_RECONNECT_TIMEOUT,
            active_polls: 0,
            deadline: Instant::now() + DEFAULT_RECONNECT_TIMEOUT,
            is_finished: false,
        };
        Self {
            response: tokio::sync::Mutex::new(ResponseBuffer {
                chunks,
                buffered: Vec::new(),
                overflow_chunk: None,
                result: None,
                last_part: None,
                guard: None,
            }),
            caller: Mutex::new(caller),
            stop: CancellationToken::new(),
        }
    }

    /// Locks the state that tracks the caller's polls.
    fn caller(&self) -> MutexGuard<'_, CallerState> {
        self.caller.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Extends the time that the caller may take to poll again after losing its session.
    pub(super) fn set_reconnect_timeout(&self, reconnect_timeout: Duration) {
        let mut caller = self.caller();
        caller.reconnect_timeout = reconnect_timeout.clamp(DEFAULT_RECONNECT_TIMEOUT, MAX_RECONNECT_TIMEOUT);
    }

    /// Runs the handler, and returns only when the job is stopped or abandoned.
    async fn run(
        &self,
        time_limit: Duration,
        work: BoxFuture<'static, Result<(), Failure>>,
        sender: mpsc::Sender<Chunk>,
    ) {
        let run_handler = async {
            let timed_out = |_| {
                let message = format!("the request timed out after {} s and was stopped", time_limit.as_secs_f32());
                Err(Failure::unknown(Code::Timeout, message))
            };
            let result = timeout(time_limit, work).await.unwrap_or_else(timed_out);
            let _ = sender.send(Chunk::End(result)).await;
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {}
            () = self.abandoned() => {}
            () = run_handler => {}
        }
    }

    /// Resolves when the caller has not polled for too long.
    async fn abandoned(&self) {
        loop {
            sleep(ABANDON_CHECK_INTERVAL).await;
            if self.caller().is_abandoned(Instant::now()) {
                return;
            }
        }
    }

    /// Waits for the part with this number, which must be the next part or a retry of the previous one.
    pub(super) async fn part(&self, number: u32, max_bytes: u32) -> ResponsePart {
        let mut poll = PollGuard::new(self);
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX).clamp(MIN_PART_BYTES, MAX_PART_BYTES);
        let part =
            self.stop.run_until_cancelled(async { self.response.lock().await.part(number, max_bytes).await }).await;
        let part = part.unwrap_or_else(|| ResponsePart::Failed(stopped_failure()));
        poll.is_finished = !matches!(part, ResponsePart::More(_));
        // The last part is retained for the whole reconnect timeout, because it may have been sent over a dead link.
        if !poll.is_finished {
            poll.next_poll_timeout = poll.next_poll_timeout.max(NEXT_PART_TIMEOUT);
        }
        part
    }
}

/// Counts a poll as in flight until it is dropped, and then sets the deadline for the next one.
struct PollGuard<'a> {
    job: &'a Job,
    /// How long the caller may take to poll again after this poll has ended.
    next_poll_timeout: Duration,
    /// Whether this poll has returned the last part of the response.
    is_finished: bool,
}

impl<'a> PollGuard<'a> {
    fn new(job: &'a Job) -> Self {
        let mut caller = job.caller();
        caller.active_polls += 1;
        Self { job, next_poll_timeout: caller.reconnect_timeout, is_finished: false }
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        let mut caller = self.job.caller();
        caller.active_polls -= 1;
        caller.deadline = Instant::now() + self.next_poll_timeout;
        caller.is_finished |= self.is_finished;
    }
}

/// Assembles a job's chunks into numbered parts.
struct ResponseBuffer {
    chunks: mpsc::Receiver<Chunk>,
    /// Bytes received from the handler but not yet returned in a part.
    buffered: Vec<u8>,
    /// The first chunk of the next part.
    overflow_chunk: Option<Chunk>,
    /// The handler's result. `None` while the handler is running.
    result: Option<Result<(), Failure>>,
    /// The most recently returned part and its number, retained for retries.
    last_part: Option<(u32, ResponsePart)>,
    /// If set, this process, which supervises an `exec` command, produces the response parts instead of the handler.
    guard: Option<ExecGuard>,
}

impl ResponseBuffer {
    /// Waits for the response part with this number. A repeated number returns the previous part again.
    async fn part(&mut self, number: u32, max_bytes: usize) -> ResponsePart {
        let next = match &self.last_part {
            Some((last, part)) if *last == number => return part.clone(),
            Some((last, _)) => last + 1,
            None => 0,
        };
        // An adopted job can start at any part number.
        if number == next || (self.last_part.is_none() && !self.chunks.is_empty()) {
            self.fill_buffer(max_bytes).await;
        }
        if let Some(guard) = &self.guard {
            let part = guard.read_part(number, max_bytes).await;
            if matches!(part, ResponsePart::Last(_) | ResponsePart::Failed(_)) {
                // Dropping the handle lets the guard exit. A retry is served from `last_part`.
                self.guard = None;
                self.last_part = Some((number, part.clone()));
            }
            return part;
        }
        if number != next {
            return ResponsePart::Forgotten;
        }
        let bytes = std::mem::take(&mut self.buffered);
        let part = match &self.result {
            Some(Ok(())) => ResponsePart::Last(bytes),
            Some(Err(failure)) if bytes.is_empty() => ResponsePart::Failed(failure.clone()),
            // A failure is returned only after all output.
            Some(Err(_)) | None => ResponsePart::More(bytes),
        };
        self.last_part = Some((number, part.clone()));
        part
    }

    /// Receives chunks until the part is full or the batch window closes. Cancel-safe: received chunks stay buffered.
    async fn fill_buffer(&mut self, max_bytes: usize) {
        match self.overflow_chunk.take() {
            Some(Chunk::Bytes(bytes)) => self.buffered.extend_from_slice(&bytes),
            Some(Chunk::Barrier(barrier)) => _ = barrier.send(()),
            _ => {}
        }
        let mut batch_deadline = None;
        while self.result.is_none() && self.overflow_chunk.is_none() && self.guard.is_none() {
            let chunk = if self.buffered.is_empty() {
                self.chunks.recv().await
            } else {
                let deadline = *batch_deadline.get_or_insert_with(|| Instant::now() + BATCH_WINDOW);
                match timeout_at(deadline, self.chunks.recv()).await {
                    Ok(chunk) => chunk,
                    Err(_) => return,
                }
            };
            match chunk {
                Some(Chunk::Bytes(bytes)) if self.buffered.len() + bytes.len() > max_bytes => {
                    self.overflow_chunk = Some(Chunk::Bytes(bytes))
                }
                Some(Chunk::Bytes(bytes)) => self.buffered.extend_from_slice(&bytes),
                Some(Chunk::Barrier(barrier)) if self.buffered.is_empty() => _ = barrier.send(()),
                Some(barrier @ Chunk::Barrier(_)) => self.overflow_chunk = Some(barrier),
                Some(Chunk::Guard(guard)) => self.guard = Some(guard),
                Some(Chunk::End(result)) => self.result = Some(result),
                None => self.result = Some(Err(stopped_failure())),
            }
        }
    }
}

fn stopped_failure() -> Failure {
    Failure::unknown(Code::Unavailable, "the job was stopped")
}

#[cfg(test)]
mod tests;
