//! `kv`: measures writes and reads on three control nodes, compared with etcd. Without etcd, the baseline for a write
//! is a synced append to the same disk, and the baseline for a read is `/livez` over the same number of connections.
//!
//! Clients are distributed over the nodes in the same way for every store, starting with the leader.

mod client;
mod etcd;
mod failover;
mod keys;
mod store;

use crate::args::{Build, Kv, Operation, Timing};
use crate::cluster::temporary_dir;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use client::{Client, Request, Target};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};
use store::Store;
use tokio::task::JoinSet;

/// The number of nodes in each store.
const NODES: usize = 3;
const VALUE_BYTES: usize = 256;

/// Returns the benchmark key with this sequence number, such as `bench/000007`.
fn key_name(number: u32) -> String {
    format!("bench/{number:06}")
}

/// Runs the `kv` benchmark that the arguments select: throughput, memory or failover.
pub(crate) async fn kv(args: &Kv, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let data = args.data.as_deref();
    let mut stores = Vec::new();
    for build in builds {
        stores.push(Store::longshore(build, data, args.over).await?);
    }
    for peer in &args.peer {
        stores.push(Store::peer(*peer, data).await?);
    }
    let peers: Vec<Comparison> = stores.iter().skip(1).map(|store| Comparison::Peer(store.name.clone())).collect();
    match args.keys {
        Some(count) => keys::keys(count, stores, &peers).await,
        None if args.kill_leader || args.kills.is_some() => {
            failover::failover(Timing { rounds: args.kills.unwrap_or(timing.rounds), ..timing }, stores, &peers).await
        }
        None => measure_throughput(args, timing, &stores, &peers).await,
    }
}

/// Measures the rate of each selected key-value operation on each store, for each number of concurrent clients.
async fn measure_throughput(
    args: &Kv,
    timing: Timing,
    stores: &[Store],
    peers: &[Comparison],
) -> anyhow::Result<Vec<Case>> {
    let max_clients = args.clients.iter().max().copied().unwrap_or(1);
    let mut sides = Vec::new();
    for store in stores {
        sides.push(ClientPool::open(&store.targets().await?, max_clients).await?);
    }
    let dir = temporary_dir(args.data.as_deref())?;
    let mut livez = ClientPool::open(&stores[0].apis(), max_clients).await?;
    let mut cases = Vec::new();
    for operation in &args.operations {
        let (name, request, baseline) = match operation {
            Operation::Put => ("put", Request::Put, "sequential fdatasync of 256 bytes"),
            Operation::Get => ("get linearizable", Request::Get, "livez"),
            Operation::GetLocal => ("get local", Request::GetLocal, "livez"),
        };
        let others = if peers.is_empty() { &[Comparison::Baseline(baseline)] } else { peers };
        for clients in &args.clients {
            let noun = if *clients == 1 { "client" } else { "clients" };
            let mut case = Case::new(format!("{name}, {clients} {noun}"), "operations/s", PrimaryMetric::Rate, others);
            for _ in 0..timing.rounds {
                let mut round = Vec::new();
                for side in &mut sides {
                    round.push(side.run_round(request, *clients, timing.time).await?);
                }
                match operation {
                    _ if !peers.is_empty() => (),
                    Operation::Put => round.push(measure_fdatasync(dir.path(), timing.time)?),
                    _ => round.push(livez.run_round(Request::Livez, *clients, timing.time).await?),
                }
                case.add_round(round);
            }
            cases.push(case);
        }
    }
    Ok(cases)
}

/// The clients of one store, each with its own connection and key.
struct ClientPool(Vec<Client>);

impl ClientPool {
    /// Connects `count` clients and writes their keys.
    async fn open(targets: &[Target], count: u32) -> anyhow::Result<Self> {
        let mut clients = Vec::new();
        for (number, target) in (0..count).zip(targets.iter().cycle()) {
            let mut client = Client::open(target, number).await?;
            client.run(Request::Put).await?;
            clients.push(client);
        }
        Ok(Self(clients))
    }

    /// Makes the first `count` clients repeat the request for `time`.
    async fn run_round(&mut self, request: Request, count: u32, time: Duration) -> anyhow::Result<Sample> {
        let start = Instant::now();
        let mut running = JoinSet::new();
        for mut client in self.0.drain(..count as usize) {
            running.spawn(async move {
                let mut latencies = Vec::new();
                while start.elapsed() < time {
                    let started = Instant::now();
                    client.run(request).await?;
                    latencies.push(started.elapsed());
                }
                anyhow::Ok((client, latencies))
            });
        }
        let mut all_latencies = Vec::new();
        while let Some(joined) = running.join_next().await {
            let (client, latencies) = joined??;
            self.0.push(client);
            all_latencies.extend(latencies);
        }
        let figures = Sample::from_latencies(all_latencies, start.elapsed());
        self.0.sort_by_key(|client| client.number);
        Ok(figures)
    }
}

/// Measures sequential synced appends, which bound the write rate of the disk.
fn measure_fdatasync(dir: &Path, time: Duration) -> anyhow::Result<Sample> {
    let mut file = std::fs::File::create(dir.join("floor"))?;
    let start = Instant::now();
    let mut latencies = Vec::new();
    while start.elapsed() < time {
        let started = Instant::now();
        file.write_all(&[b'x'; VALUE_BYTES])?;
        file.sync_data()?;
        latencies.push(started.elapsed());
    }
    Ok(Sample::from_latencies(latencies, start.elapsed()))
}
