//! Chooses the workers for new exclusive tasks: first those with the instance's data, then the idlest.

use super::Needs;
use crate::flows::record::Instance;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::NodeId;
use longshore_wire::data::DataPolicy;
use longshore_wire::task::WantedState;
use std::collections::BTreeSet;

/// For this long after its own return, a worker does not take the place of a disconnected one that has the data. After a common
/// outage workers return within a connection timeout and a reconnect pause of each other.
const RECONNECT_MS: u64 = 20_000;
/// The same if the worker with the data is drained or on standby: operators make several ready in a row.
const READY_MS: u64 = 3000;

/// One choice for one instance.
pub(super) struct Affinity<'a> {
    pub(super) state: &'a State,
    pub(super) instance: &'a Instance,
    pub(super) needs: &'a Needs,
    /// Which workers can take a task of it, by short id.
    pub(super) free: &'a [bool],
    /// Unix milliseconds; without a clock nothing is delayed.
    pub(super) now_ms: Option<u64>,
}

impl Affinity<'_> {
    /// Up to `wanted` workers, and those that were held back and must be looked at again. `idlest` ranks so many free workers.
    pub(super) fn choose(
        &self,
        wanted: usize,
        idlest: impl FnOnce(usize) -> Vec<NodeId>,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let Self { state, instance, .. } = *self;
        if wanted == 0 || !state.tracks_data() || state.data_policy(instance) == DataPolicy::Scratch {
            return (idlest(wanted), Vec::new());
        }
        let (wanted, vacant) = (wanted.saturating_sub(self.ending()), state.vacant_locations(instance));
        let (best, older) = vacant.split_at(wanted.min(vacant.len()));
        // For each place that another worker may get: for how long that one must have been ready.
        let (mut chosen, mut delays) = (Vec::new(), vec![0; (wanted - best.len()).min(self.free.len())]);
        for location in best {
            match state.node(location.node) {
                _ if self.is_free(location.node) => chosen.push(location.node),
                _ if location.pinned => {}
                node => delays.push(node.map_or(0, |node| self.delay(node))),
            }
        }
        delays.sort_unstable();
        let mut seen: BTreeSet<NodeId> = chosen.iter().copied().collect();
        let older = older.iter().map(|location| location.node).filter(|node| self.is_free(*node));
        let others = older.chain(idlest(wanted)).filter(|node| seen.insert(*node)).filter_map(|node| state.node(node));
        let mut delayed = Vec::new();
        for (node, delay) in others.zip(delays) {
            // The time is that of the worker's owner, whose clock may be ahead.
            match self.now_ms.is_some_and(|now| now.abs_diff(node.since_ms) < delay) {
                true => delayed.push(node.id),
                false => chosen.push(node.id),
            }
        }
        (chosen, delayed)
    }

    /// Tasks that no longer hold a place, but whose workers will be free for it as soon as their records are gone.
    fn ending(&self) -> usize {
        let Self { state, instance, needs, .. } = *self;
        let is_pinned = state.data_policy(instance) == DataPolicy::Pinned;
        let tasks = state.tasks_of_instance(&instance.name).filter(|task| task.app == instance.app);
        let ended = tasks.filter(|task| task.exclusive && !task.assigned && task.state().is_final());
        let nodes = ended.filter_map(|task| state.node(task.node));
        nodes.filter(|node| is_pinned || (node.takes_tasks() && needs.fit(node))).count()
    }

    fn is_free(&self, node: NodeId) -> bool {
        self.state.node(node).is_some_and(|node| self.free.get(node.short_id.0 as usize) == Some(&true))
    }

    /// How long to wait for a worker that has the data and is not free.
    fn delay(&self, node: &Node) -> u64 {
        match node.wanted {
            WantedState::Ready if self.needs.fit(node) => RECONNECT_MS,
            WantedState::Ready => 0,
            WantedState::Standby | WantedState::Drained => READY_MS,
        }
    }
}
