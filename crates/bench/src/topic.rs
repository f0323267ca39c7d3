//! `topic`: measures appends and delivery on three control nodes over HTTP, compared with NATS JetStream with three
//! replicas.
//!
//! Each client has its own connection. Clients are distributed over the nodes, starting with the leader.

mod client;
mod growth;
mod nats;

use crate::args::{Build, Pace, Topic};
use crate::cluster::Cluster;
use crate::figures::{Case, Figures, Main, Other};
use client::Client;
use longshore_api::topics::{self, NewTopic};
use longshore_wire::Transport;
use nats::{Durability, Nats};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;

const NODES: usize = 3;
const TOPIC: &str = "bench";
const VALUE: &[u8] = &[b'x'; 256];
const BATCH: usize = 100;
/// Both stores retain only this many records, so that a long run stays within the quota.
const RETAINED: i64 = 200_000;
/// The timeout for one round of deliveries.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn topic(args: &Topic, pace: Pace, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    if let Some(records) = args.stored {
        return growth::growth(args, records, pace, &builds[0]).await;
    }
    let count = args.clients.iter().copied().fold(args.followers, u32::max) as usize;
    let mut clusters = Vec::new();
    let mut peers = Vec::new();
    let mut sides = Vec::new();
    let mut names = Vec::new();
    for build in builds {
        let cluster = start(args, build, RETAINED).await?;
        sides.push(Client::spread(&cluster, count).await?);
        names.push(Other::Peer(build.name.clone()));
        clusters.push(cluster);
    }
    if args.peer.is_some() {
        for durability in [Durability::Always, Durability::Default] {
            let nats = Nats::start(args.data.as_deref(), durability).await?;
            sides.push(nats.clients(count).await?);
            names.push(Other::Peer(durability.name().to_owned()));
            peers.push(nats);
        }
    }
    let mut cases = Vec::new();
    for (clients, batch) in args.clients.iter().map(|clients| (*clients as usize, 1)).chain([(1, BATCH)]) {
        let case =
            Case::new(format!("append, clients: {clients}, batch: {batch}"), "records/s", Main::Rate, &names[1..]);
        cases.push(measure(case, pace, &sides, |side| append(side[..clients].to_vec(), batch, pace.time)).await?);
    }
    let followers = args.followers as usize;
    for (batch, appends) in [(1, 200), (BATCH, 20)] {
        let case = Case::new(
            format!("deliver, followers: {followers}, batch: {batch}"),
            "deliveries/s",
            Main::Rate,
            &names[1..],
        );
        let appends = if pace.quick { 1 } else { appends };
        cases.push(measure(case, pace, &sides, |side| deliver(side[..followers].to_vec(), batch, appends)).await?);
    }
    Ok(cases)
}

async fn start(args: &Topic, build: &Build, retained: i64) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(build, args.data.as_deref(), NODES, &[Transport::Tcp]).await?;
    // The built-in topic exists once the feature level has risen.
    cluster.wait(longshore_api::topics::LIST, |all| all.iter().any(|topic| topic.name == "events")).await?;
    let settings = NewTopic { partitions: None, keep: Some(retained.to_string()) };
    client::api(&cluster, 0)?.call(topics::CREATE, [TOPIC]).body(&settings).await?;
    Ok(cluster)
}

/// Runs all rounds of a case. The sides alternate within each round.
async fn measure<S, F>(mut case: Case, pace: Pace, sides: &[S], run: impl Fn(&S) -> F) -> anyhow::Result<Case>
where
    F: Future<Output = anyhow::Result<Figures>>,
{
    for _ in 0..pace.rounds {
        let mut round = Vec::new();
        for side in sides {
            round.push(run(side).await?);
        }
        case.add(round);
    }
    Ok(case)
}

/// Measures appends. Each client waits for the acknowledgement before its next append.
async fn append(clients: Vec<Client>, batch: usize, time: Duration) -> anyhow::Result<Figures> {
    let start = Instant::now();
    let mut running = JoinSet::new();
    for client in clients {
        running.spawn(async move {
            let mut latencies = Vec::new();
            while latencies.is_empty() || start.elapsed() < time {
                let begin = Instant::now();
                client.append(batch).await?;
                latencies.extend(std::iter::repeat_n(begin.elapsed(), batch));
            }
            anyhow::Ok(latencies)
        });
    }
    let latencies = running.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let elapsed = start.elapsed();
    Ok(Figures::of(latencies.concat(), elapsed))
}

/// Measures delivery, from the first append until every follower has received the last record.
async fn deliver(clients: Vec<Client>, batch: usize, appends: usize) -> anyhow::Result<Figures> {
    let mut followers = JoinSet::new();
    for client in &clients {
        followers.spawn(client.follow(batch * appends).await?);
    }
    let start = Instant::now();
    for _ in 0..appends {
        clients[0].append(batch).await?;
    }
    timeout(DELIVERY_TIMEOUT, followers.join_all()).await?.into_iter().collect::<anyhow::Result<()>>()?;
    let rate = (clients.len() * batch * appends) as f64 / start.elapsed().as_secs_f64();
    if let Client::Nats(context) = &clients[0] {
        nats::delete_consumers(context).await?;
    }
    Ok(Figures::value(rate))
}
