//! A worker and the cluster agree on a task's condition whenever the cluster has the worker's latest report.

use super::START_UNIX_MS;
use super::app::TILL;
use super::coverage::Invariant;
use super::world::World;
use crate::tasks::TaskSummary;
use longshore_wire::condition::OutageCause;

/// Checks the latest step. Panics if it has violated the invariant.
pub(super) fn check(world: &World) {
    let now_ms = START_UNIX_MS + world.now;
    for (site, worker) in world.sites.iter().enumerate().filter(|(_, worker)| worker.is_online()) {
        let (state, node) = (world.state(), worker.host.node);
        let Some((task, record)) = worker.task(TILL).zip(state.flows().tasks().at(TILL, node)) else { continue };
        let summary = TaskSummary::new(&task.machine, task.machine.status(worker.host.now), None);
        // Releases before 0.6.0 exchange no verdict.
        let has_verdict = summary.status.deployment.as_ref().is_some_and(|reported| reported.verdict.is_some());
        if !has_verdict || !record.should_run() || record.current_status() != Some(&summary.status) {
            continue;
        }
        let node_state = state.nodes().node(node).map(|node| state.nodes().node_state(node));
        let (view, in_cluster) = state.flows().condition(record, node_state, (now_ms, 0));
        let [in_cluster, on_site] = [in_cluster, summary.condition(now_ms)].map(|it| Some(it.outage()?.cause));
        // A matter of time can hide a service that is down, but nothing else.
        let ignores_services = [in_cluster, on_site].into_iter().flatten().any(is_matter_of_time);
        let outline = |cause: Option<OutageCause>| {
            cause.filter(|it| !(is_matter_of_time(*it) || (ignores_services && *it == OutageCause::ServiceDown)))
        };
        if view.state == summary.status.state {
            world.coverage.reach(Invariant::WorkerAndClusterAgree);
            assert_eq!(outline(in_cluster), outline(on_site), "the cluster and site {site} disagree");
        }
    }
}

/// Only the cluster knows a rollout's deadline.
fn is_matter_of_time(cause: OutageCause) -> bool {
    matches!(cause, OutageCause::Waiting | OutageCause::NotReady | OutageCause::Restarting)
}
