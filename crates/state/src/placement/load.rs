//! The placer's running totals of tasks and reservations for each worker.

use super::{Requirements, entry_mut};
use crate::flows::reservations::Reservations;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::ShortId;
use longshore_wire::resources::Resources;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Default)]
struct WorkerLoad {
    tasks: u32,
    reserved: Resources,
    capacity: Resources,
    /// A port occurs once for each task that serves it.
    ports: Vec<u16>,
}

/// The load of each worker, indexed by short id.
#[derive(Debug, Clone, Default)]
pub(super) struct Loads(Vec<WorkerLoad>);

impl Loads {
    pub(super) fn task_count(&self, worker: ShortId) -> u32 {
        self.0.get(worker.0 as usize).map_or(0, |load| load.tasks)
    }

    pub(super) fn has_room(&self, worker: ShortId, needed: &Requirements) -> bool {
        let Some(load) = self.0.get(worker.0 as usize) else { return needed.reserve.is_zero() };
        needed.reserve.fits_in(load.capacity.saturating_sub(load.reserved))
            && !needed.ports.iter().any(|port| load.ports.contains(port))
    }

    pub(super) fn set_capacity(&mut self, node: &Node) {
        entry_mut(&mut self.0, node.short_id).capacity = node.capacity;
    }

    pub(super) fn add(&mut self, worker: ShortId, reserved: Resources, ports: &[u16]) {
        let load = entry_mut(&mut self.0, worker);
        load.tasks += 1;
        load.reserved = load.reserved.saturating_add(reserved);
        if !ports.is_empty() {
            load.ports.extend(ports);
        }
    }
}

/// Counts the tasks of one instance toward the loads.
pub(super) struct InstanceLoad<'a> {
    loads: &'a mut Loads,
    reservations: Option<&'a Reservations>,
}

impl InstanceLoad<'_> {
    pub(super) fn add_task(&mut self, worker: ShortId, task: &Task) {
        let (reserved, ports) = reserved(self.reservations, task);
        self.loads.add(worker, reserved, &ports);
    }

    pub(super) fn remove_task(&mut self, worker: ShortId, task: &Task) {
        let (reserved, ports) = reserved(self.reservations, task);
        let load = entry_mut(&mut self.loads.0, worker);
        load.tasks = load.tasks.saturating_sub(1);
        load.reserved = load.reserved.saturating_sub(reserved);
        for port in ports {
            if let Some(index) = load.ports.iter().position(|served| *served == port) {
                load.ports.swap_remove(index);
            }
        }
    }
}

/// Keeps the loads of the committed tasks current.
#[derive(Debug, Default)]
pub(super) struct LoadTracker {
    pub(super) loads: Loads,
    /// The reservations with which each instance's tasks are counted.
    reservations: BTreeMap<String, Reservations>,
}

impl LoadTracker {
    pub(super) fn of_instance(&mut self, name: &str) -> InstanceLoad<'_> {
        InstanceLoad { loads: &mut self.loads, reservations: self.reservations.get(name) }
    }

    /// Recounts an instance's tasks in `last_state`, if what they reserve differs in `state`.
    pub(super) fn update_instance(&mut self, last_state: &State, state: &State, name: &str) {
        let old = self.reservations.remove(name);
        let new = state.flows.instances.get(name).and_then(|instance| state.flows.capacity().reservations(instance));
        if old != new {
            for task in last_state.flows.tasks.of_instance(name) {
                let Some(node) = last_state.nodes().node(task.node) else { continue };
                InstanceLoad { loads: &mut self.loads, reservations: old.as_ref() }.remove_task(node.short_id, task);
                InstanceLoad { loads: &mut self.loads, reservations: new.as_ref() }.add_task(node.short_id, task);
            }
        }
        self.reservations.extend(new.map(|new| (name.to_owned(), new)));
    }
}

fn reserved(reservations: Option<&Reservations>, task: &Task) -> (Resources, Vec<u16>) {
    reservations.map(|reservations| (reservations.of_task(task), reservations.ports_of(task))).unwrap_or_default()
}
