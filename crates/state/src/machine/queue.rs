//! Connects the queue to the nodes, tokens and events that its rules need.

use crate::machine::State;
use crate::outcome::ApplyContext;
use crate::queue::{Queue, QueueUpdate};
use longshore_wire::Digest;
use std::collections::BTreeSet;

impl State {
    pub const fn queue(&self) -> &Queue {
        &self.queue
    }

    /// The archives and queued files that every control node stores. A backup needs only the archives, because a
    /// restore ends everything that is queued.
    pub fn replicated_blobs(&self) -> BTreeSet<Digest> {
        self.flows.blobs().into_keys().chain(self.queue.files()).collect()
    }

    pub(crate) const fn update_queue(&mut self, ctx: ApplyContext) -> QueueUpdate<'_> {
        QueueUpdate { queue: &mut self.queue, auth: &mut self.flows.auth, topics: &mut self.topics, ctx }
    }
}
