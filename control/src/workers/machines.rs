//! Collects the machine summaries of all workers. They are not replicated: each owner caches those of its workers.

use super::Proxies;
use crate::metrics::write_family;
use crate::peers::Peers;
use longshore_spawn::JoinSet;
use longshore_wire::info::NodeSummary;
use longshore_wire::{Code, Failure, NodeId, class, decode};
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

/// A control node that does not respond within this time is omitted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The name, help text and value of a per-worker metric.
type WorkerMetric = (&'static str, &'static str, fn(&NodeSummary) -> f64);

/// The metrics that are exported for each worker. Keep this list short: each metric has one series per worker.
const WORKER_METRICS: [WorkerMetric; 3] = [
    ("longshore_worker_load", "One-minute load average per CPU.", |machine| {
        machine.load / f64::from(machine.cpus.max(1))
    }),
    ("longshore_worker_memory_used", "Fraction of memory in use.", |machine| machine.memory),
    ("longshore_worker_disk_used", "Fraction of the data directory's disk in use.", |machine| machine.disk),
];

/// Returns the machine summaries of all workers that are connected to any control node.
pub(crate) async fn collect_machines(proxies: &Proxies, peers: &Peers) -> HashMap<NodeId, NodeSummary> {
    let mut requests = JoinSet::new();
    for peer in peers.connected() {
        let peers = peers.clone();
        requests.spawn(async move {
            let reply = peers.request(peer, class::NODE_SUMMARIES, "", REQUEST_TIMEOUT).await?;
            decode::<Vec<NodeSummary>>(&reply).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
        });
    }
    let local = proxies.machine_summaries().into_iter();
    let mut machines: HashMap<_, _> = local.map(|machine| (machine.node, (*machine).clone())).collect();
    while let Some(result) = requests.join_next().await {
        match result {
            Ok(Ok(remote)) => machines.extend(remote.into_iter().map(|machine| (machine.node, machine))),
            Ok(Err(failure)) => tracing::debug!(%failure, "failed to get machine summaries from a control node"),
            Err(error) => tracing::error!(%error, "a request for machine summaries panicked"),
        }
    }
    machines
}

/// Writes the metrics of this node's workers.
pub(super) fn write_metrics(proxies: &Proxies, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let machines = proxies.machine_summaries();
    let state = proxies.state();
    for (name, help, value) in WORKER_METRICS {
        let series = machines.iter().filter_map(|machine| {
            // The short id is needed because several workers may have the same name.
            state
                .nodes()
                .node(machine.node)
                .map(|node| ([node.name.clone(), node.short_id.to_string()], value(machine)))
        });
        write_family(encoder, (name, help), ["worker", "short_id"], series)?;
    }
    Ok(())
}
