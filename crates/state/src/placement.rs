//! The placer, which compares desired placement with the current assignments and produces the commands to reconcile
//! them.
//!
//! It is pure and incremental: it retains the state of its last plan, and examines only the workers, tasks and
//! instances that have changed. Apply validates its commands again, so a plan for a stale state is harmless. A
//! disconnected worker retains its tasks until its leases have expired. A drained worker loses them once it has started
//! to stop them.

mod affinity;
pub(crate) mod coverage;
mod group_index;
mod load;
mod partitions;
mod requirements;
mod tracker;
mod unplaced;
mod vacant_sites;
mod workers;

pub use crate::flows::data::{DataFate, Relabelling};
pub use unplaced::{Unplaced, UnplacedCause, UnplacedGroup};
pub use vacant_sites::{VacancyCause, VacantSite};

use crate::command::Command;
use crate::flows::assign::{Assignment, Move};
use crate::flows::options::InstanceSpec;
use crate::flows::record::Instance;
use crate::machine::State;
use crate::nodes::diff_key;
use crate::nodes::settings::MAX_NODES_PER_COMMAND;
use crate::outcome::ApplyContext;
use group_index::Grouping;
use imbl::ordmap::DiffItem;
use load::LoadTracker;
use longshore_wire::{Failure, ShortId};
use requirements::Requirements;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use tracker::{InstanceTracker, PlanContext, match_worker};
use workers::Workers;

/// Plans task assignments. The first plan examines the whole state, and later ones only the changes.
#[derive(Debug, Default)]
pub struct Placer {
    /// The state for which the last plan was made.
    last_state: State,
    workers: Workers,
    /// The groups of each label that an instance uses with `--per`.
    groupings: BTreeMap<String, Grouping>,
    load: LoadTracker,
    /// In a dry run, the only instance to plan. The others still count toward the load.
    only_instance: Option<String>,
    instances: BTreeMap<String, InstanceTracker>,
    /// The Unix time in milliseconds; `None` if plans must not wait for a worker that has an instance's data.
    now_ms: Option<u64>,
}

impl Placer {
    /// A placer that plans only this instance.
    pub(crate) fn for_instance(name: &str) -> Self {
        Self { only_instance: Some(name.to_owned()), ..Self::default() }
    }

    /// Sets the Unix time in milliseconds for later plans. Without it, plans never wait for a worker that has an
    /// instance's data.
    pub const fn set_time(&mut self, now_ms: u64) {
        self.now_ms = Some(now_ms);
    }

    /// The commands that reconcile the assignments with the desired state. Uncommitted ones recur in the next plan.
    pub fn plan(&mut self, state: &State) -> Vec<Command> {
        self.track_changes(state);
        // Also counts the tasks that this plan adds, so that several instances do not all choose the same idle worker.
        let mut load = Cow::Borrowed(&self.load.loads);
        let mut commands = Vec::new();
        let mut to_close = BTreeSet::new();
        // Instances that wait for room get it in the order in which they were started.
        let trackers = self.instances.iter_mut().filter(|(_, tracker)| tracker.has_work());
        let mut trackers =
            Vec::from_iter(trackers.filter_map(|(name, it)| Some((state.flows.instances.get(name)?, it))));
        trackers.sort_by_key(|(instance, tracker)| tracker.needs_room().then_some(instance.revision));
        for (instance, tracker) in trackers {
            let context = PlanContext { state, workers: &self.workers, loads: &load, now_ms: self.now_ms };
            let grouping = tracker.per().and_then(|label| self.groupings.get_mut(label));
            let moves = tracker.plan(context, instance, grouping, &mut to_close);
            if let Some(required) = &tracker.requirements {
                for (node, change) in &moves {
                    if matches!(change, Move::Add)
                        && let Some(worker) = self.workers.get(*node)
                    {
                        load.to_mut().add(worker.short_id, required.reserve, &required.ports);
                    }
                }
            }
            commands.extend(moves.chunks(MAX_NODES_PER_COMMAND).map(|moves| {
                Command::Assign(Assignment {
                    instance: instance.name.clone(),
                    revision: instance.revision,
                    moves: moves.to_vec(),
                })
            }));
        }
        commands.extend(
            Vec::from_iter(to_close)
                .chunks(MAX_NODES_PER_COMMAND)
                .map(|workers| Command::CloseWorkers(workers.to_vec())),
        );
        commands
    }

    /// Each instance with `data_from`, and the source that it was last planned with.
    fn readers<'a>(&self, state: &'a State) -> Vec<(&'a Instance, String)> {
        let reader = |(name, tracker): (&String, &InstanceTracker)| {
            let (_, source) = tracker.requirements.as_ref()?.source.as_ref()?;
            Some((state.flows.instances.get(name)?, source.clone()))
        };
        self.instances.iter().filter_map(reader).collect()
    }

    /// Compares the state with that of the last plan, and updates the workers' loads and the workers to re-examine.
    fn track_changes(&mut self, state: &State) {
        let last_state = std::mem::replace(&mut self.last_state, state.for_placer());
        let mut changed_instances: Vec<&String> = last_state
            .flows
            .instances
            .by_name
            .diff(&state.flows.instances.by_name)
            .map(|item| diff_key(&item))
            .collect();
        let readers = self.readers(state);
        for (reader, source) in &readers {
            let current = state.flows.catalog().data_source(reader, reader.for_placement().version);
            if current != Some(source) && !changed_instances.contains(&&reader.name) {
                changed_instances.push(&reader.name);
            }
        }
        for name in &changed_instances {
            self.instances.remove(*name);
            self.load.update_instance(&last_state, state, name);
        }
        self.track_workers(&last_state, state);
        self.track_tasks(&last_state, state, &readers);
        for item in last_state.flows.locations.all.diff(&state.flows.locations.all) {
            let (instance, _, node) = diff_key(&item);
            if let Some(tracker) = self.instances.get_mut(instance) {
                tracker.changed.push(*node);
            }
        }
        if !changed_instances.is_empty() {
            self.add_trackers(state, &changed_instances);
            self.update_groupings();
        }
    }

    fn track_workers(&mut self, last_state: &State, state: &State) {
        for item in last_state.nodes().by_id.diff(&state.nodes().by_id) {
            self.workers.update(&item);
            if let DiffItem::Add(_, new) | DiffItem::Update { new: (_, new), .. } = item {
                self.load.loads.set_capacity(new);
                match_worker(new, self.instances.values_mut());
                for (label, grouping) in &mut self.groupings {
                    grouping.update(label, new);
                }
            }
            for tracker in self.instances.values_mut() {
                tracker.changed.push(*diff_key(&item));
                if let DiffItem::Remove(_, old) | DiffItem::Update { old: (_, old), .. } = item {
                    tracker.invalidate(old.short_id);
                }
            }
        }
    }

    fn track_tasks(&mut self, last_state: &State, state: &State, readers: &[(&Instance, String)]) {
        let mut changes = last_state.flows.tasks.by_instance.diff(&state.flows.tasks.by_instance).peekable();
        // The changes are ordered by instance, so each instance is looked up once.
        while let Some((instance, _)) = changes.peek().map(diff_key) {
            let instance: &str = instance;
            let mut load = self.load.of_instance(instance);
            let mut changed = Vec::new();
            while let Some(item) = changes.next_if(|item| *diff_key(item).0 == *instance) {
                let id = diff_key(&item).1;
                if let DiffItem::Remove(_, old) | DiffItem::Update { old: (_, old), .. } = item
                    && let Some(node) = last_state.nodes().node(id)
                {
                    load.remove_task(node.short_id, old);
                }
                if let DiffItem::Add(_, new) | DiffItem::Update { new: (_, new), .. } = item
                    && let Some(worker) = self.workers.get(id)
                {
                    load.add_task(worker.short_id, new);
                }
                changed.push(id);
            }
            let its_readers = readers.iter().filter(|(_, source)| source == instance);
            for name in its_readers.map(|(reader, _)| reader.name.as_str()).chain([instance]) {
                if let Some(tracker) = self.instances.get_mut(name) {
                    tracker.changed.extend_from_slice(&changed);
                }
            }
        }
    }

    /// Starts to track those of these instances that exist.
    fn add_trackers(&mut self, state: &State, names: &[&String]) {
        let mut trackers = Vec::new();
        for instance in names.iter().filter_map(|name| state.flows.instances.get(name)) {
            if self.only_instance.as_ref().is_none_or(|name| *name == instance.name) {
                trackers.push((instance.name.clone(), InstanceTracker::new(state, instance)));
            }
        }
        for worker in self.workers.iter() {
            match_worker(&worker.node, trackers.iter_mut().map(|(_, tracker)| tracker));
        }
        self.instances.extend(trackers);
    }

    /// Leaves one grouping for each label that an instance uses with `--per`.
    fn update_groupings(&mut self) {
        let mut old = std::mem::take(&mut self.groupings);
        for label in self.instances.values().filter_map(InstanceTracker::per) {
            if !self.groupings.contains_key(label) {
                let grouping = old.remove(label).unwrap_or_else(|| Grouping::new(label, &self.workers));
                self.groupings.insert(label.to_owned(), grouping);
            }
        }
    }
}

/// A worker's entry in a table indexed by short id. The table grows as needed, and stays small because short ids are
/// reused.
fn entry_mut<T: Default + Clone>(table: &mut Vec<T>, id: ShortId) -> &mut T {
    if table.len() <= id.0 as usize {
        // In steps, because a full plan fills two tables for each instance.
        table.resize((id.0 as usize + 1).next_multiple_of(64), T::default());
    }
    &mut table[id.0 as usize]
}

impl State {
    /// A copy with only the parts that the placer compares. It omits the keys, so that old values are not retained.
    fn for_placer(&self) -> Self {
        let mut copy = Self::default();
        copy.nodes_mut().by_id.clone_from(&self.nodes().by_id);
        copy.flows.tasks.by_instance.clone_from(&self.flows.tasks.by_instance);
        copy.flows.instances.by_name.clone_from(&self.flows.instances.by_name);
        copy.flows.locations.clone_from(&self.flows.locations);
        copy
    }

    /// A copy of the state in which this flow has been started and placed.
    ///
    /// # Errors
    /// The error with which a real start would be rejected.
    pub fn dry_run_start(&self, spec: &InstanceSpec, now_ms: u64) -> Result<Self, Failure> {
        let mut state = self.clone();
        let ctx = ApplyContext { index: self.nodes().applied + 1, now_ms, reply_budget: 0 };
        state.execute(ctx, &Command::StartInstance(spec.clone()))?;
        for command in Placer::for_instance(&spec.instance).plan(&state) {
            state.execute(ctx, &command)?;
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flows::options::Distribution;
    use crate::nodes::registry::tests::worker;
    use crate::snapshot::tests::{instance, populated_state};
    use longshore_wire::NodeId;
    use longshore_wire::task::NodeState;
    use std::sync::Arc;

    /// Returns the commands that a new placer plans for this state.
    fn plan(state: &State) -> Vec<Command> {
        Placer::default().plan(state)
    }

    /// Builds a state with `workers` ready workers and two unplaced instances, `a` and `b`, with the distribution `on`.
    fn state(workers: u32, on: Distribution) -> State {
        let mut state = State::default();
        state.flows.apps.by_name.clone_from(&populated_state().flows.apps.by_name);
        for number in 1..=workers {
            let mut node = worker(&format!("w{number}"), "");
            node.id = NodeId::from_u128(number.into());
            node.short_id = ShortId(number);
            node.state = NodeState::Ready;
            node.level = crate::LEVEL;
            node.runtimes = ["exec".into()].into();
            state.nodes_mut().insert_node(node);
        }
        for name in ["a", "b"] {
            state.flows.instances.by_name.insert(name.into(), Arc::new(instance(name, on)));
        }
        state
    }

    /// The number of task moves in each of these `Assign` commands.
    fn move_counts(commands: &[Command]) -> Vec<usize> {
        let move_counts = |command: &Command| match command {
            Command::Assign(assignment) => assignment.moves.len(),
            other => panic!("{other:?}"),
        };
        commands.iter().map(move_counts).collect()
    }

    #[test]
    fn large_plans_are_split_into_chunks() {
        assert_eq!(move_counts(&plan(&state(2_500, Distribution::All))), [1_000, 1_000, 500, 1_000, 1_000, 500]);
    }

    #[test]
    fn instances_in_one_plan_are_placed_on_different_workers() {
        let commands = plan(&state(2, Distribution::One));
        let Some(Command::Assign(Assignment { moves: first, .. })) = commands.first() else { panic!("{commands:?}") };
        let Some(Command::Assign(Assignment { moves: second, .. })) = commands.last() else { panic!("{commands:?}") };
        assert_eq!((first.len(), second.len()), (1, 1));
        assert_ne!(first, second);
    }
}
