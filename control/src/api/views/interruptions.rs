//! What a drain, a restart or a stop interrupts, and which of that the operator must accept first.

use super::nodes::failed_jobs;
use longshore_api::{Consent, Danger};
use longshore_state::gate::{Interruption, interruptions};
use longshore_state::{State, Task};
use longshore_wire::NodeId;
use std::collections::BTreeMap;

/// The effects of stopping some tasks.
#[derive(Default)]
pub(crate) struct Interruptions {
    by_worker: BTreeMap<NodeId, Vec<String>>,
    pub(crate) dangers: Vec<Danger>,
}

impl Interruptions {
    pub(crate) fn of_stop(state: &State, tasks: &[&Task]) -> Self {
        let mut result = Self::default();
        for Interruption { worker, text, defeats_redundancy } in interruptions(state, tasks) {
            if defeats_redundancy {
                result.dangers.push(Danger::new(Consent::Force, &text));
            }
            result.by_worker.entry(worker).or_default().push(text);
        }
        result
    }

    pub(crate) fn of_drain(state: &State, workers: &[NodeId]) -> Self {
        let tasks = Vec::from_iter(workers.iter().flat_map(|worker| state.flows().tasks().on(*worker)));
        let mut result = Self::of_stop(state, &tasks);
        let jobs = workers.iter().filter_map(|id| state.nodes().node(*id)).flat_map(|node| failed_jobs(state, node));
        result.dangers.extend(jobs.map(|job| {
            let text = format!("the failed job {job} will run again, unless you run `longshore task stop {job}` first");
            Danger::new(Consent::Force, text)
        }));
        // It may be a migration with `restart: "no"`, which the next start runs again.
        for task in tasks.iter().filter(|task| task.should_run()) {
            if let Some(failure) = task.deployment_status().and_then(|status| status.service_failure.as_ref())
                && failure.exit_code.is_some_and(|code| code != 0)
                && task.down_services().contains(&failure.service)
            {
                let text = format!("the failed service '{}' of {} will run again", failure.service, task.id);
                result.dangers.push(Danger::new(Consent::Force, text));
            }
        }
        result
    }

    /// Describes what is interrupted on one worker.
    pub(crate) fn on(&self, worker: NodeId) -> Vec<String> {
        self.by_worker.get(&worker).cloned().unwrap_or_default()
    }
}
