//! Chooses workers for new exclusive tasks: first those with the instance's data, then the least loaded.

use super::Requirements;
use crate::flows::record::Instance;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::NodeId;
use longshore_wire::data::DataPolicy;
use longshore_wire::task::DesiredNodeState;
use std::collections::BTreeSet;

/// A worker must have been ready for this long before it replaces a disconnected worker that has the data. After a
/// shared outage, workers reconnect within one connection timeout and one backoff of each other.
const RECONNECT_GRACE_MS: u64 = 20_000;
/// The same delay if the worker with the data is drained or on standby. Operators often make several workers ready in a
/// row.
const READY_GRACE_MS: u64 = 3000;

/// The inputs for choosing an instance's workers, with a preference for those that already store its data.
pub(super) struct Affinity<'a> {
    pub(super) state: &'a State,
    pub(super) instance: &'a Instance,
    /// The selector, runtime and feature level that the instance requires of a worker.
    pub(super) requirements: &'a Requirements,
    /// Whether each worker can accept a task of the instance, indexed by short id.
    pub(super) free: &'a [bool],
    /// The Unix time in milliseconds. If `None`, no placement is delayed.
    pub(super) now_ms: Option<u64>,
}

impl Affinity<'_> {
    /// Returns up to `count` chosen workers, and the workers that were delayed and must be examined again.
    /// `least_loaded` returns up to the given number of free workers, best first.
    pub(super) fn choose(
        &self,
        count: usize,
        least_loaded: impl FnOnce(usize) -> Vec<NodeId>,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let Self { state, instance, .. } = *self;
        if count == 0 || !state.tracks_data() || state.data_policy(instance) == DataPolicy::Scratch {
            return (least_loaded(count), Vec::new());
        }
        let count = count.saturating_sub(self.exited_task_count());
        let vacant = state.vacant_locations(instance);
        let (best, older) = vacant.split_at(count.min(vacant.len()));
        let mut chosen = Vec::new();
        // For each task that may go to another worker, how long that worker must have been ready.
        let mut delays = vec![0; (count - best.len()).min(self.free.len())];
        for location in best {
            match state.node(location.node) {
                _ if self.is_free(location.node) => chosen.push(location.node),
                _ if location.pinned => {}
                node => delays.push(node.map_or(0, |node| self.grace_ms(node))),
            }
        }
        delays.sort_unstable();
        let mut seen: BTreeSet<NodeId> = chosen.iter().copied().collect();
        let older = older.iter().map(|location| location.node).filter(|node| self.is_free(*node));
        let others =
            older.chain(least_loaded(count)).filter(|node| seen.insert(*node)).filter_map(|node| state.node(node));
        let mut delayed = Vec::new();
        for (node, delay) in others.zip(delays) {
            // `since_ms` is from the clock of the worker's owner, which may be ahead.
            if self.now_ms.is_some_and(|now| now.abs_diff(node.since_ms) < delay) {
                delayed.push(node.id);
            } else {
                chosen.push(node.id);
            }
        }
        (chosen, delayed)
    }

    /// The number of exited tasks that no longer count toward the instance, and whose workers can take a new task as
    /// soon as the old record is removed.
    fn exited_task_count(&self) -> usize {
        let Self { state, instance, requirements, .. } = *self;
        let is_pinned = state.data_policy(instance) == DataPolicy::Pinned;
        let tasks = state.tasks_of_instance(&instance.name).filter(|task| task.app == instance.app);
        let exited = tasks.filter(|task| task.exclusive && !task.assigned && task.state().is_final());
        let nodes = exited.filter_map(|task| state.node(task.node));
        nodes.filter(|node| is_pinned || (node.accepts_tasks() && requirements.are_met_by(node))).count()
    }

    /// Whether a worker is eligible for a task of the instance, and has none yet.
    fn is_free(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| self.free.get(node.short_id.0 as usize) == Some(&true))
    }

    /// How long to wait for a worker that has the data but is not free, in milliseconds.
    fn grace_ms(&self, node: &Node) -> u64 {
        match node.desired_state {
            DesiredNodeState::Ready if self.requirements.are_met_by(node) => RECONNECT_GRACE_MS,
            DesiredNodeState::Ready => 0,
            DesiredNodeState::Standby | DesiredNodeState::Drained => READY_GRACE_MS,
        }
    }
}
