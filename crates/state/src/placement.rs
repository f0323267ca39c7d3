//! The placer, which compares desired placement with the current assignments and produces the commands to reconcile
//! them.
//!
//! It is pure and incremental: it retains the state of its last plan, and examines only the workers, tasks and
//! instances that have changed. Apply validates its commands again, so a plan for a stale state is harmless. A
//! disconnected worker retains its tasks until its leases have expired. A drained worker loses them once it has started
//! to stop them.

mod affinity;
pub(crate) mod coverage;
mod partitions;
mod unplaced;

pub use unplaced::{Unplaced, UnplacedCause};

use crate::command::Command;
use crate::flows::assign::{Assignment, Move};
use crate::flows::options::{InstanceSpec, On};
use crate::flows::record::{Instance, Wanted};
use crate::flows::rollout::Update;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::key;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use crate::nodes::settings::MAX_NODES;
use crate::outcome::At;
use affinity::Affinity;
use imbl::ordmap::DiffItem;
use longshore_wire::{Failure, NodeId, ShortId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Plans task assignments. The first plan examines the whole state, and later ones only the changes.
#[derive(Debug, Default)]
pub struct Placer {
    seen: State,
    /// The number of tasks on each worker, indexed by short id.
    load: Vec<u32>,
    instances: BTreeMap<String, Tracked>,
    now_ms: Option<u64>,
}

/// The placer's cached state for one instance.
#[derive(Debug)]
struct Tracked {
    /// `None` if the instance gets no tasks, for example because it is stopped.
    needs: Option<Needs>,
    /// Whether each worker is eligible for a task and has none yet, indexed by short id.
    free: Vec<bool>,
    /// The workers to examine in the next plan.
    changed: Vec<NodeId>,
}

/// The requirements that an instance places on a worker.
#[derive(Debug)]
struct Needs {
    selector: Selector,
    runtime: String,
    /// The feature level that a worker needs. Under `--on all`, a worker below it gets a task that stays pending.
    /// Otherwise the worker is skipped.
    level: u32,
    /// During a rollout, the selectors of other specifications that tasks may still have, by specification number.
    others: BTreeMap<u32, Selector>,
}

impl Needs {
    fn of(state: &State, instance: &Instance) -> Option<Self> {
        if instance.wanted == Wanted::Stopped {
            return None;
        }
        let (app, _) = state.flow_of(instance, instance.version)?;
        Some(Self {
            selector: Selector::parse_for_flow(&instance.selector).ok()?,
            runtime: app.manifest.runtime.clone(),
            level: app.manifest.level().max(instance.lease_level(instance.when_lost)),
            others: instance
                .specifications()
                .filter(|(_, spec)| instance.unfinished().is_some() && spec.selector != instance.selector)
                .filter_map(|(number, spec)| Some((number, Selector::parse_for_flow(&spec.selector).ok()?)))
                .collect(),
        })
    }

    fn fit(&self, node: &Node) -> bool {
        node.runtimes.contains(&self.runtime) && !node.is_draining() && self.selector.matches(node, node.state)
    }

    /// Whether a task stays until a wave removes it, even though its worker does not meet the requirements.
    fn spares(&self, task: &Task, node: &Node) -> bool {
        !node.is_draining() && self.others.get(&task.spec()).is_some_and(|selector| selector.matches(node, node.state))
    }
}

impl Placer {
    /// Sets the Unix time in milliseconds for later plans. Without it, plans never wait for a worker that has an
    /// instance's data.
    pub const fn set_time(&mut self, now_ms: u64) {
        self.now_ms = Some(now_ms);
    }

    /// The commands that reconcile the assignments with the desired state. Uncommitted ones recur in the next plan.
    pub fn plan(&mut self, state: &State) -> Vec<Command> {
        self.note_changes(state);
        // Also counts the tasks that this plan adds, so that several instances do not all choose the same idle worker.
        let mut load = self.load.clone();
        let mut commands = Vec::new();
        let mut close = BTreeSet::new();
        for (name, tracked) in &mut self.instances {
            let Some(instance) = state.instance(name) else { continue };
            let moves = tracked.plan(state, instance, &load, self.now_ms, &mut close);
            for (node, _) in moves.iter().filter(|(_, change)| *change == Move::Add) {
                adjust_load(&mut load, state.node(*node), 1);
            }
            commands.extend(moves.chunks(MAX_NODES).map(|moves| {
                Command::Assign(Assignment {
                    instance: name.clone(),
                    revision: instance.revision,
                    moves: moves.to_vec(),
                })
            }));
        }
        commands.extend(Vec::from_iter(close).chunks(MAX_NODES).map(|workers| Command::CloseWorkers(workers.to_vec())));
        commands
    }

    fn note_changes(&mut self, state: &State) {
        let seen = std::mem::replace(&mut self.seen, state.for_placer());
        for item in seen.nodes.diff(&state.nodes) {
            for tracked in self.instances.values_mut() {
                tracked.changed.push(*key(&item));
                if let DiffItem::Remove(_, old) | DiffItem::Update { old: (_, old), .. } = item {
                    *cell(&mut tracked.free, old.short_id) = false;
                }
            }
        }
        for item in seen.tasks.diff(&state.tasks) {
            let (instance, node) = key(&item);
            if !matches!(item, DiffItem::Add(..)) {
                adjust_load(&mut self.load, seen.node(*node), -1);
            }
            if !matches!(item, DiffItem::Remove(..)) {
                adjust_load(&mut self.load, state.node(*node), 1);
            }
            if let Some(tracked) = self.instances.get_mut(&**instance) {
                tracked.changed.push(*node);
            }
        }
        for item in seen.locations.all.diff(&state.locations.all) {
            let (instance, _, node) = key(&item);
            if let Some(tracked) = self.instances.get_mut(instance) {
                tracked.changed.push(*node);
            }
        }
        for item in seen.instances.diff(&state.instances) {
            self.instances.remove(key(&item));
            if let Some(instance) = state.instance(key(&item).as_str()) {
                let needs = Needs::of(state, &instance.placing());
                let changed = state.nodes.keys().copied().collect();
                self.instances.insert(instance.name.clone(), Tracked { needs, free: Vec::new(), changed });
            }
        }
    }
}

impl Tracked {
    /// Plans the moves for one instance. Adds the workers whose leases must expire to `to_close`.
    fn plan(
        &mut self,
        state: &State,
        instance: &Instance,
        load: &[u32],
        now_ms: Option<u64>,
        close: &mut BTreeSet<NodeId>,
    ) -> Vec<(NodeId, Move)> {
        let mut changed = std::mem::take(&mut self.changed);
        changed.sort_unstable();
        changed.dedup();
        let name = Arc::from(instance.name.as_str());
        let mut moves = Vec::new();
        let placing = instance.placing();
        // While a rollout moves tasks, its waves add them instead.
        let adds_all = instance.on == On::All && instance.moving().is_none();
        for node in changed.iter().filter_map(|node| state.node(*node)) {
            let task = state.tasks.get(&(Arc::clone(&name), node.id));
            if node.is_away() && node.closing.is_none() && task.is_some_and(|task| task.has_lease()) {
                close.insert(node.id);
                self.changed.push(node.id);
            }
            let Some(needs) = &self.needs else { continue };
            let fits = needs.fit(node);
            let is_free = task.is_none() && fits && node.takes_tasks();
            let can_run = needs.level <= node.known_level();
            *cell(&mut self.free, node.short_id) = is_free && can_run;
            match task {
                None if is_free && adds_all => moves.push((node.id, Move::Add)),
                Some(task) if !fits && needs.spares(task, node) => (),
                Some(task) if !fits && task.is_wanted() && !task.is_done() => moves.push((node.id, Move::Drop)),
                Some(task) if fits && instance.must_catch_up(task, node) => moves.push((node.id, Move::CatchUp)),
                _ => (),
            }
        }
        // Exclusive work is placed only in a plan without other moves, so that a task being dropped gets no partitions.
        if let Some(needs) = &self.needs
            && !changed.is_empty()
            && moves.is_empty()
            && instance.adopt_after.is_none()
        {
            let capacity = state.wave_room(instance);
            let instance = &*placing;
            let affinity = Affinity { state, instance, needs, free: &self.free, now_ms };
            let mut delayed = Vec::new();
            let mut choose_workers = |count| {
                let (mut chosen, later) = affinity.choose(count, |limit| self.idlest(state, load, limit));
                chosen.truncate(capacity);
                delayed = later;
                chosen
            };
            moves = match instance.on {
                On::All => Vec::new(),
                On::Partitions(_) => partitions::plan(state, instance, needs, choose_workers),
                On::One | On::Count(_) => {
                    choose_workers(state.free_places(instance)).into_iter().map(|node| (node, Move::Add)).collect()
                }
            };
            self.changed.append(&mut delayed);
        }
        self.changed.extend(moves.iter().map(|(node, _)| *node));
        moves
    }

    /// Up to `count` free workers with the fewest tasks. Ties go to the smallest short id.
    fn idlest(&self, state: &State, load: &[u32], wanted: usize) -> Vec<NodeId> {
        if wanted == 0 {
            return Vec::new();
        }
        let free = (0_u32..).zip(&self.free).filter(|(_, is_free)| **is_free);
        let mut ranked: Vec<(u32, u32)> =
            free.map(|(id, _)| (load.get(id as usize).copied().unwrap_or(0), id)).collect();
        if wanted < ranked.len() {
            ranked.select_nth_unstable(wanted);
            ranked.truncate(wanted);
        }
        ranked.sort_unstable();
        ranked.into_iter().filter_map(|(_, id)| state.short_ids.get(&ShortId(id)).copied()).collect()
    }
}

/// A worker's entry in a table indexed by short id. The table grows as needed, and stays small because short ids are
/// reused.
fn cell<T: Default + Clone>(table: &mut Vec<T>, id: ShortId) -> &mut T {
    table.resize(table.len().max(id.0 as usize + 1), T::default());
    &mut table[id.0 as usize]
}

fn adjust_load(load: &mut Vec<u32>, node: Option<&Node>, delta: i32) {
    if let Some(node) = node {
        let load = cell(load, node.short_id);
        *load = load.saturating_add_signed(delta);
    }
}

impl State {
    /// A copy with only the parts that the placer compares. It omits the keys, so that old values are not retained.
    fn for_placer(&self) -> Self {
        let mut copy = Self::default();
        copy.nodes.clone_from(&self.nodes);
        copy.tasks.clone_from(&self.tasks);
        copy.instances.clone_from(&self.instances);
        copy.locations.clone_from(&self.locations);
        copy
    }

    /// A copy of the state in which this flow has been started and placed, and is the only instance.
    ///
    /// # Errors
    /// The error with which a real start would be rejected.
    pub fn dry_run(&self, spec: &InstanceSpec, now_ms: u64) -> Result<Self, Failure> {
        let mut state = self.clone();
        let at = At { index: self.applied + 1, now_ms, room: 0 };
        state.execute(at, &Command::StartInstance(spec.clone()))?;
        state.instances = state.instances.clone().into_iter().filter(|(name, _)| *name == spec.instance).collect();
        for command in Placer::default().plan(&state) {
            state.execute(at, &command)?;
        }
        Ok(state)
    }

    /// A copy of the state in which this update has started.
    ///
    /// # Errors
    /// The error with which the real update would be rejected.
    pub fn dry_update(&self, update: &Update, now_ms: u64) -> Result<Self, Failure> {
        let mut state = self.clone();
        state.update(At { index: self.applied + 1, now_ms, room: 0 }, update)?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::registry::tests::worker;
    use crate::snapshot::tests::{full, instance};
    use longshore_wire::task::NodeState;

    fn plan(state: &State) -> Vec<Command> {
        Placer::default().plan(state)
    }

    fn state(workers: u32, on: On) -> State {
        let mut state = State::default();
        state.apps.clone_from(&full().apps);
        for number in 1..=workers {
            let mut node = worker(&format!("w{number}"), "");
            node.id = NodeId::from_u128(number.into());
            node.short_id = ShortId(number);
            node.state = NodeState::Ready;
            node.runtimes = ["exec".into()].into();
            state.insert_node(node);
        }
        for name in ["a", "b"] {
            state.instances.insert(name.into(), Arc::new(instance(name, on)));
        }
        state
    }

    fn move_counts(commands: &[Command]) -> Vec<usize> {
        let move_counts = |command: &Command| match command {
            Command::Assign(assignment) => assignment.moves.len(),
            other => panic!("{other:?}"),
        };
        commands.iter().map(move_counts).collect()
    }

    #[test]
    fn large_plans_are_split_into_chunks() {
        assert_eq!(move_counts(&plan(&state(2_500, On::All))), [1_000, 1_000, 500, 1_000, 1_000, 500]);
    }

    #[test]
    fn instances_in_one_plan_are_placed_on_different_workers() {
        let commands = plan(&state(2, On::One));
        let Some(Command::Assign(Assignment { moves: first, .. })) = commands.first() else { panic!("{commands:?}") };
        let Some(Command::Assign(Assignment { moves: second, .. })) = commands.last() else { panic!("{commands:?}") };
        assert_eq!((first.len(), second.len()), (1, 1));
        assert_ne!(first, second);
    }
}
