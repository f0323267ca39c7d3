//! Commands, files, settings and reboots that wait for their workers (docs/internals/decisions/0039-queued-commands.md).
//!
//! ```text
//! Waiting ── Start ──▶ Started ── Finish, removal, restore ──▶ Ended
//!    │ ▲                  │                                      ▲
//!    │ └──── Requeue ─────┘ only with proof that nothing ran     │
//!    └── expiry, cancellation, halt, removal, restore ───────────┘
//! ```
//!
//! **Invariant:** a worker has at most one started target, and it is the oldest one that has not ended. Only a reboot
//! can be overtaken, because it may wait for days.

mod apply;
mod events;
mod overlays;
mod quota;
mod reboots;
mod record;
mod replay;
#[cfg(test)]
mod tests;

pub(crate) use apply::QueueUpdate;
pub(crate) use events::QueueEvent;
pub use overlays::{Overlays, SEALED_PLACEHOLDER, Setting};
pub use quota::{MAX_FILE_BYTES, Usage};
pub use reboots::Clearance;
pub use record::{
    Action, Attempt, Blob, Counts, End, Entry, Machine, MachineHealth, OutputTail, Phase, Request, Target, TargetState,
};

use crate::event::CLUSTER_ACTOR;
use crate::nodes::Nodes;
use crate::secrets::Sealed;
use imbl::{OrdMap, OrdSet};
use longshore_wire::level::{GATE, MAINTENANCE, SAFE_CHANGES, SAFE_DEFAULTS, STORED_SETTINGS};
use longshore_wire::{Code, Digest, Epoch, Failure, NodeId, RequestId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// How long a finished entry is retained, unless newer ones need its space.
const RETENTION_MS: u64 = 30 * 24 * 3600 * 1000;

/// The longest time for which a request may wait for its workers.
pub const MAX_TTL_MS: u64 = 365 * 24 * 3600 * 1000;

/// A change to the queue. This type is stored in the Raft log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueCommand {
    /// Queues a request whose file, if it has one, is already stored.
    Add { request: Arc<Request>, workers: Vec<NodeId> },
    /// Ends the targets that have not started. With `force`, the owners also stop those that have.
    Cancel { id: RequestId, force: bool },
    /// Permits the worker's owner to send the request, once, to the worker process `boot`.
    Start {
        job: Job,
        boot: RequestId,
        owner: NodeId,
        epoch: Epoch,
        #[serde(rename = "is_held")]
        needs_release: bool,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        machine: Option<Arc<Machine>>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        clearance: Option<Arc<Clearance>>,
    },
    /// Permits the owner to let a job with `needs_release` take effect.
    Release { job: Job },
    /// Stores how far the response has been read, so that another owner can continue.
    Checkpoint { job: Job, next_part: u32, output: OutputTail },
    /// Returns a target to the queue because its job has certainly had no effect.
    Requeue { job: Job },
    /// Stores the settings of a job, which have passed their trial. They stay even if the job then fails.
    KeepSettings { job: Job },
    /// Stores the outcome of a job.
    Finish { job: Job, end: End, output: OutputTail },
    /// Ends the waiting targets of expired entries, and removes the entries whose retention is over.
    Expire,
}

impl QueueCommand {
    /// The feature level that the command needs. What follows an `Add` needs no more than that did.
    pub(crate) fn level(&self) -> u32 {
        match self {
            Self::Add { request, .. } if request.action == Action::Upgrade => SAFE_DEFAULTS,
            Self::Add { request, .. } if matches!(request.action, Action::Reboot { force: true, .. }) => GATE,
            Self::Start { clearance: Some(_), .. } => GATE,
            Self::Add { request, .. } if request.action.is_maintenance() || request.max_failures.is_some() => {
                MAINTENANCE
            }
            Self::Start { machine: Some(machine), .. } if machine.health.is_some() => longshore_wire::level::PROBLEMS,
            Self::KeepSettings { .. } => STORED_SETTINGS,
            _ => SAFE_CHANGES,
        }
    }
}

/// One attempt to run an entry on a worker. Reports about a job that is no longer current are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The entry's [`Entry::seq`].
    pub seq: u64,
    pub worker: NodeId,
    /// The job's id on the worker.
    pub id: RequestId,
}

/// A snapshot record of the queue. An entry precedes its targets.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum QueueRecord {
    Entry(Arc<Entry>),
    Target(u64, NodeId, Arc<Target>),
    /// A setting, and the workers that have it.
    Setting(Arc<Setting>, Vec<NodeId>),
}

/// All queued requests and their outcomes.
#[derive(Clone, Default)]
pub struct Queue {
    entries: OrdMap<u64, Arc<Entry>>,
    /// An index of the targets that have not ended, in each worker's order.
    unfinished: OrdSet<(NodeId, u64)>,
    /// The upgrades among them.
    upgrades: OrdSet<(NodeId, u64)>,
    pub(crate) overlays: Overlays,
}

impl Queue {
    pub const fn overlays(&self) -> &Overlays {
        &self.overlays
    }

    /// Iterates over the entries, oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.values().map(Arc::as_ref)
    }

    /// Looks up an entry by the id that users know.
    pub fn find(&self, id: RequestId) -> Option<&Entry> {
        self.entries().find(|entry| entry.request.id == id)
    }

    /// The oldest upgrade that has not ended on a worker.
    pub fn upgrade_of(&self, worker: NodeId) -> Option<&Entry> {
        self.upgrades.range((worker, 0)..=(worker, u64::MAX)).next().map(|(_, seq)| &*self.entries[seq])
    }

    /// The entry that a worker is running, or else those that it may start next, oldest first. The earlier entries of a
    /// worker below the floor wait for its upgrade, so that overtakes them.
    pub fn due(&self, nodes: &Nodes, worker: NodeId) -> Vec<&Entry> {
        let is_started = |entry: &Entry| entry.target(worker).is_some_and(|it| it.state() == TargetState::Started);
        let upgrade = self.upgrade_of(worker);
        if let Some(upgrade) = upgrade.filter(|entry| is_started(entry)) {
            return vec![upgrade];
        }
        let mut due = Vec::new();
        let unfinished = self.unfinished.range((worker, 0)..=(worker, u64::MAX));
        for entry in unfinished.filter_map(|(_, seq)| self.entries.get(seq)).map(Arc::as_ref) {
            if is_started(entry) {
                return vec![entry];
            }
            due.push(entry);
            if !entry.is_reboot() {
                break;
            }
        }
        let is_below_floor = nodes.node(worker).is_some_and(|node| node.is_below_floor());
        upgrade.filter(|_| is_below_floor).map_or(due, |upgrade| vec![upgrade])
    }

    /// The replacements that have yet to try the settings of their predecessors. The cluster queues nothing else.
    pub(crate) fn workers_awaiting_settings(&self) -> impl Iterator<Item = NodeId> {
        let unfinished = self.entries().filter(|entry| entry.finished_ms.is_none());
        let inherited = unfinished.filter(|entry| entry.request.who == CLUSTER_ACTOR && entry.request.token.is_none());
        inherited.flat_map(|entry| entry.targets.keys().copied())
    }

    /// Iterates over the workers that have unfinished targets.
    pub fn workers(&self) -> impl Iterator<Item = NodeId> {
        let next_worker = |(worker, _): &&(NodeId, u64)| self.unfinished.get_next(&(*worker, u64::MAX));
        std::iter::successors(self.unfinished.get_min(), next_worker).map(|(worker, _)| *worker)
    }

    /// Returns the entry and the attempt of a job, unless the job has ended or was requeued.
    pub fn current(&self, job: Job) -> Option<(&Entry, &Attempt)> {
        let entry = self.entries.get(&job.seq)?;
        match &entry.target(job.worker)?.phase {
            Phase::Started(attempt) if attempt.job == job.id => Some((entry, attempt)),
            _ => None,
        }
    }

    /// The files that unfinished entries need.
    pub fn files(&self) -> impl Iterator<Item = Digest> {
        self.entries().filter_map(Entry::needed_blob).map(|blob| blob.digest)
    }

    /// Whether an unfinished entry has this file for this worker.
    pub fn has_file(&self, worker: NodeId, digest: Digest) -> bool {
        let entries = self.entries().filter(|entry| entry.target(worker).is_some());
        entries.filter_map(Entry::needed_blob).any(|blob| blob.digest == digest)
    }

    /// Whether [`QueueCommand::Expire`] would change anything.
    pub fn has_expired(&self, nodes: &Nodes, now_ms: u64) -> bool {
        self.entries().any(|entry| must_expire(entry, now_ms) || is_past_retention(entry, nodes, now_ms))
    }

    /// Replaces the ciphertext of an entry, if it still has one. `None` erases it.
    pub(crate) fn reseal(&mut self, seq: u64, value: Option<Sealed>) {
        if let Some(entry) = self.entry_mut(seq).filter(|entry| entry.request.sealed.is_some()) {
            Arc::make_mut(&mut entry.request).sealed = value;
        }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.entries.ptr_eq(&other.entries)
    }

    pub(crate) fn snapshot(&self) -> impl Iterator<Item = QueueRecord> {
        let entries = self.entries.values().flat_map(|entry| {
            let targets = entry.targets.iter();
            let targets = targets.map(|(worker, target)| QueueRecord::Target(entry.seq, *worker, Arc::clone(target)));
            std::iter::once(QueueRecord::Entry(Arc::clone(entry))).chain(targets)
        });
        entries.chain(self.overlays.snapshot())
    }

    pub(crate) fn restore(&mut self, record: QueueRecord) {
        match record {
            QueueRecord::Entry(entry) => drop(self.entries.insert(entry.seq, entry)),
            QueueRecord::Target(seq, worker, target) => self.set_target(seq, worker, target),
            QueueRecord::Setting(setting, workers) => self.overlays.add(setting, workers),
        }
    }

    fn entry_mut(&mut self, seq: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&seq).map(Arc::make_mut)
    }

    /// Inserts or replaces a target, and updates everything that is derived from targets.
    fn set_target(&mut self, seq: u64, worker: NodeId, target: Arc<Target>) {
        let has_ended = target.end().is_some();
        let Some(entry) = self.entry_mut(seq) else { return };
        entry.counts[target.state()] += 1;
        entry.target_bytes += quota::target_bytes(&target);
        let old = entry.targets.insert(worker, target);
        let has_left_wave = old.as_ref().is_some_and(|old| old.state() == TargetState::Started);
        if let Some(old) = old {
            entry.counts[old.state()] -= 1;
            entry.target_bytes -= quota::target_bytes(&old);
        }
        if entry.counts[TargetState::Started] == 0 && has_left_wave {
            entry.wave_size = 0;
        }
        let is_upgrade = entry.is_upgrade();
        if has_ended {
            self.unfinished.remove(&(worker, seq));
            self.upgrades.remove(&(worker, seq));
        } else {
            self.upgrades.extend(is_upgrade.then_some((worker, seq)));
            self.unfinished.insert((worker, seq));
        }
    }

    /// Returns the numbers of the entries that match.
    fn select(&self, matches: impl Fn(&Entry) -> bool) -> Vec<u64> {
        self.entries().filter(|entry| matches(entry)).map(|entry| entry.seq).collect()
    }
}

/// The error for an id that no entry has.
pub fn not_found(id: &str) -> Failure {
    Failure::new(Code::NotFound, format!("the queue has no entry '{id:.80}'; see `longshore queue list`"))
}

fn must_expire(entry: &Entry, now_ms: u64) -> bool {
    entry.counts[TargetState::Waiting] > 0 && entry.expires_ms() <= now_ms
}

fn is_past_retention(entry: &Entry, nodes: &Nodes, now_ms: u64) -> bool {
    entry.finished_ms.is_some_and(|finished_ms| finished_ms.saturating_add(RETENTION_MS) <= now_ms)
        && !reboots::holds_site(entry, nodes)
}
