//! A worker's total memory and CPUs, against which reservations are counted.

use crate::command::Command;
use crate::machine::State;
use crate::outcome::{Outcome, Reply};
use longshore_wire::NodeId;
use longshore_wire::resources::Resources;

impl State {
    /// The command that records a worker's totals, if the record differs and the cluster can store them.
    pub fn capacity_update(&self, node: NodeId, capacity: Resources) -> Option<Command> {
        let record = self.nodes().node(node).filter(|record| record.is_worker())?;
        let needs_update = record.capacity != capacity;
        needs_update.then_some(Command::SetCapacity { node, capacity })
    }

    /// The worker keeps its tasks, even if they no longer fit.
    pub(super) fn set_capacity(&mut self, node: NodeId, capacity: Resources) -> Outcome {
        self.nodes_mut().worker_mut(node)?.capacity = capacity;
        Ok(Reply::Done)
    }
}
