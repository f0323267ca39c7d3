//! Connects the queue to the nodes, tokens and events that its rules need.

use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome};
use crate::queue::{Queue, QueueCommand, QueueUpdate};
use longshore_wire::{Code, Digest, Failure};
use std::collections::BTreeSet;

impl State {
    pub const fn queue(&self) -> &Queue {
        &self.queue
    }

    /// The archives and queued files that every control node stores. A backup needs only the archives, because a
    /// restore ends everything that is queued.
    pub fn replicated_blobs(&self) -> BTreeSet<Digest> {
        self.flows.apps.blobs().into_keys().chain(self.queue.files()).collect()
    }

    pub(super) fn apply_queue_command(&mut self, ctx: ApplyContext, command: &QueueCommand) -> Outcome {
        if let QueueCommand::Start { clearance: Some(clearance), .. } = command {
            let mut tasks = clearance.workers(self.nodes()).flat_map(|worker| self.flows.tasks.on(worker));
            if tasks.any(|task| task.revision.max(task.update) > clearance.revision)
                || clearance.newly_drained(self.nodes()).next().is_some()
            {
                return Err(Failure::new(Code::Conflict, "a task of the site has just changed; ask the gate again"));
            }
        }
        self.update_queue(ctx).apply(command)
    }

    pub(crate) const fn update_queue(&mut self, ctx: ApplyContext) -> QueueUpdate<'_> {
        QueueUpdate { queue: &mut self.queue, auth: &mut self.flows.auth, topics: &mut self.topics, ctx }
    }
}
