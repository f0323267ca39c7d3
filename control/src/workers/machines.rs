//! The machines of all workers, in short, as their owners know them. They are in no log: each owner keeps those of its workers.

use super::Proxies;
use crate::metrics::write_family;
use crate::peers::Peers;
use longshore_wire::info::NodeSummary;
use longshore_wire::{Code, Failure, NodeId, class, decode};
use prometheus_client::encoding::DescriptorEncoder;
use std::collections::HashMap;
use std::fmt;
use std::time::Duration;
use tokio::task::JoinSet;

/// A control node that does not answer within this time is left out.
const PATIENCE: Duration = Duration::from_secs(1);

/// Name and help of a series for each worker, and its value.
type Series = (&'static str, &'static str, fn(&NodeSummary) -> f64);

/// Few, since there are as many of each as there are workers.
const SERIES: [Series; 3] = [
    ("longshore_worker_load", "Processes that want a processor, for each processor, over a minute.", |machine| {
        machine.load / f64::from(machine.cpus.max(1))
    }),
    ("longshore_worker_memory_used", "Used part of the main memory.", |machine| machine.memory),
    ("longshore_worker_disk_used", "Used part of the disk with the data directory.", |machine| machine.disk),
];

/// The machines of all workers that are connected to any control node.
pub(crate) async fn machines(proxies: &Proxies, peers: &Peers) -> HashMap<NodeId, NodeSummary> {
    let mut asking = JoinSet::new();
    for peer in peers.connected() {
        let peers = peers.clone();
        asking.spawn(async move {
            let reply = peers.request(peer, class::NODE_SUMMARIES, "", PATIENCE).await?;
            decode::<Vec<NodeSummary>>(&reply).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
        });
    }
    let own = proxies.machines().into_iter();
    let mut machines: HashMap<_, _> = own.map(|machine| (machine.node, (*machine).clone())).collect();
    while let Some(answer) = asking.join_next().await {
        match answer {
            Ok(Ok(theirs)) => machines.extend(theirs.into_iter().map(|machine| (machine.node, machine))),
            Ok(Err(failure)) => tracing::debug!(%failure, "a control node does not say how its workers' machines are"),
            Err(error) => tracing::error!(%error, "asking a control node has panicked"),
        }
    }
    machines
}

/// Writes the metrics of this node's workers.
pub(super) fn write_metrics(proxies: &Proxies, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
    let (machines, state) = (proxies.machines(), proxies.state());
    for (name, help, value) in SERIES {
        let series = machines.iter().filter_map(|machine| {
            // Several workers may have one name.
            state.node(machine.node).map(|node| ([node.name.clone(), node.short_id.to_string()], value(machine)))
        });
        write_family(encoder, (name, help), ["worker", "short_id"], series)?;
    }
    Ok(())
}
