//! [`Group`], the handle through which the rest of the crate proposes commands and reads the replicated state.

use super::audit::Audit;
use super::engine::{Engine, stopping_failure};
use super::forward;
use super::machine::{MembershipEvents, StateView};
use super::proposals::{self, MAX_SUBMISSION_BYTES, Submission};
use super::reads::PendingRead;
use super::status::{self, GroupStatus, Leadership};
use crate::clock::now_ms;
use bytes::Bytes;
use longshore_spawn::TaskTracker;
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
use ulid::Ulid;

/// Timeout for one proposal or read. It is long enough for several elections.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command waits for an imminent increase of the feature level.
const FEATURE_LEVEL_WAIT: Duration = Duration::from_secs(3);
/// Initial size of the buffer for encoded proposals: enough for a write of a small value.
const PROPOSAL_BUFFER_BYTES: usize = 512;

/// A handle to the local member of the Raft group. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Group(Arc<Inner>);

/// The state that all clones of a `Group` share.
struct Inner {
    engine: Arc<Engine>,
    /// The queue of proposals that wait to be batched and committed.
    proposals: mpsc::Sender<Submission>,
    /// The queue of reads that wait for a read index.
    reads: mpsc::Sender<PendingRead>,
    /// One permit per byte of queued large submissions. See [`proposals::MAX_QUEUED_LARGE_BYTES`].
    large_submission_budget: Semaphore,
    /// Tracks the background tasks that `Group::stop` waits for.
    tracker: TaskTracker,
    /// The queue and the rate limits for audit records.
    audit: Audit,
}

impl Group {
    pub(super) fn new(
        engine: Arc<Engine>,
        proposals: mpsc::Sender<Submission>,
        reads: mpsc::Sender<PendingRead>,
    ) -> Self {
        let budget = Semaphore::new(proposals::MAX_QUEUED_LARGE_BYTES);
        Self(Arc::new(Inner {
            engine,
            proposals,
            reads,
            large_submission_budget: budget,
            tracker: TaskTracker::new(),
            audit: Audit::default(),
        }))
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    pub(crate) fn audit(&self) -> &Audit {
        &self.0.audit
    }

    /// Spawns a task that [`Group::stop`] waits for.
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.tracker.spawn(work);
    }

    /// Spawns an essential loop. If it panics, the group fails and the node stops.
    pub(super) fn spawn_loop(&self, work: impl Future<Output = ()> + Send + 'static) {
        let guard = PanicGuard(Arc::clone(&self.0.engine));
        self.spawn(async move {
            let _guard = guard;
            work.await;
        });
    }

    /// Commits commands in one log entry, in order. Each gets an outcome, which may be a rejection.
    ///
    /// # Errors
    /// `NoQuorum`, `Busy`, `TooLarge` and others. The failure states whether the commands may have been applied.
    pub(crate) async fn propose(&self, commands: Vec<Command>) -> Result<Vec<Outcome>, Failure> {
        let since = self.recent_index().await?;
        self.propose_all(commands.into_iter().map(|command| (new_write_id(since), command)).collect()).await
    }

    /// Commits a decision that this node made as the leader of `term`. The commands are never forwarded to another
    /// leader, which must make its own decision.
    ///
    /// # Errors
    /// As [`Group::propose`]; `Unavailable` (not done) if the term is over.
    pub(crate) async fn propose_as_leader(&self, term: u64, commands: Vec<Command>) -> Result<Vec<Outcome>, Failure> {
        let since = self.recent_index().await?;
        self.check_feature_level(commands.iter())?;
        let count = u32::try_from(commands.len()).unwrap_or(u32::MAX);
        let proposals = encode_proposals(commands.into_iter().map(|command| (new_write_id(since), command)));
        check_submission_size(count, &proposals)?;
        let batch = pack_proposals(count, std::iter::once(&*proposals), proposals.len());
        let pending = self.engine().metrics.track_proposals(count);
        let result =
            forward::commit_as_leader(self.engine(), Some(term), batch.into(), Instant::now() + REQUEST_TIMEOUT).await;
        pending.finish(&result);
        result
    }

    /// Commits one command.
    ///
    /// # Errors
    /// As [`Group::propose`], or the rejection of the command itself.
    pub(crate) async fn propose_one(&self, command: Command) -> Outcome {
        self.propose_with_id(None, command).await
    }

    /// Commits one command under an idempotency id: a retry gets the original outcome. Generates an id if none is
    /// given.
    ///
    /// # Errors
    /// As [`Group::propose`], or the rejection of the command itself.
    pub(crate) async fn propose_with_id(&self, id: Option<WriteId>, command: Command) -> Outcome {
        let id = match id {
            Some(id) => id,
            None => new_write_id(self.recent_index().await?),
        };
        self.propose_all(vec![(id, command)]).await.and_then(single_outcome)
    }

    /// Checks that the proposal queue has capacity for a user's write.
    ///
    /// # Errors
    /// `Busy` if only the capacity reserved for this node's internal proposals is left.
    pub(crate) fn admit_user_write(&self) -> Result<(), Failure> {
        if self.0.proposals.capacity() > proposals::RESERVED_CAPACITY { Ok(()) } else { Err(queue_full_failure()) }
    }

    /// Returns a recent committed log index for a new write id. Once outcomes after that index have been evicted, the
    /// write is rejected (see docs/internals/decisions/0009). A node that has just started may be far behind, so it catches up
    /// first.
    pub(super) async fn recent_index(&self) -> Result<u64, Failure> {
        if self.last_read_started_at(self.engine().node).is_none() {
            self.read_index().await?;
        }
        Ok(self.committed_index())
    }

    /// A log index that is known to be committed.
    pub(crate) fn committed_index(&self) -> u64 {
        let committed = self.engine().log.committed().map_or(0, |position| position.index);
        committed.max(self.view().applied().unwrap_or(0))
    }

    pub(super) fn is_leader(&self) -> bool {
        self.engine().leadership.borrow().is_leader
    }

    /// Checks that the locally applied feature level allows these commands.
    fn check_feature_level<'a>(&self, mut commands: impl Iterator<Item = &'a Command>) -> Result<(), Failure> {
        let state = self.state();
        commands.try_for_each(|command| state.check_command(command))
    }

    /// Commits commands under their write ids in one log entry, after checking the feature level and adding the caller.
    async fn propose_all(&self, mut commands: Vec<(WriteId, Command)>) -> Result<Vec<Outcome>, Failure> {
        if self.check_feature_level(commands.iter().map(|(_, command)| command)).is_err() {
            // Boxed to keep the future of every other write small.
            Box::pin(self.wait_for_feature_level(&commands)).await?;
        }
        let unrecorded = self.attribute_to_caller(&mut commands);
        let expected = commands.len();
        let proposals = encode_proposals(commands);
        let _permit = self.acquire_queue_permit(proposals.len()).await?;
        let outcomes = self.submit(u32::try_from(expected).unwrap_or(u32::MAX), proposals).await?;
        self.count_unrecorded(unrecorded, &outcomes);
        if outcomes.len() != expected {
            return Err(Failure::unknown(Code::Internal, "the leader returned the wrong number of outcomes"));
        }
        Ok(outcomes)
    }

    /// Waits briefly for a feature level that allows these commands.
    async fn wait_for_feature_level(&self, commands: &[(WriteId, Command)]) -> Result<(), Failure> {
        let check = || self.check_feature_level(commands.iter().map(|(_, command)| command));
        // This node may not have applied the newest feature level yet.
        self.read_index().await?;
        // The level rises shortly after the last control node was upgraded.
        let deadline = Instant::now() + FEATURE_LEVEL_WAIT;
        let mut changed = self.changed();
        while check().is_err_and(|failure| failure.code == Code::Unavailable) {
            if !timeout_at(deadline, changed.changed()).await.is_ok_and(|changed| changed.is_ok()) {
                break;
            }
        }
        check()
    }

    /// Waits until a submission of `size` bytes may enter the queue. Only large submissions need a permit.
    async fn acquire_queue_permit(&self, size: usize) -> Result<Option<SemaphorePermit<'_>>, Failure> {
        if size < proposals::LARGE_SUBMISSION_BYTES {
            return Ok(None);
        }
        let size = u32::try_from(size.min(proposals::MAX_QUEUED_LARGE_BYTES)).expect("the budget is only a few MiB");
        let permit = timeout(REQUEST_TIMEOUT, self.0.large_submission_budget.acquire_many(size))
            .await
            .map_err(|_| queue_full_failure())?;
        permit.map(Some).map_err(|_| stopping_failure())
    }

    /// Queues encoded proposals and waits for their outcomes.
    pub(super) async fn submit(&self, count: u32, proposals: Bytes) -> Result<Vec<Outcome>, Failure> {
        if count == 0 {
            return Ok(Vec::new());
        }
        check_submission_size(count, &proposals)?;
        let pending = self.engine().metrics.track_proposals(count);
        let result = self.wait_for_outcomes(count, proposals).await;
        pending.finish(&result);
        result
    }

    /// Queues `count` encoded proposals, and waits for their outcomes until the request timeout.
    async fn wait_for_outcomes(&self, count: u32, proposals: Bytes) -> Result<Vec<Outcome>, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        // Nothing is queued without a leader, so a failure here is definitely "not done".
        self.engine().wait_for_leader(deadline).await?;
        let (reply, response) = oneshot::channel();
        enqueue(&self.0.proposals, Submission { count, proposals, deadline, reply })?;
        // Wait one extra second, because the batch's own failure is more informative than a timeout here.
        match timeout_at(deadline + Duration::from_secs(1), response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(Failure::unknown(Code::Unavailable, "this control node is stopping")),
            Err(_) => Err(Failure::unknown(
                Code::NoQuorum,
                "timed out waiting for a majority of the control nodes to respond; see `longshore cluster status`",
            )),
        }
    }

    /// Returns once this node has applied everything that was acknowledged before the call, so that a read of
    /// [`Group::state`] is linearizable.
    ///
    /// # Errors
    /// `NoQuorum` if no leader can confirm its leadership, `Timeout` if this node lags behind.
    pub(crate) async fn read_index(&self) -> Result<(), Failure> {
        let engine = self.engine();
        let started = Instant::now();
        if let Some(index) = self.fetch_read_index().await? {
            engine.wait_for_applied(index, started + REQUEST_TIMEOUT).await?;
        }
        engine.freshness.record(engine.node, started);
        Ok(())
    }

    /// Obtains a read index from the leader, without waiting for this node to apply it.
    pub(super) async fn fetch_read_index(&self) -> Result<Option<u64>, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let (reply, response) = oneshot::channel();
        enqueue(&self.0.reads, PendingRead { deadline, reply })?;
        match timeout_at(deadline + Duration::from_secs(1), response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(stopping_failure()),
            Err(_) => Err(Failure::new(
                Code::NoQuorum,
                "timed out waiting for a majority of the control nodes to respond; see `longshore cluster status`",
            )),
        }
    }

    /// The applied state. Other nodes may have applied more.
    pub(crate) fn state(&self) -> Arc<State> {
        self.view().state()
    }

    /// The applied state and the position of the last entry that it includes.
    pub(crate) fn state_with_position(&self) -> (Arc<State>, Option<Position>) {
        self.view().state_with_position()
    }

    /// Subscribes to apply progress. The value is the last applied index plus one, and [`Group::state`] already
    /// includes that entry.
    pub(crate) fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.view().subscribe_applied()
    }

    /// Subscribes to changes of anything but the key-value store.
    pub(crate) fn changed(&self) -> watch::Receiver<()> {
        self.view().changed()
    }

    /// The history of membership events.
    pub(crate) fn events(&self) -> &MembershipEvents {
        self.view().events()
    }

    fn view(&self) -> &StateView {
        &self.engine().view
    }

    /// The current Raft status of this node.
    pub(crate) fn status(&self) -> GroupStatus {
        let applied = self.view().applied();
        status::status(&self.engine().raft.metrics().borrow_watched(), &self.engine().log, applied)
    }

    /// Subscribes to changes of the leader or the term.
    pub(crate) fn leadership(&self) -> watch::Receiver<Leadership> {
        self.engine().leadership.subscribe()
    }

    /// Resolves with the reason when the group fails on this node. Does not resolve after a normal stop.
    pub(crate) async fn failed(&self) -> String {
        let mut error = self.engine().fatal_error.subscribe();
        let reason = error.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().unwrap_or_else(|| "the Raft group has stopped".to_owned())
    }

    /// Stops the local member, waiting at most `grace_period`. In-flight proposals fail with an unknown outcome.
    pub(crate) async fn stop(&self, grace_period: Duration) {
        self.engine().stop.cancel();
        self.0.tracker.close();
        let stop = async {
            self.0.tracker.wait().await;
            if let Err(error) = self.engine().raft.shutdown().await {
                tracing::warn!(%error, "the Raft engine stopped with an error");
            }
            let log = self.engine().log.clone();
            // Other handles of the group may still exist, so close the files explicitly.
            let _ = longshore_spawn::spawn_blocking(move || log.close()).await;
        };
        if timeout(grace_period, stop).await.is_err() {
            tracing::warn!("the Raft engine did not stop in time");
        }
    }
}

/// Marks the group as failed if it is dropped during a panic.
struct PanicGuard(Arc<Engine>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("a background loop of the Raft group panicked; see standard error for the message");
        }
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("node", &self.engine().node).finish_non_exhaustive()
    }
}

/// Generates a random write id. `since` is a recently committed log index, from which retries are deduplicated.
fn new_write_id(since: u64) -> WriteId {
    WriteId { id: RequestId::from(Ulid::generate()), since }
}

/// Encodes commands as concatenated proposals for the log.
fn encode_proposals(commands: impl IntoIterator<Item = (WriteId, Command)>) -> Bytes {
    let now_ms = now_ms();
    let mut bytes = Vec::with_capacity(PROPOSAL_BUFFER_BYTES);
    for (WriteId { id: request_id, since }, command) in commands {
        encode_into(&mut bytes, &Proposal { request_id, since, now_ms, command });
    }
    bytes.into()
}

/// Returns the outcome of a submission with one command, or an internal error if there is none.
fn single_outcome(mut outcomes: Vec<Outcome>) -> Outcome {
    outcomes.pop().unwrap_or_else(|| Err(Failure::unknown(Code::Internal, "the leader returned no outcome")))
}

/// Rejects a submission that exceeds the count or size limit.
fn check_submission_size(count: u32, proposals: &Bytes) -> Result<(), Failure> {
    let size = proposals.len();
    let max_count = proposals::MAX_BATCH_PROPOSALS;
    if size <= MAX_SUBMISSION_BYTES && count <= max_count {
        return Ok(());
    }
    let message = format!(
        "proposal too large: {count} commands totaling {size} bytes; the limits are {max_count} commands and {MAX_SUBMISSION_BYTES} bytes"
    );
    Err(Failure::new(Code::TooLarge, message))
}

fn queue_full_failure() -> Failure {
    Failure::new(Code::Busy, "too many requests are waiting for the Raft group; try again later")
}

/// Adds an item to a queue without waiting. Fails if the queue is full or closed.
fn enqueue<T>(queue: &mpsc::Sender<T>, item: T) -> Result<(), Failure> {
    queue.try_send(item).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => queue_full_failure(),
        mpsc::error::TrySendError::Closed(_) => stopping_failure(),
    })
}
