//! Plans the moves of one instance, from the workers that have changed since its last plan.

use super::affinity::{Affinity, Deferred};
use super::group_index::{GroupIndex, Grouping, Occupancy};
use super::load::Loads;
use super::workers::{self, Workers};
use super::{Requirements, entry_mut, partitions};
use crate::flows::assign::Move;
use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::{NodeId, ShortId};
use std::cell::LazyCell;
use std::collections::BTreeSet;

/// The placer's cached state for one instance.
#[derive(Debug, Default)]
pub(super) struct InstanceTracker {
    /// `None` if the instance gets no tasks, for example because it is stopped.
    pub(super) requirements: Option<Requirements>,
    /// Whether the requirements [allow](Requirements::allow) each worker, indexed by short id.
    allowed: Vec<bool>,
    /// Whether each worker is eligible for a task and has none yet, indexed by short id.
    free: Vec<bool>,
    /// The workers to examine in the next plan.
    pub(super) changed: Vec<NodeId>,
    /// Whether the next plan is the first, which also examines all allowed workers.
    is_new: bool,
    deferred: Deferred,
    /// Empty without `--per`.
    groups: GroupIndex,
}

/// What the instances of one plan have in common.
#[derive(Clone, Copy)]
pub(super) struct PlanContext<'a> {
    pub(super) state: &'a State,
    pub(super) workers: &'a Workers,
    pub(super) loads: &'a Loads,
    pub(super) now_ms: Option<u64>,
}

/// Records which of the trackers' requirements allow a worker. Its labels are parsed once for all selectors.
pub(super) fn match_worker<'a>(node: &Node, trackers: impl Iterator<Item = &'a mut InstanceTracker>) {
    let labels = LazyCell::new(|| node.label_pairs());
    let lookup = |name: &str| labels.iter().find(|(label, _)| label == name).map(|(_, value)| *value);
    for tracker in trackers {
        if let Some(requirements) = &tracker.requirements {
            *entry_mut(&mut tracker.allowed, node.short_id) = requirements.allow(node, &lookup);
        }
    }
}

/// Whether a task can never get a lease, because its worker is below the floor and lacks a valid revision. A restore
/// leaves such tasks, and they must go to run elsewhere.
fn is_stranded(task: &Task, node: &Node) -> bool {
    let has_revision = || task.status.as_ref().is_some_and(|status| task.may_run(status.revision));
    task.leased
        && node.is_below_floor()
        && !node.is_disconnected()
        && task.should_run()
        && !task.is_done()
        && !has_revision()
}

impl InstanceTracker {
    /// Every worker must go through [`match_worker`] before the first plan.
    pub(super) fn new(state: &State, instance: &Instance) -> Self {
        let requirements = Requirements::for_instance(state, &instance.for_placement());
        let mut changed = workers::with_tasks(state, instance);
        // Data locations outlive the registration of their workers.
        changed.extend(state.flows.grouping().vacant_locations(instance).into_iter().map(|location| location.node));
        Self { requirements, changed, is_new: true, ..Self::default() }
    }

    /// Discards what is known of a worker's old record, whose short id may pass to another worker.
    pub(super) fn invalidate(&mut self, worker: ShortId) {
        *entry_mut(&mut self.free, worker) = false;
    }

    /// The label of `--per`, if the instance has one and gets tasks.
    pub(super) fn per(&self) -> Option<&str> {
        self.requirements.as_ref()?.per.as_deref()
    }

    /// Whether a new task takes something that another instance could have instead.
    pub(super) fn needs_room(&self) -> bool {
        self.requirements.as_ref().is_some_and(|it| !(it.reserve.is_zero() && it.ports.is_empty()))
    }

    /// Whether the next plan may have workers to examine.
    pub(super) fn has_work(&self) -> bool {
        let Deferred { delayed, lacking_room } = &self.deferred;
        self.is_new || !(self.changed.is_empty() && delayed.is_empty() && lacking_room.is_empty())
    }

    /// Plans the moves for one instance. `grouping` is that of [`Self::per`]. Adds the workers whose leases must expire
    /// to `to_close`.
    pub(super) fn plan(
        &mut self,
        context: PlanContext,
        instance: &Instance,
        mut grouping: Option<&mut Grouping>,
        to_close: &mut BTreeSet<NodeId>,
    ) -> Vec<(NodeId, Move)> {
        let PlanContext { state, workers, loads, .. } = context;
        let changed = self.take_changed(context);
        if changed.is_empty() {
            return Vec::new();
        }
        let mut moves = Vec::new();
        let placing = instance.for_placement();
        // While a rollout moves tasks, its waves add them instead.
        let adds_all = instance.on == Distribution::All && instance.moving_rollout().is_none();
        let tasks = workers::tasks_at(state, instance, &changed);
        let locations = if grouping.is_some() { workers::locations_at(state, instance, &changed) } else { Vec::new() };
        for (index, &id) in changed.iter().enumerate() {
            let task = tasks[index];
            let bound_group = match &mut grouping {
                Some(grouping) => {
                    self.track_occupant(state, &placing, grouping, id, Occupancy::new(task, locations[index]))
                }
                None => None,
            };
            let Some(worker) = workers.get(id) else { continue };
            let node = &*worker.node;
            if task.is_some_and(|task| node.is_disconnected() && node.closing.is_none() && task.has_lease()) {
                to_close.insert(id);
                self.changed.push(id);
            }
            let Some(requirements) = &self.requirements else { continue };
            let group = grouping.as_ref().and_then(|grouping| grouping.group_of(worker.short_id));
            let is_in_group = grouping.is_none() || (group.is_some() && bound_group.or(group) == group);
            let fits = is_in_group
                && self.is_allowed(worker.short_id)
                && requirements.has_source_on(state, node)
                && (node.has_runtime(&requirements.runtime) || task.is_some_and(|task| !task.leased));
            let is_free = task.is_none() && fits && worker.accepts_tasks;
            *entry_mut(&mut self.free, worker.short_id) = is_free && requirements.level <= worker.level;
            if is_free && let Some(group) = group {
                self.groups.set_candidate(worker.short_id, group);
            }
            match task {
                None if is_free && adds_all && !loads.has_room(worker.short_id, requirements) => {
                    self.deferred.lacking_room.insert(worker.short_id);
                }
                None if is_free && adds_all => moves.push((id, Move::Add)),
                Some(task) if is_stranded(task, node) => moves.push((id, Move::Drop)),
                Some(task) if !fits && requirements.is_left_to_rollout(task, node) => (),
                Some(task) if !fits && !node.is_draining() && state.flows.ended_jobs().has_ended(task) => (),
                Some(task) if !fits && task.should_run() && !task.is_done() => moves.push((id, Move::Drop)),
                _ => (),
            }
        }
        // Exclusive work is placed only in a plan without other moves, so that a task being dropped gets no partitions.
        if moves.is_empty() && placing.on != Distribution::All {
            moves = self.place_exclusive(context, &placing, grouping.as_deref());
        }
        self.changed.extend(moves.iter().map(|(node, _)| *node));
        moves
    }

    fn is_allowed(&self, worker: ShortId) -> bool {
        self.allowed.get(worker.0 as usize) == Some(&true)
    }

    /// Takes the workers to examine, sorted: those that have changed, were delayed, or have gained room.
    fn take_changed(&mut self, context: PlanContext) -> Vec<NodeId> {
        let mut changed = std::mem::take(&mut self.changed);
        if std::mem::take(&mut self.is_new) {
            changed.extend(context.workers.iter().filter(|it| self.is_allowed(it.short_id)).map(|it| it.id));
        }
        changed.append(&mut self.deferred.delayed);
        if let Some(requirements) = &self.requirements {
            let with_room = self.deferred.lacking_room.extract_if(.., |id| context.loads.has_room(*id, requirements));
            changed.extend(with_room.filter_map(|id| context.state.nodes().short_ids.get(&id)));
        }
        // The list consists of a few sorted runs, which the stable sort only merges.
        changed.sort();
        changed.dedup();
        changed
    }

    /// Indexes a worker's task or data under `--per`. Returns the group to which a task or a pin binds the worker.
    fn track_occupant(
        &mut self,
        state: &State,
        instance: &Instance,
        grouping: &mut Grouping,
        worker: NodeId,
        occupancy: Option<Occupancy>,
    ) -> Option<usize> {
        let occupied =
            occupancy.and_then(|occupancy| Some((grouping.number(occupancy.group(state, instance)?), occupancy)));
        let bound_group = occupied.as_ref().filter(|(_, occupancy)| occupancy.is_binding()).map(|(group, _)| *group);
        self.groups.set_occupant(worker, occupied);
        bound_group
    }

    /// Plans the missing exclusive tasks, and the distribution of partitions.
    fn place_exclusive(
        &mut self,
        context: PlanContext,
        instance: &Instance,
        grouping: Option<&Grouping>,
    ) -> Vec<(NodeId, Move)> {
        let PlanContext { state, loads, now_ms, .. } = context;
        let Self { requirements: Some(requirements), free, deferred, groups, .. } = self else { return Vec::new() };
        let capacity = state.flows.moves().wave_capacity(instance);
        let data_policy = state.flows.apps.data_policy(instance);
        let affinity = Affinity { state, instance, data_policy, requirements, free, loads, now_ms };
        let mut chosen = Vec::new();
        if let Some(grouping) = grouping {
            while chosen.len() < capacity
                && let Some((number, members)) = groups.pop_changed()
            {
                let group = members.to_group(instance, grouping.value(number));
                chosen.extend(affinity.choose(&group, group.remaining(), members.candidates.iter().copied(), deferred));
            }
        } else if !instance.is_adopting(None) {
            let mut whole = state.flows.grouping().groups(instance);
            let group = whole.entry(None);
            let candidates = (0..).take(affinity.free.len()).map(ShortId);
            if matches!(instance.on, Distribution::Partitions(_)) {
                return partitions::plan(state, instance, affinity.requirements, |count| {
                    affinity.choose(group, count, candidates, deferred).into_iter().take(capacity).collect()
                });
            }
            chosen = affinity.choose(group, group.remaining(), candidates, deferred);
        }
        chosen.into_iter().take(capacity).map(|node| (node, Move::Add)).collect()
    }
}
