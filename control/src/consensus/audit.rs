//! Who proposes a command, and the audit records that wait for a quorum.
//!
//! ```text
//! command inside `acting` ─▶ Command::By ─▶ apply writes the record with the change
//! exec, files, forward ────▶ queue ─▶ file ─▶ Command::Record        (`services::audit` drains it)
//! a busy caller's writes ──▶ counted ─▶ one summary in the queue
//! ```

mod budget;
mod queue;

pub(crate) use budget::Budgets;
pub(crate) use queue::{AuditQueue, Queued};

use super::Group;
use crate::clock::now_ms;
use longshore_state::{CLUSTER, Command, DataWrite, MAX_NODES, NewEvent, Outcome, State};
use longshore_wire::kv::WriteId;
use longshore_wire::level::TOPICS;
use longshore_wire::upgrade::UpgradeStep;
use longshore_wire::{Digest, NodeId};
use std::cell::Cell;
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::timeout;
use ulid::Ulid;

/// A new cluster gets its feature level a moment after it was founded. An action waits this long for it.
const RISING: Duration = Duration::from_secs(2);

tokio::task_local! {
    static ACTOR: Actor;
}

struct Actor {
    who: String,
    is_audited: Cell<bool>,
}

/// Runs work on behalf of a caller. Also returns whether its audit is settled, by a record or by [`mark_audited`].
pub(crate) async fn acting<T>(who: String, work: impl Future<Output = T>) -> (T, bool) {
    let actor = Actor { who, is_audited: Cell::new(false) };
    let work = std::pin::pin!(work);
    ACTOR.scope(actor, async { (work.await, ACTOR.with(|actor| actor.is_audited.get())) }).await
}

/// The current request needs no further record.
pub(crate) fn mark_audited() {
    let _ = ACTOR.try_with(|actor| actor.is_audited.set(true));
}

/// This node's part of the audit.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    pub(crate) queue: AuditQueue,
    pub(crate) budgets: Budgets,
    /// The binary that each node was last told to start.
    started: Mutex<HashMap<NodeId, Digest>>,
}

/// Writes that get no record of their own, by their place in a submission.
pub(super) type Unrecorded = Vec<(usize, DataWrite)>;

impl Group {
    /// Queues the record of something that does not go through the log.
    pub(crate) fn record(&self, who: &str, event: NewEvent) {
        mark_audited();
        if has_history(&self.state()) {
            let write = WriteId { id: Ulid::generate().into(), since: self.index() };
            self.audit().queue.push(Queued { write, who: who.to_owned(), time_ms: now_ms(), event });
        }
    }

    /// The same for the caller that the current task is [`acting`] for.
    pub(crate) fn record_action(&self, event: NewEvent) {
        self.record(&ACTOR.try_with(|actor| actor.who.clone()).unwrap_or_else(|_| CLUSTER.to_owned()), event);
    }

    /// Queues the record of a request to nodes, before they have answered.
    pub(crate) fn record_request(&self, who: &str, event: &NewEvent, nodes: &[NodeId]) {
        mark_audited();
        let state = self.state();
        for nodes in nodes.chunks(MAX_NODES) {
            let names: Vec<String> = nodes.iter().map(|node| state.node_name(*node)).collect();
            self.record(who, event.clone().with("outcome", "requested").on_nodes(&names));
        }
    }

    /// Queues the record of an upgrade's step. The command line polls by repeating the start, which is recorded once.
    pub(crate) fn record_upgrade(&self, who: &str, step: UpgradeStep, mut nodes: Vec<NodeId>) {
        let (state, mut started) = (self.state(), self.audit().started.lock().unwrap_or_else(PoisonError::into_inner));
        let (verb, digest) = match step {
            UpgradeStep::Send { content, .. } => {
                started.retain(|node, _| state.node(*node).is_some());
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
        self.record_request(who, &event.with("step", verb).with("sha256", digest), &nodes);
    }

    /// Puts the caller's name on the commands, if there is a caller.
    pub(super) async fn attribute(&self, commands: &mut [(WriteId, Command)]) -> Unrecorded {
        let mut unrecorded = Vec::new();
        if ACTOR.try_with(|_| ()).is_err() {
            return unrecorded;
        }
        for (place, (_, command)) in commands.iter_mut().enumerate() {
            let has_budget = |kind| ACTOR.with(|actor| self.audit().budgets.take(&actor.who, kind));
            match DataWrite::of(command) {
                // These never wait for the level: one of them is the hold.
                Some(write) if !has_budget(write.kind) || self.state().level() < TOPICS => {
                    unrecorded.push((place, write))
                }
                _ if Box::pin(self.reaches_level()).await => {
                    let inner = Box::new(std::mem::replace(command, Command::EndLeaseWait));
                    *command = Command::By { who: ACTOR.with(|actor| actor.who.clone()), command: inner };
                }
                _ => continue,
            }
            mark_audited();
        }
        unrecorded
    }

    /// Counts those that succeeded, for the next summary.
    pub(super) fn count(&self, unrecorded: Unrecorded, outcomes: &[Outcome]) {
        for (place, write) in unrecorded {
            if let Some(Ok(reply)) = outcomes.get(place) {
                ACTOR.with(|actor| self.audit().budgets.count(&actor.who, write.kind, write.changed(reply)));
            }
        }
    }

    /// Whether the cluster keeps a history, after a short wait if it is about to.
    pub(crate) async fn reaches_level(&self) -> bool {
        let is_settled = |state: &State| state.level() >= TOPICS || !has_history(state);
        let _ = timeout(RISING, self.changed().wait_for(|()| is_settled(&self.state()))).await;
        self.state().level() >= TOPICS
    }
}

/// Whether the feature level allows records, or nothing keeps it from rising that far.
fn has_history(state: &State) -> bool {
    state.level() >= TOPICS || (!state.is_level_held() && state.controls().all(|node| node.level >= TOPICS))
}
