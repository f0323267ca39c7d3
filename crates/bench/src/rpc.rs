//! `rpc`: measures round trips client → control node → worker, with the same transport on both hops, compared with a
//! bare relay.

use crate::args::{Build, Rpc, Timing};
use crate::bare::BareConnection;
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric};
use crate::session;
use longshore_transport::Session;
use longshore_wire::{NodeId, Role};

/// Runs the `rpc` benchmark: request round trips to a worker.
pub(crate) async fn rpc(args: &Rpc, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let mut others: Vec<Comparison> = builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone())).collect();
    others.push(Comparison::Baseline("bare relay"));
    let mut clusters = Vec::new();
    for build in builds {
        clusters.push(Cluster::start(build, None, 1, &args.transports).await?);
    }
    let mut cases = Vec::new();
    for transport in &args.transports {
        let mut clients: Vec<(Session, NodeId)> = Vec::new();
        for cluster in &mut clusters {
            let worker = cluster.add_worker(&format!("worker-{transport}"), *transport, None).await?;
            let address = cluster.address(0, *transport)?;
            clients.push((session::open(*transport, address, &cluster.keyring(Role::Client).await?).await?, worker));
        }
        let mut relay = BareConnection::relay(*transport).await?;
        for in_flight in &args.in_flight {
            let metric = if *in_flight == 1 { PrimaryMetric::P50 } else { PrimaryMetric::Rate };
            let mut case =
                Case::new(format!("rpc over {transport}, {in_flight} in flight"), "requests/s", metric, &others);
            for _ in 0..timing.rounds {
                let mut round = Vec::new();
                for (client, worker) in &clients {
                    round.push(session::run_round(client, *worker, *in_flight, timing.time).await?);
                }
                round.push(relay.run_round(*in_flight, timing.time).await?);
                case.add_round(round);
            }
            cases.push(case);
        }
    }
    Ok(cases)
}
