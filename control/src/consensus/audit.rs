//! Attributes commands to their caller, and queues audit records until a quorum can commit them.
//!
//! ```text
//! command inside `with_actor` ───▶ Command::By ─▶ apply writes the record together with the change
//! exec, files, forward ──────────▶ queue ─▶ file ─▶ Command::Record     (`resources::audit` drains the queue)
//! data writes over the budget ───▶ counted ─▶ one summary in the queue
//! ```

mod budget;
mod queue;

pub(crate) use budget::AuditBudgets;
pub(crate) use queue::{AuditQueue, QueuedRecord};

use super::Group;
use crate::clock::now_ms;
use longshore_state::{CLUSTER_ACTOR, Command, DataWrite, Login, MAX_NODES_PER_COMMAND, NewEvent, Outcome};
use longshore_wire::kv::WriteId;
use longshore_wire::upgrade::UpgradeStep;
use longshore_wire::{Digest, NodeId};
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use ulid::Ulid;

tokio::task_local! {
    static ACTOR: Actor;
}

/// The caller on whose behalf the current task runs.
struct Actor {
    name: String,
    /// Whether the request has an audit record, or needs none.
    is_audited: Cell<bool>,
}

/// Runs `work` on behalf of `caller`. Also returns whether it was audited, either by a record or by [`mark_audited`].
pub(crate) async fn with_actor<T>(caller: String, work: impl Future<Output = T>) -> (T, bool) {
    let actor = Actor { name: caller, is_audited: Cell::new(false) };
    let work = std::pin::pin!(work);
    ACTOR.scope(actor, async { (work.await, ACTOR.with(|actor| actor.is_audited.get())) }).await
}

/// Marks the current request as needing no further audit record.
pub(crate) fn mark_audited() {
    let _ = ACTOR.try_with(|actor| actor.is_audited.set(true));
}

/// The audit state of this node.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// The audit records that wait to be saved and committed.
    pub(crate) queue: AuditQueue,
    /// Rate-limits the audit records of each caller.
    pub(crate) budgets: AuditBudgets,
    /// The binary that each node was last requested to start, to avoid recording the same request twice.
    last_requested_binary: Mutex<HashMap<NodeId, Digest>>,
}

/// Data writes that get no audit record of their own, each with its index in the submission.
pub(super) type UnrecordedWrites = Vec<(usize, DataWrite)>;

impl Group {
    /// Queues an audit record for an action that is not a Raft command.
    pub(crate) fn record(&self, caller: &str, event: NewEvent) {
        mark_audited();
        let write = WriteId { id: Ulid::generate().into(), since: self.committed_index() };
        self.audit().queue.push(QueuedRecord { write, who: caller.to_owned(), time_ms: now_ms(), event });
    }

    /// Like [`Group::record`], for the caller of the current task (see [`with_actor`]).
    pub(crate) fn record_action(&self, event: NewEvent) {
        let caller = ACTOR.try_with(|actor| actor.name.clone()).unwrap_or_else(|_| CLUSTER_ACTOR.to_owned());
        self.record(&caller, event);
    }

    /// Queues audit records for a request to nodes, before they have responded.
    pub(crate) fn record_request(&self, caller: &str, event: &NewEvent, nodes: &[NodeId]) {
        mark_audited();
        let state = self.state();
        for nodes in nodes.chunks(MAX_NODES_PER_COMMAND) {
            let names: Vec<String> = nodes.iter().map(|node| state.nodes().node_name(*node)).collect();
            self.record(caller, event.clone().with("outcome", "requested").on_nodes(&names).with_node_ids(nodes));
        }
    }

    /// Queues the audit record for an upgrade step. The CLI polls by repeating the start step, which is recorded only
    /// once.
    pub(crate) fn record_upgrade(&self, caller: &str, step: UpgradeStep, mut nodes: Vec<NodeId>) {
        let state = self.state();
        let mut started = self.audit().last_requested_binary.lock().unwrap_or_else(PoisonError::into_inner);
        let (verb, digest) = match step {
            UpgradeStep::Send { content, .. } => {
                started.retain(|node, _| state.nodes().node(*node).is_some());
                for node in &nodes {
                    started.remove(node);
                }
                ("store", content.digest)
            }
            UpgradeStep::Start(digest) => {
                nodes.retain(|node| started.insert(*node, digest) != Some(digest));
                ("start", digest)
            }
        };
        let event = NewEvent::action("node.upgrade", format!("asked to {verb} binary {:.12}", digest.to_string()));
        self.record_request(caller, &event.with("step", verb).with("sha256", digest), &nodes);
    }

    /// Wraps the commands in [`Command::Audited`] if the current task has a caller. Returns the data writes that were
    /// left unwrapped and must be counted instead.
    pub(super) fn attribute_to_caller(&self, commands: &mut [(WriteId, Command)]) -> UnrecordedWrites {
        let mut unrecorded = Vec::new();
        if ACTOR.try_with(|_| ()).is_err() {
            return unrecorded;
        }
        for (index, (_, command)) in commands.iter_mut().enumerate() {
            let has_budget =
                |kind| ACTOR.with(|actor| self.audit().budgets.try_take(Login::account(&actor.name), kind));
            match DataWrite::from_command(command) {
                Some(write) if !has_budget(write.kind()) => unrecorded.push((index, write)),
                _ => {
                    // `EndLeaseWait` is only a placeholder while the command is moved.
                    let inner = Box::new(std::mem::replace(command, Command::EndLeaseWait));
                    *command = Command::Audited { who: ACTOR.with(|actor| actor.name.clone()), command: inner };
                }
            }
            mark_audited();
        }
        unrecorded
    }

    /// Counts the unrecorded writes that succeeded, for the next summary event.
    pub(super) fn count_unrecorded(&self, unrecorded: UnrecordedWrites, outcomes: &[Outcome]) {
        for (index, write) in unrecorded {
            if let Some(Ok(reply)) = outcomes.get(index) {
                ACTOR.with(|actor| {
                    self.audit().budgets.count_unrecorded(
                        Login::account(&actor.name),
                        write.kind(),
                        write.changed_objects(reply),
                    )
                });
            }
        }
    }
}
