//! The jobs that control nodes have given to this worker's services, and their answers in parts.
//!
//! ```text
//! ask ─▶ Job: service ── pieces ─▶ Answer ─▶ part 0, part 1, …, the last one
//! ```
//!
//! A service waits while nobody takes its pieces. A job ends when its answer was taken, when its time is over, when it is told to
//! stop, or when nobody has asked for its answer for a while. An asker that has lost its session comes back for the same part.
//! The table remembers jobs that are over: none is ever begun twice, or after it was reported as never asked.
//! The parts of an `exec` job come from its guard, which the next worker process adopts when it is asked for them.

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

/// Jobs at a time; each keeps at most a part and [`QUEUE`] pieces.
const MAX_JOBS: usize = 512;
/// Jobs that are remembered after their end, and for how long. Nobody asks later: a way to a worker is not searched for so long.
const MAX_PAST: usize = 16 * 1024;
const KEEP_PAST: Duration = Duration::from_secs(600);
/// Pieces that wait to be taken.
const QUEUE: usize = 16;
/// Largest part, whatever the asker wants.
const MAX_PART: usize = 1024 * 1024;
/// After the first piece of a part, others within this time go with it: most programs write little and end at once.
const GATHER: Duration = Duration::from_millis(5);
/// An asker that has lost its session, or that has got the last part, comes back within this time.
const AWAY: Duration = Duration::from_secs(15);
/// The most that a long job allows. Jobs are not remembered for much longer.
const LONGEST_AWAY: Duration = Duration::from_secs(300);
/// An asker that has got a part needs this time at most before it takes the next one.
const SLOW: Duration = Duration::from_secs(60);
/// How often that is checked.
const CHECK: Duration = Duration::from_secs(3);

/// The jobs of this start of the worker.
pub(super) struct Jobs {
    boot: RequestId,
    background: Background,
    table: Mutex<Table>,
    /// Held while a job is looked up: a second handle to a guard would stop its command when dropped.
    adopting: Mutex<()>,
}

#[derive(Default)]
struct Table {
    jobs: HashMap<RequestId, Arc<Job>>,
    past: HashSet<RequestId>,
    oldest_first: VecDeque<(Instant, RequestId)>,
    /// When a job was forgotten before its time.
    forgot: Option<Instant>,
}

/// Where a service writes its answer.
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
    /// Leaves the whole answer, and the timeout, to a guard. Nothing may have been written.
    pub(super) async fn hand_over(&self, guard: ExecGuard) {
        let _ = self.pieces.send(Piece::Guard(guard)).await;
    }

    /// Writes a piece that stays whole: at most [`MIN_PART`] bytes. Waits while the asker does not take it.
    pub(crate) async fn piece(&self, bytes: Vec<u8>) {
        debug_assert!(bytes.len() <= MIN_PART);
        // When nobody asks any more, the service is dropped.
        let _ = self.pieces.send(Piece::Bytes(bytes)).await;
    }

    /// Writes bytes of any length.
    pub(crate) async fn write(&self, bytes: &[u8]) {
        for piece in bytes.chunks(MIN_PART) {
            self.piece(piece.to_vec()).await;
        }
    }
}

/// One job.
pub(super) struct Job {
    answer: tokio::sync::Mutex<Answer>,
    interest: Mutex<Interest>,
    stop: CancellationToken,
}

/// Whether somebody still wants the answer.
struct Interest {
    /// How long an asker that has lost its session may take to come back.
    away: Duration,
    /// How many wait for a part now: two, when a session was lost and the worker has not noticed yet.
    waiting: usize,
    /// Until when the asker may come back.
    until: Instant,
    /// Whether the last part was taken.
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

    /// Begins a job that may take so long. A repeat finds the job that runs already.
    ///
    /// # Errors
    /// [`Code::Busy`] when there are too many; [`Code::Conflict`] when it is over, or was reported as never asked.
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
                    format!("job {id} is over, or was reported as never asked"),
                ));
            }
            table.make_room()?;
            let job = Arc::new(Job::new(pieces));
            table.jobs.insert(id, Arc::clone(&job));
            job
        };
        let (jobs, own, working) =
            (Arc::clone(self), Arc::clone(&job), work(Output { job: id, pieces: sender.clone() }));
        let running = async move {
            own.run(limit, working, sender).await;
            jobs.table().end(id);
        };
        self.background.tracker.spawn(self.background.stop.clone().run_until_cancelled_owned(running));
        Ok(job)
    }

    /// The job with this id; without one, what its asker must know.
    pub(super) fn find(self: &Arc<Self>, id: RequestId, boot: Option<RequestId>) -> Result<Arc<Job>, Part> {
        let _adopting = self.adopting.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Continues the job of an earlier worker process.
    fn adopt(self: &Arc<Self>, id: RequestId, guard: ExecGuard) -> Option<Arc<Job>> {
        let work = move |output: Output| {
            // The queue is empty, and the guard must be in it before a part is asked for.
            let _ = output.pieces.try_send(Piece::Guard(guard));
            async { Ok(()) }
        };
        self.begin(id, AWAY, work).ok()
    }

    /// Ends a job. One that arrives later is refused.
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
    /// Drops a job whose answer was taken, if there are too many.
    fn make_room(&mut self) -> Result<(), Failure> {
        if self.jobs.len() < MAX_JOBS {
            return Ok(());
        }
        let Some(over) = self.jobs.iter().find(|(_, job)| job.interest().is_over).map(|(id, _)| *id) else {
            let message = format!("this worker works on {MAX_JOBS} requests already; try again later");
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

    /// Lets the asker be away for longer than usual.
    pub(super) fn allow_away(&self, away: Duration) {
        let mut interest = self.interest();
        interest.away = away.clamp(AWAY, LONGEST_AWAY);
    }

    /// Works until nobody needs the job any more.
    async fn run(&self, limit: Duration, work: impl Future<Output = Result<(), Failure>>, sender: mpsc::Sender<Piece>) {
        let working = async {
            let late = |_| {
                let message = format!("it had not ended after {} s and was stopped", limit.as_secs_f32());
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

    /// Resolves when nobody has asked for the answer for too long.
    async fn abandoned(&self) {
        loop {
            sleep(CHECK).await;
            if self.interest().is_lost(Instant::now()) {
                return;
            }
        }
    }

    /// The part with this number: the next one, or the last one again. Waits for it.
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

/// Somebody waits for a part, until this is dropped.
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

/// The answer of a job, as far as it has come.
struct Answer {
    pieces: mpsc::Receiver<Piece>,
    /// What has come and is not given yet.
    gathered: Vec<u8>,
    /// The first piece of the next part.
    next: Option<Vec<u8>>,
    end: Option<Result<(), Failure>>,
    /// The last part that was given, and its number.
    given: Option<(u32, Part)>,
    /// Makes the parts in place of the service.
    guard: Option<ExecGuard>,
}

impl Answer {
    async fn part(&mut self, number: u32, most: usize) -> Part {
        let next = match &self.given {
            Some((last, part)) if *last == number => return part.clone(),
            Some((last, _)) => last + 1,
            None => 0,
        };
        // An adopted job starts at any number.
        if number == next || (self.given.is_none() && !self.pieces.is_empty()) {
            self.gather(most).await;
        }
        if let Some(guard) = &self.guard {
            let part = guard.part(number, most).await;
            if matches!(part, Part::Last(_) | Part::Failed(_)) {
                // Lets the guard exit; a repeat is answered from here.
                (self.guard, self.given) = (None, Some((number, part.clone())));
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
            // A failure comes after all output.
            Some(Err(_)) | None => Part::More(bytes),
        };
        self.given = Some((number, part.clone()));
        part
    }

    /// Takes pieces until the part is full or no more come. When it is given up, what has come stays.
    async fn gather(&mut self, most: usize) {
        if let Some(next) = self.next.take() {
            self.gathered.extend_from_slice(&next);
        }
        let mut until = None;
        while self.end.is_none() && self.next.is_none() && self.guard.is_none() {
            let piece = match self.gathered.is_empty() {
                true => self.pieces.recv().await,
                false => {
                    let until = *until.get_or_insert_with(|| Instant::now() + GATHER);
                    match timeout_at(until, self.pieces.recv()).await {
                        Ok(piece) => piece,
                        Err(_) => return,
                    }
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
