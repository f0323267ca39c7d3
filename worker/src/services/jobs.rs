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
use longshore_wire::ask::{MIN_PART, Part};
use longshore_wire::{Code, Failure, RequestId};
use std::collections::{HashMap, HashSet, VecDeque};
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

/// Limit for concurrent jobs. Each buffers at most one part and [`QUEUE`] chunks.
const MAX_JOBS: usize = 512;
/// How many ids of finished jobs are retained, and for how long. No caller polls later than that, because callers give
/// up on an unreachable worker sooner.
const MAX_PAST: usize = 16 * 1024;
const KEEP_PAST: Duration = Duration::from_secs(600);
/// Chunks that a handler can write before it blocks.
const QUEUE: usize = 16;
/// Upper bound for the part size that a caller requests.
const MAX_PART: usize = 1024 * 1024;
/// Chunks that arrive within this time of the first go into the same part. Most commands write little and exit
/// immediately, so one part is usually enough.
const GATHER: Duration = Duration::from_millis(5);
/// How long a job waits for the next poll after the caller has lost its session or has received the last part.
const AWAY: Duration = Duration::from_secs(15);
/// Upper bound for the reconnect timeout of a long job. Finished jobs are not retained for much longer.
const LONGEST_AWAY: Duration = Duration::from_secs(300);
/// How long a caller may take to request the next part after it has received one.
const SLOW: Duration = Duration::from_secs(60);
/// How often a job checks whether its caller has abandoned it.
const CHECK: Duration = Duration::from_secs(3);

/// The jobs of this worker process.
pub(super) struct Jobs {
    boot: RequestId,
    background: Background,
    table: Mutex<Table>,
    /// Held during a job lookup, so that a guard is adopted only once. Dropping a second handle would stop its command.
    adopting: Mutex<()>,
}

#[derive(Default)]
struct Table {
    jobs: HashMap<RequestId, Arc<Job>>,
    past: HashSet<RequestId>,
    oldest_first: VecDeque<(Instant, RequestId)>,
    /// When an id was last evicted from `finished` before its retention had expired.
    forgot: Option<Instant>,
}

/// The sink to which a handler writes its response.
pub(crate) struct Output {
    pub(super) job: RequestId,
    pieces: mpsc::Sender<Piece>,
}

enum Piece {
    Bytes(Vec<u8>),
    Guard(ExecGuard),
    End(Result<(), Failure>),
}

impl Output {
    /// Delegates the whole response and the timeout to a guard. Must be called before anything is written.
    pub(super) async fn hand_over(&self, guard: ExecGuard) {
        let _ = self.pieces.send(Piece::Guard(guard)).await;
    }

    /// Writes a chunk of at most [`MIN_PART`] bytes, which is never split across parts. Waits while the queue is full.
    pub(crate) async fn piece(&self, bytes: Vec<u8>) {
        debug_assert!(bytes.len() <= MIN_PART);
        // A closed channel needs no handling: if the caller has gone, the handler is about to be dropped.
        let _ = self.pieces.send(Piece::Bytes(bytes)).await;
    }

    /// Writes bytes of any length.
    pub(crate) async fn write(&self, bytes: &[u8]) {
        for piece in bytes.chunks(MIN_PART) {
            self.piece(piece.to_vec()).await;
        }
    }
}

/// A running handler and its buffered response.
pub(super) struct Job {
    answer: tokio::sync::Mutex<Answer>,
    interest: Mutex<Interest>,
    stop: CancellationToken,
}

/// Tracks whether the caller is still polling for the response.
struct Interest {
    /// How long a caller that has lost its session may take to poll again.
    away: Duration,
    /// The number of polls in flight. It can be two if a session was lost and the worker has not noticed yet.
    waiting: usize,
    /// The job is abandoned if no poll arrives by this time.
    until: Instant,
    /// Whether the last part has been fetched.
    is_over: bool,
}

impl Interest {
    fn is_lost(&self, now: Instant) -> bool {
        self.waiting == 0 && self.until <= now
    }
}

impl Jobs {
    pub(super) fn new(boot: RequestId, background: Background) -> Self {
        Self { boot, background, table: Mutex::default(), adopting: Mutex::default() }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a job with a time limit. A retry with the same id returns the job that is already running.
    ///
    /// # Errors
    /// [`Code::Busy`] if there are too many jobs; [`Code::Conflict`] if the job has finished, or was reported as never
    /// received.
    pub(super) fn begin<F>(
        self: &Arc<Self>,
        id: RequestId,
        limit: Duration,
        work: impl FnOnce(Output) -> F,
    ) -> Result<Arc<Job>, Failure>
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let (sender, pieces) = mpsc::channel(QUEUE);
        let job = {
            let mut table = self.table();
            if let Some(known) = table.jobs.get(&id) {
                return Ok(Arc::clone(known));
            }
            if id == RequestId::default() || table.past.contains(&id) {
                return Err(Failure::unknown(
                    Code::Conflict,
                    format!("job {id} has already finished, or was reported as never received"),
                ));
            }
            table.make_room()?;
            let job = Arc::new(Job::new(pieces));
            table.jobs.insert(id, Arc::clone(&job));
            job
        };
        let jobs = Arc::clone(self);
        let spawned_job = Arc::clone(&job);
        let handler = work(Output { job: id, pieces: sender.clone() });
        let running = async move {
            spawned_job.run(limit, handler, sender).await;
            jobs.table().end(id);
        };
        self.background.tracker.spawn(self.background.stop.clone().run_until_cancelled_owned(running));
        Ok(job)
    }

    /// Looks up a job. If there is none, returns the part that tells the caller whether it may have run.
    pub(super) fn find(self: &Arc<Self>, id: RequestId, boot: Option<RequestId>) -> Result<Arc<Job>, Part> {
        let _adopt_guard = self.adopting.lock().unwrap_or_else(PoisonError::into_inner);
        let mut table = self.table();
        if let Some(job) = table.jobs.get(&id) {
            return Ok(Arc::clone(job));
        }
        if let Some(guard) = ExecGuard::find(id, self.background.stop.clone()) {
            drop(table);
            return self.adopt(id, guard).ok_or(Part::Forgotten);
        }
        let remembers_all = table.forgot.is_none_or(|forgot| forgot.elapsed() > KEEP_PAST);
        if table.past.contains(&id) || boot != Some(self.boot) || !remembers_all {
            return Err(Part::Forgotten);
        }
        table.remember(id);
        Err(Part::NeverAsked)
    }

    /// Adopts a job that an earlier worker process started.
    fn adopt(self: &Arc<Self>, id: RequestId, guard: ExecGuard) -> Option<Arc<Job>> {
        let work = move |output: Output| {
            // The queue is empty, so this succeeds. The guard must be queued before the first part is requested.
            let _ = output.pieces.try_send(Piece::Guard(guard));
            async { Ok(()) }
        };
        self.begin(id, AWAY, work).ok()
    }

    /// Stops a job. If it has not arrived yet, it is rejected when it does.
    pub(super) fn stop(&self, id: RequestId) {
        let mut table = self.table();
        match table.jobs.get(&id) {
            Some(job) => job.stop.cancel(),
            None => {
                drop(ExecGuard::find(id, self.background.stop.clone()));
                table.remember(id);
            }
        }
    }
}

impl Table {
    /// If the table is full, evicts a job whose response has been fetched.
    fn make_room(&mut self) -> Result<(), Failure> {
        if self.jobs.len() < MAX_JOBS {
            return Ok(());
        }
        let Some(over) = self.jobs.iter().find(|(_, job)| job.interest().is_over).map(|(id, _)| *id) else {
            let message = format!("this worker is already handling {MAX_JOBS} requests; try again later");
            return Err(Failure::new(Code::Busy, message));
        };
        self.end(over);
        Ok(())
    }

    fn end(&mut self, id: RequestId) {
        if let Some(job) = self.jobs.remove(&id) {
            job.stop.cancel();
            self.remember(id);
        }
    }

    fn remember(&mut self, id: RequestId) {
        if self.past.insert(id) {
            self.oldest_first.push_back((Instant::now(), id));
        }
        while let Some((since, oldest)) = self.oldest_first.front().copied() {
            let is_old = since.elapsed() > KEEP_PAST;
            if !is_old && self.past.len() <= MAX_PAST {
                return;
            }
            if !is_old {
                self.forgot = Some(Instant::now());
            }
            self.past.remove(&oldest);
            self.oldest_first.pop_front();
        }
    }
}

impl Job {
    fn new(pieces: mpsc::Receiver<Piece>) -> Self {
        let interest = Interest { away: AWAY, waiting: 0, until: Instant::now() + AWAY, is_over: false };
        Self {
            answer: tokio::sync::Mutex::new(Answer {
                pieces,
                gathered: Vec::new(),
                next: None,
                end: None,
                given: None,
                guard: None,
            }),
            interest: Mutex::new(interest),
            stop: CancellationToken::new(),
        }
    }

    fn interest(&self) -> MutexGuard<'_, Interest> {
        self.interest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Extends the time that the caller may take to poll again after losing its session.
    pub(super) fn allow_away(&self, away: Duration) {
        let mut interest = self.interest();
        interest.away = away.clamp(AWAY, LONGEST_AWAY);
    }

    /// Runs the handler, and returns only when the job is stopped or abandoned.
    async fn run(&self, limit: Duration, work: impl Future<Output = Result<(), Failure>>, sender: mpsc::Sender<Piece>) {
        let working = async {
            let late = |_| {
                let message = format!("the request timed out after {} s and was stopped", limit.as_secs_f32());
                Err(Failure::unknown(Code::Timeout, message))
            };
            let result = timeout(limit, work).await.unwrap_or_else(late);
            let _ = sender.send(Piece::End(result)).await;
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {}
            () = self.abandoned() => {}
            () = working => {}
        }
    }

    /// Resolves when the caller has not polled for too long.
    async fn abandoned(&self) {
        loop {
            sleep(CHECK).await;
            if self.interest().is_lost(Instant::now()) {
                return;
            }
        }
    }

    /// Waits for the part with this number, which must be the next part or a retry of the previous one.
    pub(super) async fn part(&self, number: u32, most: u32) -> Part {
        let mut waiting = Waiting::new(self);
        let most = usize::try_from(most).unwrap_or(usize::MAX).clamp(MIN_PART, MAX_PART);
        let part = self.stop.run_until_cancelled(async { self.answer.lock().await.part(number, most).await }).await;
        let part = part.unwrap_or_else(|| Part::Failed(stopped()));
        waiting.patience = if matches!(part, Part::More(_)) { waiting.patience.max(SLOW) } else { AWAY };
        waiting.is_over = !matches!(part, Part::More(_));
        part
    }
}

/// Counts a poll as in flight until it is dropped, and then sets the deadline for the next one.
struct Waiting<'a> {
    job: &'a Job,
    patience: Duration,
    is_over: bool,
}

impl<'a> Waiting<'a> {
    fn new(job: &'a Job) -> Self {
        let mut interest = job.interest();
        interest.waiting += 1;
        Self { job, patience: interest.away, is_over: false }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut interest = self.job.interest();
        interest.waiting -= 1;
        interest.until = Instant::now() + self.patience;
        interest.is_over |= self.is_over;
    }
}

/// Assembles a job's chunks into numbered parts.
struct Answer {
    pieces: mpsc::Receiver<Piece>,
    /// Bytes received from the handler but not yet returned in a part.
    gathered: Vec<u8>,
    /// The first chunk of the next part.
    next: Option<Vec<u8>>,
    end: Option<Result<(), Failure>>,
    /// The most recently returned part and its number, retained for retries.
    given: Option<(u32, Part)>,
    /// If set, the guard produces the parts instead of the handler.
    guard: Option<ExecGuard>,
}

impl Answer {
    async fn part(&mut self, number: u32, most: usize) -> Part {
        let next = match &self.given {
            Some((last, part)) if *last == number => return part.clone(),
            Some((last, _)) => last + 1,
            None => 0,
        };
        // An adopted job can start at any part number.
        if number == next || (self.given.is_none() && !self.pieces.is_empty()) {
            self.gather(most).await;
        }
        if let Some(guard) = &self.guard {
            let part = guard.part(number, most).await;
            if matches!(part, Part::Last(_) | Part::Failed(_)) {
                // Dropping the handle lets the guard exit. A retry is served from `last_part`.
                self.guard = None;
                self.given = Some((number, part.clone()));
            }
            return part;
        }
        if number != next {
            return Part::Forgotten;
        }
        let bytes = std::mem::take(&mut self.gathered);
        let part = match &self.end {
            Some(Ok(())) => Part::Last(bytes),
            Some(Err(failure)) if bytes.is_empty() => Part::Failed(failure.clone()),
            // A failure is returned only after all output.
            Some(Err(_)) | None => Part::More(bytes),
        };
        self.given = Some((number, part.clone()));
        part
    }

    /// Receives chunks until the part is full or the batch window closes. Cancel-safe: received chunks stay buffered.
    async fn gather(&mut self, most: usize) {
        if let Some(next) = self.next.take() {
            self.gathered.extend_from_slice(&next);
        }
        let mut batch_deadline = None;
        while self.end.is_none() && self.next.is_none() && self.guard.is_none() {
            let piece = if self.gathered.is_empty() {
                self.pieces.recv().await
            } else {
                let deadline = *batch_deadline.get_or_insert_with(|| Instant::now() + GATHER);
                match timeout_at(deadline, self.pieces.recv()).await {
                    Ok(piece) => piece,
                    Err(_) => return,
                }
            };
            match piece {
                Some(Piece::Bytes(bytes)) if self.gathered.len() + bytes.len() > most => self.next = Some(bytes),
                Some(Piece::Bytes(bytes)) => self.gathered.extend_from_slice(&bytes),
                Some(Piece::Guard(guard)) => self.guard = Some(guard),
                Some(Piece::End(result)) => self.end = Some(result),
                None => self.end = Some(Err(stopped())),
            }
        }
    }
}

fn stopped() -> Failure {
    Failure::unknown(Code::Unavailable, "the job was stopped")
}

#[cfg(test)]
mod tests;
