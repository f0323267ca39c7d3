//! Says what the gate would have waited for, to an operator whose command stops tasks without asking it.

use super::{Gate, is_in_run};
use crate::flows::tasks::Task;
use crate::machine::State;
use longshore_wire::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// A scheduled run that a stop cuts off, or a site that keeps no working task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interruption {
    pub worker: NodeId,
    pub text: String,
    /// Whether the site has several tasks, so that the operator may count on another one.
    pub defeats_redundancy: bool,
}

/// Returns what the stop of these tasks interrupts.
pub fn interruptions(state: &State, tasks: &[&Task]) -> Vec<Interruption> {
    let (gate, flows) = (Gate::new(state), &state.flows);
    let stopped = BTreeSet::from_iter(tasks.iter().map(|task| &task.id));
    let mut interruptions = Vec::new();
    let mut sites = BTreeMap::<_, BTreeSet<_>>::new();
    for task in tasks.iter().filter(|task| task.assigned) {
        let (name, Some(node)) = (&task.instance, state.nodes().node(task.node)) else { continue };
        if is_in_run(task) {
            let text = format!("this cuts off the scheduled run of {name} on {}", node.name);
            interruptions.push(Interruption { worker: node.id, text, defeats_redundancy: false });
        }
        if let Some(site) = flows.instances.get(name).and_then(|instance| instance.site_of(node)) {
            sites.entry(name).or_default().insert(site);
        }
    }
    for (name, sites) in sites {
        let Some(instance) = flows.instances.get(name) else { continue };
        let mut by_site = BTreeMap::<_, Vec<_>>::new();
        for task in flows.tasks.of_instance(name).filter(|task| task.assigned) {
            let Some(node) = state.nodes().node(task.node) else { continue };
            if let Some(site) = instance.site_of(node).filter(|site| sites.contains(site)) {
                let serves = task.should_run()
                    && task.schedule_status().is_none()
                    && gate.availability(instance, task, node).is_ready();
                by_site.entry(site).or_default().push(serves.then_some(task));
            }
        }
        for (site, tasks) in by_site {
            let working = || tasks.iter().flatten();
            if let Some(last) = working().next_back()
                && working().all(|task| stopped.contains(&task.id))
            {
                let text = format!("this stops the last working task of {name} in {site}");
                interruptions.push(Interruption { worker: last.node, text, defeats_redundancy: tasks.len() > 1 });
            }
        }
    }
    interruptions
}
