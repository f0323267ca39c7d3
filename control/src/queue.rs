//! Runs the queue's entries on the workers that this node owns (docs/internals/decisions/0039-queued-commands.md).
//!
//! ```text
//! state ─▶ Dispatcher ─▶ one JobRunner for each worker: ping ─▶ commit Start ─▶ `ask`, `more` … ─▶ commit Finish
//! ```
//!
//! Apply enforces the order, the batch size and the single start. The dispatcher avoids futile proposals, and asks the gate
//! before a reboot.

mod messages;
mod runner;

use crate::clock::now_ms;
use crate::consensus::Group;
use crate::peers::Peers;
use crate::problems::Problems;
use crate::resources::blobs::Blobs;
use crate::secret_keys::SecretKeys;
use crate::workers::Proxies;
use longshore_spawn::JoinSet;
use longshore_state::State;
use longshore_state::gate::RebootGate;
use longshore_state::queue::{Action, Entry, Phase};
use longshore_wire::NodeId;
use longshore_wire::level::FLOOR;
use runner::JobRunner;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task;
use tokio::time::{Instant, sleep};

/// The queue is scanned at least this often, because a session or a file can arrive without a change of the state.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a scan, as a multiple of its duration. It bounds the CPU time that a long queue takes.
const SCAN_PAUSE_FACTOR: u32 = 10;
/// The limit of proposals in flight. Thousands of returning workers must leave room for other writes.
const MAX_PROPOSALS: usize = 256;

/// What all runners of this node share.
pub(crate) struct QueueContext {
    pub(crate) me: NodeId,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) proxies: Proxies,
    pub(crate) blobs: Blobs,
    pub(crate) secret_keys: SecretKeys,
    pub(crate) problems: Problems,
}

/// Spawns a runner for each of this node's workers whose turn has come.
pub(crate) struct QueueDispatcher {
    context: Arc<QueueContext>,
    proposal_permits: Arc<Semaphore>,
    runners: JoinSet<Option<Duration>>,
    workers_by_task: HashMap<task::Id, NodeId>,
    /// The number of the entry that is running on each worker.
    active: HashMap<NodeId, u64>,
    /// When to try again the targets that could not start, by worker and entry.
    deferred: HashMap<(NodeId, u64), Instant>,
}

impl QueueDispatcher {
    pub(crate) fn new(context: QueueContext) -> Self {
        Self {
            context: Arc::new(context),
            proposal_permits: Arc::new(Semaphore::new(MAX_PROPOSALS)),
            runners: JoinSet::new(),
            workers_by_task: HashMap::new(),
            active: HashMap::new(),
            deferred: HashMap::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        let mut changed = self.context.group.changed();
        loop {
            tokio::select! {
                Some(joined) = self.runners.join_next_with_id() => self.release(joined),
                Ok(()) = changed.changed() => (),
                () = sleep(SCAN_INTERVAL) => (),
            }
            while let Some(joined) = self.runners.try_join_next_with_id() {
                self.release(joined);
            }
            let started_at = Instant::now();
            if self.context.group.is_fresh() {
                self.scan(&self.context.group.state());
            }
            sleep((started_at.elapsed() * SCAN_PAUSE_FACTOR).min(SCAN_INTERVAL)).await;
        }
    }

    /// Frees the worker of a runner that has ended. After a panic, the next runner adopts its job.
    fn release(&mut self, joined: Result<(task::Id, Option<Duration>), task::JoinError>) {
        let (task, delay) = joined.unwrap_or_else(|error| (error.id(), None));
        if let Some(worker) = self.workers_by_task.remove(&task)
            && let Some(seq) = self.active.remove(&worker)
            && let Some(delay) = delay
        {
            self.deferred.insert((worker, seq), Instant::now() + delay);
        }
    }

    fn scan(&mut self, state: &State) {
        let now = Instant::now();
        self.deferred.retain(|_, until| *until > now);
        let mut free_slots = HashMap::new();
        let mut gate = None;
        for worker in state.queue().workers() {
            let Some((owner, epoch)) = state.nodes().owner_of(worker) else { continue };
            if owner != self.context.me || self.active.contains_key(&worker) {
                continue;
            }
            for entry in state.queue().due(state.nodes(), worker) {
                let Some(target) = entry.target(worker) else { continue };
                let runner =
                    || JobRunner::new(Arc::clone(&self.context), Arc::clone(&self.proposal_permits), entry, worker);
                let task = if let Phase::Started(attempt) = target.phase {
                    self.runners.spawn(runner().adopt(attempt, target.clone()))
                } else {
                    let Some(attached) = self.context.proxies.attached(worker) else { break };
                    if attached.level < FLOOR && !entry.is_upgrade() {
                        continue;
                    }
                    let free = free_slots.entry(entry.seq).or_insert_with(|| self.free_slots(entry));
                    if *free == 0 || self.deferred.contains_key(&(worker, entry.seq)) {
                        continue;
                    }
                    let clearance = entry.is_reboot().then(|| {
                        gate.get_or_insert_with(|| RebootGate::new(state, now_ms()))
                            .clear(worker, &entry.request.action)
                    });
                    let clearance = match (clearance.transpose(), &entry.request.action) {
                        (Ok(clearance), _) => clearance,
                        // Only the worker can tell that it needs no reboot, and so need not wait for a repair.
                        (Err(wait), Action::Reboot { options, .. }) if options.if_required && wait.is_for_fault() => {
                            None
                        }
                        (Err(_), _) => continue,
                    };
                    *free -= 1;
                    self.runners.spawn(runner().start(attached, epoch, clearance))
                };
                self.workers_by_task.insert(task.id(), worker);
                self.active.insert(worker, entry.seq);
                break;
            }
        }
    }

    /// How many targets of an entry this node may start, besides those that it is starting already.
    fn free_slots(&self, entry: &Entry) -> usize {
        let lacks_file = entry.request.blob.is_some_and(|blob| !self.context.blobs.contains(&blob.digest));
        if lacks_file || entry.expires_ms() <= now_ms() {
            return 0;
        }
        let is_waiting = |worker| entry.target(worker).is_some_and(|target| target.phase == Phase::Waiting);
        let starting = self.active.iter().filter(|(worker, seq)| **seq == entry.seq && is_waiting(**worker)).count();
        entry.free_slots().saturating_sub(starting)
    }
}
