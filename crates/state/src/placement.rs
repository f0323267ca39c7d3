//! The placer: compares what should run where with what is assigned, and says what to commit.
//!
//! Pure and incremental: it keeps the state of its last plan, and looks only at the workers, tasks and instances that differ.
//! Its commands are checked again when they are applied, so a plan for an older state does no harm. A worker that is not
//! connected keeps its tasks until its leases have ended. One that is drained loses them once it has told them so.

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

/// The placer. A new one looks at everything once.
#[derive(Debug, Default)]
pub struct Placer {
    seen: State,
    /// Number of tasks of each worker, by short id.
    load: Vec<u32>,
    instances: BTreeMap<String, Tracked>,
    now_ms: Option<u64>,
}

/// What the placer remembers of an instance.
#[derive(Debug)]
struct Tracked {
    /// `None` while it gets no tasks.
    needs: Option<Needs>,
    /// Which workers could get a task of it and have none, by short id.
    free: Vec<bool>,
    /// Workers to look at in the next plan.
    changed: Vec<NodeId>,
}

/// What an instance needs of a worker.
#[derive(Debug)]
struct Needs {
    selector: Selector,
    runtime: String,
    /// Under `--on all` a worker below this feature level gets a task that stays pending; otherwise it is passed over.
    level: u32,
    /// During a rollout: the selectors of the specifications that tasks may still have.
    others: BTreeMap<u32, Selector>,
}

impl Needs {
    fn of(state: &State, instance: &Instance) -> Option<Self> {
        let (app, _) = state.flow_of(instance, instance.version).filter(|_| instance.wanted != Wanted::Stopped)?;
        Some(Self {
            selector: Selector::parse_for_flow(&instance.selector).ok()?,
            runtime: app.manifest.runtime.clone(),
            level: app.manifest.level().max(instance.lease_level(instance.when_lost)),
            others: (instance.specifications())
                .filter(|(_, spec)| instance.unfinished().is_some() && spec.selector != instance.selector)
                .filter_map(|(number, spec)| Some((number, Selector::parse_for_flow(&spec.selector).ok()?)))
                .collect(),
        })
    }

    fn fit(&self, node: &Node) -> bool {
        node.runtimes.contains(&self.runtime) && !node.is_draining() && self.selector.matches(node, node.state)
    }

    /// Whether a task stays until a wave ends it, although its worker does not fit.
    fn spares(&self, task: &Task, node: &Node) -> bool {
        !node.is_draining() && self.others.get(&task.spec()).is_some_and(|own| own.matches(node, node.state))
    }
}

impl Placer {
    /// Sets the Unix milliseconds of the next plans. Without them no plan waits for a worker that has an instance's data.
    pub const fn set_time(&mut self, now_ms: u64) {
        self.now_ms = Some(now_ms);
    }

    /// The commands that make the assignments match what is wanted. Those that are not committed come again.
    pub fn plan(&mut self, state: &State) -> Vec<Command> {
        self.note_changes(state);
        // Counts the tasks of this plan too, so that several instances do not all take the same idle worker.
        let mut load = self.load.clone();
        let (mut commands, mut close) = (Vec::new(), BTreeSet::new());
        for (name, tracked) in &mut self.instances {
            let Some(instance) = state.instance(name) else { continue };
            let moves = tracked.plan(state, instance, &load, self.now_ms, &mut close);
            for (node, _) in moves.iter().filter(|(_, each)| *each == Move::Add) {
                count(&mut load, state.node(*node), 1);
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
            count(&mut self.load, seen.node(*node).filter(|_| !matches!(item, DiffItem::Add(..))), -1);
            count(&mut self.load, state.node(*node).filter(|_| !matches!(item, DiffItem::Remove(..))), 1);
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
                let (needs, changed) = (Needs::of(state, &instance.placing()), state.nodes.keys().copied().collect());
                self.instances.insert(instance.name.clone(), Tracked { needs, free: Vec::new(), changed });
            }
        }
    }
}

impl Tracked {
    /// What to change of one instance. Adds the workers whose leases must end to `close`.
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
        let (name, mut moves) = (Arc::from(instance.name.as_str()), Vec::new());
        let placing = instance.placing();
        // A rollout that moves tasks adds these in its waves.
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
        // After the other moves, in the next plan: a task that is dropped now must not get partitions.
        if let Some(needs) =
            self.needs.as_ref().filter(|_| !changed.is_empty() && moves.is_empty() && instance.adopt_after.is_none())
        {
            let (instance, room) = (&*placing, state.wave_room(instance));
            let (affinity, mut delayed) = (Affinity { state, instance, needs, free: &self.free, now_ms }, Vec::new());
            let mut idlest = |wanted| {
                let (mut chosen, later) = affinity.choose(wanted, |count| self.idlest(state, load, count));
                chosen.truncate(room);
                delayed = later;
                chosen
            };
            moves = match instance.on {
                On::All => Vec::new(),
                On::Partitions(_) => partitions::plan(state, instance, needs, idlest),
                On::One | On::Count(_) => {
                    idlest(state.free_places(instance)).into_iter().map(|node| (node, Move::Add)).collect()
                }
            };
            self.changed.append(&mut delayed);
        }
        self.changed.extend(moves.iter().map(|(node, _)| *node));
        moves
    }

    /// The `wanted` free workers with the fewest tasks; among equals those with the smallest short ids.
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

/// A worker's place in a table by short id. Short ids are small, since free ones are used again.
fn cell<T: Default + Clone>(table: &mut Vec<T>, id: ShortId) -> &mut T {
    table.resize(table.len().max(id.0 as usize + 1), T::default());
    &mut table[id.0 as usize]
}

fn count(load: &mut Vec<u32>, node: Option<&Node>, tasks: i32) {
    if let Some(node) = node {
        let load = cell(load, node.short_id);
        *load = load.saturating_add_signed(tasks);
    }
}

impl State {
    /// What the placer compares. Without the keys, whose old values it must not keep in memory.
    fn for_placer(&self) -> Self {
        let mut copy = Self::default();
        copy.nodes.clone_from(&self.nodes);
        copy.tasks.clone_from(&self.tasks);
        copy.instances.clone_from(&self.instances);
        copy.locations.clone_from(&self.locations);
        copy
    }

    /// A copy of the state in which this flow was started and placed. It is the only instance there.
    ///
    /// # Errors
    /// What a real start would be refused with.
    pub fn dry_run(&self, spec: &InstanceSpec, now_ms: u64) -> Result<Self, Failure> {
        let (mut state, at) = (self.clone(), At { index: self.applied + 1, now_ms, room: 0 });
        state.execute(at, &Command::StartInstance(spec.clone()))?;
        state.instances = state.instances.clone().into_iter().filter(|(name, _)| *name == spec.instance).collect();
        for command in Placer::default().plan(&state) {
            state.execute(at, &command)?;
        }
        Ok(state)
    }

    /// A copy of the state in which this update has begun.
    ///
    /// # Errors
    /// What the real update would be refused with.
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
            (node.id, node.short_id) = (NodeId::from_u128(number.into()), ShortId(number));
            (node.state, node.runtimes) = (NodeState::Ready, ["exec".into()].into());
            state.insert_node(node);
        }
        for name in ["a", "b"] {
            state.instances.insert(name.into(), Arc::new(instance(name, on)));
        }
        state
    }

    fn added(commands: &[Command]) -> Vec<usize> {
        let added = |command: &Command| match command {
            Command::Assign(assignment) => assignment.moves.len(),
            other => panic!("{other:?}"),
        };
        commands.iter().map(added).collect()
    }

    #[test]
    fn large_plans_come_in_pieces() {
        assert_eq!(added(&plan(&state(2_500, On::All))), [1_000, 1_000, 500, 1_000, 1_000, 500]);
    }

    #[test]
    fn instances_of_one_plan_go_to_different_workers() {
        let commands = plan(&state(2, On::One));
        let Some(Command::Assign(Assignment { moves: first, .. })) = commands.first() else { panic!("{commands:?}") };
        let Some(Command::Assign(Assignment { moves: second, .. })) = commands.last() else { panic!("{commands:?}") };
        assert_eq!((first.len(), second.len()), (1, 1));
        assert_ne!(first, second);
    }
}
