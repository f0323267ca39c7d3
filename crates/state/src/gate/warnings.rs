//! Says what the gate would have waited for, to an operator whose command stops tasks without asking it.

use super::{Gate, is_in_run};
use crate::flows::tasks::Task;
use crate::machine::State;
use longshore_wire::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Warns of each scheduled run that the stop of these tasks cuts off, and of each site that keeps no working task. The
/// warnings are by worker.
pub fn interruption_warnings(state: &State, tasks: &[&Task]) -> BTreeMap<NodeId, Vec<String>> {
    let (gate, flows) = (Gate::new(state), &state.flows);
    let stopped = BTreeSet::from_iter(tasks.iter().map(|task| &task.id));
    let names = BTreeSet::from_iter(tasks.iter().map(|task| &task.instance));
    let mut warnings = BTreeMap::<_, Vec<_>>::new();
    for instance in names.into_iter().filter_map(|name| flows.instances.get(name)) {
        let name = &instance.name;
        let mut covered = BTreeSet::new();
        let mut interrupted = BTreeMap::new();
        for (task, node) in flows.placed_tasks(instance) {
            let is_stopped = stopped.contains(&task.id);
            if is_stopped && is_in_run(task) {
                let warning = format!("this cuts off the scheduled run of {name} on {}", node.name);
                warnings.entry(node.id).or_default().push(warning);
            }
            let serves = task.schedule_status().is_none() && gate.availability(instance, task, node).is_ready();
            let Some(site) = instance.site_of(node).filter(|_| serves) else { continue };
            if is_stopped {
                interrupted.insert(site, node.id);
            } else {
                covered.insert(site);
            }
        }
        for (site, worker) in interrupted.into_iter().filter(|(site, _)| !covered.contains(site)) {
            warnings.entry(worker).or_default().push(format!("this stops the last working task of {name} in {site}"));
        }
    }
    warnings
}
