//! The handle of the Raft group.

use super::audit::Audit;
use super::engine::{Engine, stopped};
use super::forward;
use super::machine::{Events, View};
use super::proposals::{self, SUBMISSION_BYTES, Submission};
use super::reads::WaitingRead;
use super::status::{self, GroupStatus, Leadership};
use crate::clock::now_ms;
use bytes::Bytes;
use longshore_state::{Command, Outcome, Proposal, State, pack_proposals};
use longshore_storage::Position;
use longshore_wire::kv::WriteId;
use longshore_wire::{Code, Failure, RequestId, encode_into};
use openraft::async_runtime::WatchReceiver as _;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;
use ulid::Ulid;

/// Time for one proposal or read: several elections.
const DEADLINE: Duration = Duration::from_secs(10);
/// How long a command waits for a feature level that is about to rise.
const RISING: Duration = Duration::from_secs(3);
/// Capacity for new proposals, in bytes: a write of a small value fits.
const CAPACITY: usize = 512;

/// This node's part in the Raft group. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Group(Arc<Inner>);

struct Inner {
    engine: Arc<Engine>,
    proposals: mpsc::Sender<Submission>,
    reads: mpsc::Sender<WaitingRead>,
    /// See [`proposals::LONG_BYTES`].
    long: Semaphore,
    tracker: TaskTracker,
    audit: Audit,
}

impl Group {
    pub(super) fn new(
        engine: Arc<Engine>,
        proposals: mpsc::Sender<Submission>,
        reads: mpsc::Sender<WaitingRead>,
    ) -> Self {
        let long = Semaphore::new(proposals::LONG_BYTES);
        Self(Arc::new(Inner { engine, proposals, reads, long, tracker: TaskTracker::new(), audit: Audit::default() }))
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    pub(crate) fn audit(&self) -> &Audit {
        &self.0.audit
    }

    /// Runs work that ends with the group.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.tracker.spawn(work);
    }

    /// Runs a loop that the group cannot do without: if it panics, the group ends, and the node with it.
    pub(super) fn spawn_loop(&self, work: impl Future<Output = ()> + Send + 'static) {
        let guard = PanicGuard(Arc::clone(&self.0.engine));
        self.spawn(async move {
            let _guard = guard;
            work.await;
        });
    }

    /// Commits commands in one log entry, in order. Each gets an outcome, which may be a refusal.
    ///
    /// # Errors
    /// `NoQuorum`, `Busy`, `TooLarge`, …; the failure says whether the commands may have been carried out.
    pub(crate) async fn propose(&self, commands: Vec<Command>) -> Result<Vec<Outcome>, Failure> {
        let since = self.recent_index().await?;
        self.propose_all(commands.into_iter().map(|command| (new_write(since), command)).collect()).await
    }

    /// Commits what this node has decided as the leader of `term`. That is never passed on to another leader: each decides anew.
    ///
    /// # Errors
    /// As [`Group::propose`]; `Unavailable` (not done) when the term is over.
    pub(crate) async fn propose_as_leader(&self, term: u64, commands: Vec<Command>) -> Result<Vec<Outcome>, Failure> {
        let since = self.recent_index().await?;
        self.check(commands.iter())?;
        let count = u32::try_from(commands.len()).unwrap_or(u32::MAX);
        let proposals = encoded(commands.into_iter().map(|command| (new_write(since), command)));
        fits(count, &proposals)?;
        let batch = pack_proposals(count, std::iter::once(&*proposals), proposals.len());
        let pending = self.engine().metrics.begin(count);
        let result = forward::write(self.engine(), Some(term), batch.into(), Instant::now() + DEADLINE).await;
        pending.finish(&result);
        result
    }

    /// Commits one command.
    ///
    /// # Errors
    /// As [`Group::propose`], and the command's own refusal.
    pub(crate) async fn propose_one(&self, command: Command) -> Outcome {
        self.propose_as(None, command).await
    }

    /// Commits one command under an id; a repeat gets the first outcome. Without an id it is a new request of this node.
    ///
    /// # Errors
    /// As [`Group::propose`], and the command's own refusal.
    pub(crate) async fn propose_as(&self, id: Option<WriteId>, command: Command) -> Outcome {
        let id = match id {
            Some(id) => id,
            None => new_write(self.recent_index().await?),
        };
        self.propose_all(vec![(id, command)]).await.and_then(only)
    }

    /// Whether a write of a user may be queued now.
    ///
    /// # Errors
    /// `Busy` when only the places for this node's own proposals are left.
    pub(crate) fn admit_user(&self) -> Result<(), Failure> {
        if self.0.proposals.capacity() > proposals::OWN { Ok(()) } else { Err(too_many()) }
    }

    /// A committed log index for a new request. Once outcomes after that index are forgotten, the request is refused (see
    /// docs/decisions/0009). A node that has just started may be far behind, so it catches up first.
    pub(super) async fn recent_index(&self) -> Result<u64, Failure> {
        if self.last_read(self.engine().node).is_none() {
            self.read_index().await?;
        }
        Ok(self.index())
    }

    /// A log index that is known to be committed.
    pub(crate) fn index(&self) -> u64 {
        let committed = self.engine().log.committed().map_or(0, |position| position.index);
        committed.max(self.view().applied().unwrap_or(0))
    }

    /// Whether this node leads now.
    pub(super) fn is_leader(&self) -> bool {
        self.engine().leadership.borrow().is_leader
    }

    /// Whether the feature level that this node knows of allows these commands.
    fn check<'a>(&self, mut commands: impl Iterator<Item = &'a Command>) -> Result<(), Failure> {
        let state = self.state();
        commands.try_for_each(|command| state.check_command(command))
    }

    async fn propose_all(&self, mut commands: Vec<(WriteId, Command)>) -> Result<Vec<Outcome>, Failure> {
        let check = || self.check(commands.iter().map(|(_, command)| command));
        if check().is_err() {
            // This node may not have applied the newest feature level yet.
            self.read_index().await?;
            // A new cluster gets its feature level a moment after it was founded.
            let (end, mut changed) = (Instant::now() + RISING, self.changed());
            while check().is_err_and(|failure| failure.code == Code::Unavailable) {
                if !timeout_at(end, changed.changed()).await.is_ok_and(|changed| changed.is_ok()) {
                    break;
                }
            }
            check()?;
        }
        let unrecorded = self.attribute(&mut commands).await;
        let wanted = commands.len();
        let proposals = encoded(commands);
        let _turn = self.turn(proposals.len()).await?;
        let outcomes = self.submit(u32::try_from(wanted).unwrap_or(u32::MAX), proposals).await?;
        self.count(unrecorded, &outcomes);
        match outcomes.len() == wanted {
            true => Ok(outcomes),
            false => Err(Failure::unknown(Code::Internal, "the leader has answered another number of proposals")),
        }
    }

    /// Waits until a submission of this size may enter the queue.
    async fn turn(&self, size: usize) -> Result<Option<SemaphorePermit<'_>>, Failure> {
        if size < proposals::LONG {
            return Ok(None);
        }
        let size = u32::try_from(size.min(proposals::LONG_BYTES)).expect("it is a few MiB");
        let turn = timeout(DEADLINE, self.0.long.acquire_many(size)).await.map_err(|_| too_many())?;
        turn.map(Some).map_err(|_| stopped())
    }

    /// Queues encoded proposals and waits for their outcomes.
    pub(super) async fn submit(&self, count: u32, proposals: Bytes) -> Result<Vec<Outcome>, Failure> {
        if count == 0 {
            return Ok(Vec::new());
        }
        fits(count, &proposals)?;
        let pending = self.engine().metrics.begin(count);
        let result = self.wait_for_outcomes(count, proposals).await;
        pending.finish(&result);
        result
    }

    async fn wait_for_outcomes(&self, count: u32, proposals: Bytes) -> Result<Vec<Outcome>, Failure> {
        let deadline = Instant::now() + DEADLINE;
        // Without a leader nothing is queued, so the failure is certain.
        self.engine().leader(deadline).await?;
        let (reply, answer) = oneshot::channel();
        enqueue(&self.0.proposals, Submission { count, proposals, deadline, reply })?;
        // One more second, since the failure of the batch says more than a timeout here.
        match timeout_at(deadline + Duration::from_secs(1), answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Failure::unknown(Code::Unavailable, "this control node is stopping")),
            Err(_) => Err(Failure::unknown(
                Code::NoQuorum,
                "no majority of the control nodes has answered in time; see `longshore cluster status`",
            )),
        }
    }

    /// Returns once this node has applied everything that was acknowledged before the call, so that a read of
    /// [`Group::state`] is linearizable.
    ///
    /// # Errors
    /// `NoQuorum` without a leader that proves to be one, `Timeout` when this node lags behind.
    pub(crate) async fn read_index(&self) -> Result<(), Failure> {
        let (engine, begun) = (self.engine(), Instant::now());
        if let Some(index) = self.ask_read_index().await? {
            engine.applied(index, begun + DEADLINE).await?;
        }
        engine.freshness.note(engine.node, begun);
        Ok(())
    }

    pub(super) async fn ask_read_index(&self) -> Result<Option<u64>, Failure> {
        let deadline = Instant::now() + DEADLINE;
        let (reply, answer) = oneshot::channel();
        enqueue(&self.0.reads, WaitingRead { deadline, reply })?;
        match timeout_at(deadline + Duration::from_secs(1), answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(stopped()),
            Err(_) => Err(Failure::new(
                Code::NoQuorum,
                "no majority of the control nodes has answered in time; see `longshore cluster status`",
            )),
        }
    }

    /// The applied state. Other nodes may have applied more.
    pub(crate) fn state(&self) -> Arc<State> {
        self.view().state()
    }

    /// The applied state and its last log entry.
    pub(crate) fn image(&self) -> (Arc<State>, Option<Position>) {
        self.view().image()
    }

    /// Wakes whenever more has been applied. The value is one more than the last applied index, which [`Group::state`] then
    /// contains.
    pub(crate) fn advanced(&self) -> watch::Receiver<u64> {
        self.view().advanced()
    }

    /// Wakes when anything but the key-value store has changed.
    pub(crate) fn changed(&self) -> watch::Receiver<()> {
        self.view().changed()
    }

    /// Events of the membership.
    pub(crate) fn events(&self) -> &Events {
        self.view().events()
    }

    fn view(&self) -> &View {
        &self.engine().view
    }

    /// The state of the group.
    pub(crate) fn status(&self) -> GroupStatus {
        let applied = self.view().applied();
        status::status(&self.engine().raft.metrics().borrow_watched(), &self.engine().log, applied)
    }

    /// Wakes when the leader or the term has changed.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.engine().leadership.subscribe()
    }

    /// Resolves with the reason when the group has failed on this node. Never resolves when it was stopped.
    pub(crate) async fn stopped(&self) -> String {
        let mut fault = self.engine().fault.subscribe();
        let reason = fault.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().unwrap_or_else(|| "the control group has ended".to_owned())
    }

    /// Stops this node's part, at most within `deadline`. Proposals under way fail as unknown.
    pub(crate) async fn stop(&self, deadline: Duration) {
        self.engine().stop.cancel();
        self.0.tracker.close();
        let stop = async {
            self.0.tracker.wait().await;
            if let Err(error) = self.engine().raft.shutdown().await {
                tracing::warn!(%error, "the Raft engine ended with an error");
            }
            let log = self.engine().log.clone();
            // Other handles of the group may still exist, so close the files explicitly.
            let _ = tokio::task::spawn_blocking(move || log.close()).await;
        };
        if timeout(deadline, stop).await.is_err() {
            tracing::warn!("the Raft engine did not end in time");
        }
    }
}

struct PanicGuard(Arc<Engine>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("one of its loops panicked; standard error holds the message");
        }
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("node", &self.engine().node).finish_non_exhaustive()
    }
}

/// Names a new request.
fn new_write(since: u64) -> WriteId {
    WriteId { id: RequestId::from(Ulid::generate()), since }
}

/// Encodes commands for the log, one after the other.
fn encoded(commands: impl IntoIterator<Item = (WriteId, Command)>) -> Bytes {
    let now_ms = now_ms();
    let mut bytes = Vec::with_capacity(CAPACITY);
    for (WriteId { id: request_id, since }, command) in commands {
        encode_into(&mut bytes, &Proposal { request_id, since, now_ms, command });
    }
    bytes.into()
}

/// The outcome of one command.
fn only(mut outcomes: Vec<Outcome>) -> Outcome {
    outcomes.pop().unwrap_or_else(|| Err(Failure::unknown(Code::Internal, "the leader's answer is empty")))
}

/// Refuses a submission over the limits.
fn fits(count: u32, proposals: &Bytes) -> Result<(), Failure> {
    let (size, most) = (proposals.len(), proposals::BATCH_PROPOSALS);
    if size <= SUBMISSION_BYTES && count <= most {
        return Ok(());
    }
    let message = format!("{count} commands of {size} bytes at once; the limits are {most} and {SUBMISSION_BYTES}");
    Err(Failure::new(Code::TooLarge, message))
}

fn too_many() -> Failure {
    Failure::new(Code::Busy, "too many requests wait for the control group; try again later")
}

fn enqueue<T>(queue: &mpsc::Sender<T>, item: T) -> Result<(), Failure> {
    queue.try_send(item).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => too_many(),
        mpsc::error::TrySendError::Closed(_) => stopped(),
    })
}
