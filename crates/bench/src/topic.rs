//! `topic`: measures appends and delivery on three control nodes over HTTP, compared with NATS JetStream with three
//! replicas.
//!
//! Each client has its own connection. Clients are distributed over the nodes, starting with the leader.

mod client;
mod growth;
mod history;
mod nats;

use crate::args::{Build, Timing, Topic};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use client::Client;
use longshore_api::topics::{self, NewTopic};
use longshore_wire::Transport;
use nats::{Durability, Nats};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The number of servers in each benchmarked cluster.
const NODES: usize = 3;
const TOPIC: &str = "bench";
/// The payload of every appended record.
const VALUE: &[u8] = &[b'x'; 256];
/// The number of records in a batched append or read.
const BATCH_RECORDS: usize = 100;
/// Both stores retain only this many records, so that a long run stays within the quota.
const RETAINED_RECORDS: i64 = 200_000;
/// The timeout for one round of deliveries.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the `topic` benchmark: appends, and delivery to followers.
pub(crate) async fn topic(args: &Topic, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    if let Some(records) = args.stored {
        return growth::growth(args, records, timing, &builds[0]).await;
    }
    if let Some(mib) = args.history {
        return history::history(args, mib, timing, builds).await;
    }
    let count = args.clients.iter().copied().fold(args.followers, u32::max) as usize;
    let mut clusters = Vec::new();
    let mut peers = Vec::new();
    let mut sides = Vec::new();
    let mut names = Vec::new();
    for build in builds {
        let cluster = start(args, build, Some(RETAINED_RECORDS)).await?;
        sides.push(Client::connect_all(&cluster, count).await?);
        names.push(Comparison::Peer(build.name.clone()));
        clusters.push(cluster);
    }
    if args.peer.is_some() {
        for durability in [Durability::Always, Durability::Default] {
            let nats = Nats::start(args.data.as_deref(), durability, RETAINED_RECORDS).await?;
            sides.push(nats.clients(count).await?);
            names.push(Comparison::Peer(durability.name().to_owned()));
            peers.push(nats);
        }
    }
    let mut cases = Vec::new();
    for (clients, batch) in args.clients.iter().map(|clients| (*clients as usize, 1)).chain([(1, BATCH_RECORDS)]) {
        let case = Case::new(
            format!("append, clients: {clients}, batch: {batch}"),
            "records/s",
            PrimaryMetric::Rate,
            &names[1..],
        );
        cases.push(measure(case, timing, &sides, |side| append(side[..clients].to_vec(), batch, timing.time)).await?);
    }
    let followers = args.followers as usize;
    for (batch, appends) in [(1, 200), (BATCH_RECORDS, 20)] {
        let case = Case::new(
            format!("deliver, followers: {followers}, batch: {batch}"),
            "deliveries/s",
            PrimaryMetric::Rate,
            &names[1..],
        );
        let appends = if timing.quick { 1 } else { appends };
        cases.push(measure(case, timing, &sides, |side| deliver(side[..followers].to_vec(), batch, appends)).await?);
    }
    Ok(cases)
}

/// Starts a cluster, and creates the benchmark topic with a retention of `retained` records.
async fn start(args: &Topic, build: &Build, retained: Option<i64>) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(build, args.data.as_deref(), NODES, &[Transport::Tcp]).await?;
    // The built-in topic exists once the feature level has risen.
    cluster.wait(longshore_api::topics::LIST, |all| all.iter().any(|topic| topic.name == "events")).await?;
    let settings = NewTopic { partitions: None, keep: retained.map(|records| records.to_string()) };
    client::api(&cluster, 0)?.call(topics::CREATE, [TOPIC]).body(&settings).await?;
    Ok(cluster)
}

/// Runs all rounds of a benchmark case. Each round calls `run` once for each of `sides`, the systems being compared.
async fn measure<S, F>(mut case: Case, timing: Timing, sides: &[S], run: impl Fn(&S) -> F) -> anyhow::Result<Case>
where
    F: Future<Output = anyhow::Result<Sample>>,
{
    for _ in 0..timing.rounds {
        let mut round = Vec::new();
        for side in sides {
            round.push(run(side).await?);
        }
        case.add_round(round);
    }
    Ok(case)
}

/// Measures appends. Each client waits for the acknowledgement before its next append.
async fn append(clients: Vec<Client>, batch: usize, time: Duration) -> anyhow::Result<Sample> {
    let start = Instant::now();
    let mut running = JoinSet::new();
    for client in clients {
        running.spawn(async move {
            let mut latencies = Vec::new();
            while latencies.is_empty() || start.elapsed() < time {
                let sent_at = Instant::now();
                client.append(batch).await?;
                latencies.extend(std::iter::repeat_n(sent_at.elapsed(), batch));
            }
            anyhow::Ok(latencies)
        });
    }
    let latencies = running.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let elapsed = start.elapsed();
    Ok(Sample::from_latencies(latencies.concat(), elapsed))
}

/// Measures delivery, from the first append until every follower has received the last record.
async fn deliver(clients: Vec<Client>, batch: usize, appends: usize) -> anyhow::Result<Sample> {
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
    Ok(Sample::value(rate))
}
