//! `rpc`: measures round trips client → control node → worker, with the same transport on both hops, compared with a
//! bare relay.

use crate::args::{Build, Pace, Rpc};
use crate::bare::Bare;
use crate::cluster::Cluster;
use crate::figures::{Case, Main, Other};
use crate::session;
use longshore_transport::Session;
use longshore_wire::{NodeId, Role};

pub(crate) async fn rpc(args: &Rpc, pace: Pace, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let mut others: Vec<Other> = builds.iter().skip(1).map(|build| Other::Peer(build.name.clone())).collect();
    others.push(Other::Floor("bare relay"));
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
            clients.push((session::open(*transport, address, &cluster.keyring(Role::Client)?).await?, worker));
        }
        let mut relay = Bare::relay(*transport).await?;
        for in_flight in &args.in_flight {
            let main = if *in_flight == 1 { Main::P50 } else { Main::Rate };
            let mut case =
                Case::new(format!("rpc over {transport}, {in_flight} in flight"), "requests/s", main, &others);
            for _ in 0..pace.rounds {
                let mut round = Vec::new();
                for (client, worker) in &clients {
                    round.push(session::round(client, *worker, *in_flight, pace.time).await?);
                }
                round.push(relay.round(*in_flight, pace.time).await?);
                case.add(round);
            }
            cases.push(case);
        }
    }
    Ok(cases)
}
