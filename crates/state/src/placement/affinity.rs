//! Chooses workers for new exclusive tasks: first those with the instance's data, then the least loaded.

use super::Requirements;
use super::load::Loads;
use crate::flows::groups::Group;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::queue::TargetState;
use longshore_wire::data::DataPolicy;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::{NodeId, ShortId};
use std::collections::{BTreeSet, BinaryHeap};

/// A worker must have been ready for this long before it replaces a disconnected worker that has the data. After a
/// shared outage, workers reconnect within one connection timeout and one backoff of each other.
const RECONNECT_GRACE_MS: u64 = 20_000;
/// The same delay if the worker with the data is drained or on standby. Operators often make several workers ready in a
/// row.
const READY_GRACE_MS: u64 = 3000;
/// Stands for the wait for a rebooting machine, which its reboot's deadline ends.
const UNTIL_REBOOT_ENDS: u64 = u64::MAX;

/// The inputs for choosing an instance's workers, with a preference for those that already store its data.
pub(super) struct Affinity<'a> {
    pub(super) state: &'a State,
    pub(super) instance: &'a Instance,
    pub(super) data_policy: DataPolicy,
    /// The selector, runtime and feature level that the instance requires of a worker.
    pub(super) requirements: &'a Requirements,
    /// Whether each worker can accept a task of the instance, indexed by short id.
    pub(super) free: &'a [bool],
    pub(super) loads: &'a Loads,
    /// The Unix time in milliseconds. If `None`, no placement is delayed.
    pub(super) now_ms: Option<u64>,
}

/// The workers that could not get a task yet.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// These wait for a worker that has the data, and are examined in the next plan.
    pub(super) delayed: Vec<NodeId>,
    /// These are examined once the task's reservation fits.
    pub(super) lacking_room: BTreeSet<ShortId>,
}

impl Affinity<'_> {
    /// Chooses up to `count` of the `candidates` for a group's new tasks.
    pub(super) fn choose(
        &self,
        group: &Group,
        count: usize,
        candidates: impl Iterator<Item = ShortId>,
        deferred: &mut Deferred,
    ) -> Vec<NodeId> {
        if count == 0 || self.instance.is_adopting(group.value) {
            return Vec::new();
        }
        // Tasks that have run on all workers have left data, but no locations.
        let flows = &self.state.flows;
        let may_have_data = group.vacant.is_empty() && !flows.locations.known.is_empty();
        let lacks_data = |id| {
            !may_have_data
                || flows.nodes().short_ids.get(&id).is_none_or(|node| !flows.holds_data(self.instance, *node))
        };
        // The `count` workers with such data, or else with the fewest tasks. Ties go to the smallest short id.
        let mut best = BinaryHeap::new();
        let mut lacking_room = Vec::new();
        for id in candidates {
            if !self.is_free(id) {
                continue;
            }
            let rank = ((lacks_data(id), self.loads.task_count(id)), id);
            if !self.loads.has_room(id, self.requirements) {
                lacking_room.push(id);
            } else if best.len() < count {
                best.push(rank);
            } else if best.peek().is_some_and(|worst| rank < *worst) {
                best.pop();
                best.push(rank);
            }
        }
        let ranked = best.into_sorted_vec();
        let (chosen, delayed) = self.prefer_data(group, count, |limit| self.least_loaded(&ranked, limit));
        deferred.delayed.extend(delayed);
        if chosen.len() < count {
            deferred.lacking_room.extend(lacking_room);
        }
        chosen
    }

    /// The first `count` of the ranked workers.
    fn least_loaded(&self, ranked: &[((bool, u32), ShortId)], count: usize) -> Vec<NodeId> {
        ranked.iter().take(count).filter_map(|(_, id)| self.state.nodes().short_ids.get(id).copied()).collect()
    }

    /// Returns up to `count` chosen workers, and the workers that were delayed and must be examined again.
    /// `least_loaded` returns up to the given number of free workers, best first.
    fn prefer_data(
        &self,
        group: &Group,
        count: usize,
        least_loaded: impl FnOnce(usize) -> Vec<NodeId>,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let state = self.state;
        if !state.flows.nodes().tracks_data() || self.data_policy == DataPolicy::Scratch {
            return (least_loaded(count), Vec::new());
        }
        let count = count.saturating_sub(self.exited_task_count(group));
        if group.vacant.is_empty() {
            return (least_loaded(count), Vec::new());
        }
        let vacant = &group.vacant;
        let (best, older) = vacant.split_at(count.min(vacant.len()));
        let mut chosen = Vec::new();
        // For each task that may go to another worker, how long that worker must have been ready.
        let mut delays = vec![0; (count - best.len()).min(self.free.len())];
        for location in best {
            match state.nodes().node(location.node) {
                _ if self.can_take(group, location.node) => chosen.push(location.node),
                _ if location.pinned => {}
                node => delays.push(node.map_or(0, |node| self.grace_ms(group, node))),
            }
        }
        delays.sort_unstable();
        let mut seen: BTreeSet<NodeId> = chosen.iter().copied().collect();
        let older = older.iter().map(|location| location.node).filter(|node| self.can_take(group, *node));
        let others = older
            .chain(least_loaded(count))
            .filter(|node| seen.insert(*node))
            .filter_map(|node| state.nodes().node(node));
        let mut delayed = Vec::new();
        for (node, delay) in others.zip(delays) {
            // `since_ms` is from the clock of the worker's owner, which may be ahead.
            if delay == UNTIL_REBOOT_ENDS || self.now_ms.is_some_and(|now| now.abs_diff(node.since_ms) < delay) {
                delayed.push(node.id);
            } else {
                chosen.push(node.id);
            }
        }
        (chosen, delayed)
    }

    /// The number of exited tasks that no longer count toward the instance, and whose workers are pinned, or can take
    /// a new task, as soon as the old record is removed.
    fn exited_task_count(&self, group: &Group) -> usize {
        let Self { state, instance, requirements, .. } = *self;
        let tasks = group.tasks.iter().filter(|task| task.app == instance.app);
        let exited = tasks.filter(|task| task.exclusive && !task.assigned && task.state().is_final());
        let can_return = |node: &Node| node.accepts_tasks() && requirements.are_met_by(state, node);
        let is_awaited =
            |task: &Task| state.flows.data().is_pinned(task) || state.nodes().node(task.node).is_some_and(can_return);
        exited.filter(|task| is_awaited(task)).count()
    }

    /// Whether a worker is eligible for a task of the instance, and has none yet.
    fn is_free(&self, worker: ShortId) -> bool {
        self.free.get(worker.0 as usize) == Some(&true)
    }

    /// Whether a worker with a group's data is free, still in that group, and has room.
    fn can_take(&self, group: &Group, node: NodeId) -> bool {
        self.state.nodes().node(node).is_some_and(|node| {
            self.is_free(node.short_id)
                && self.instance.group_of(node) == group.value
                && self.loads.has_room(node.short_id, self.requirements)
        })
    }

    /// How long to wait for a worker that has the data but is not free, in milliseconds.
    fn grace_ms(&self, group: &Group, node: &Node) -> u64 {
        match node.desired_state {
            _ if self.instance.group_of(node) != group.value => 0,
            _ if self.state.is_rebooting_with_data(self.instance, node) => UNTIL_REBOOT_ENDS,
            DesiredNodeState::Ready if self.requirements.are_met_by(self.state, node) => RECONNECT_GRACE_MS,
            DesiredNodeState::Ready => 0,
            DesiredNodeState::Standby | DesiredNodeState::Drained => READY_GRACE_MS,
        }
    }
}

impl State {
    /// Whether `node reboot` has taken down a worker that has files of this instance, and is still on time.
    pub(super) fn is_rebooting_with_data(&self, instance: &Instance, node: &Node) -> bool {
        node.desired_state == DesiredNodeState::Ready
            && self.queue().reboot_of(self.nodes(), node.id).is_some_and(|it| it.state() == TargetState::Started)
            && self.flows.locations.known.contains_key(&(node.id, instance.name.clone(), instance.app.clone()))
    }
}
