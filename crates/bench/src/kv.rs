//! `kv`: measures writes and reads on three control nodes, compared with etcd. Without etcd, the baseline for a write
//! is a synced append to the same disk, and the baseline for a read is `/livez` over the same number of connections.
//!
//! Clients are distributed over the nodes in the same way for every store, starting with the leader.

mod client;
mod etcd;
mod failover;
mod keys;
mod store;

use crate::args::{Build, Kv, Operation, Pace};
use crate::cluster::temporary_folder;
use crate::figures::{Case, Figures, Main, Other};
use client::{Client, Request, Target};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};
use store::Store;
use tokio::task::JoinSet;

/// The number of nodes in each store.
const NODES: usize = 3;
const VALUE: usize = 256;

fn key(number: u32) -> String {
    format!("bench/{number:06}")
}

pub(crate) async fn kv(args: &Kv, pace: Pace, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let data = args.data.as_deref();
    let mut stores = Vec::new();
    for build in builds {
        stores.push(Store::longshore(build, data, args.over).await?);
    }
    for peer in &args.peer {
        stores.push(Store::peer(*peer, data).await?);
    }
    let peers: Vec<Other> = stores.iter().skip(1).map(|store| Other::Peer(store.name.clone())).collect();
    match args.keys {
        Some(count) => keys::keys(count, stores, &peers).await,
        None if args.kill_leader || args.kills.is_some() => {
            failover::failover(Pace { rounds: args.kills.unwrap_or(pace.rounds), ..pace }, stores, &peers).await
        }
        None => rates(args, pace, &stores, &peers).await,
    }
}

async fn rates(args: &Kv, pace: Pace, stores: &[Store], peers: &[Other]) -> anyhow::Result<Vec<Case>> {
    let most = args.clients.iter().max().copied().unwrap_or(1);
    let mut sides = Vec::new();
    for store in stores {
        sides.push(Side::open(&store.targets().await?, most).await?);
    }
    let folder = temporary_folder(args.data.as_deref())?;
    let mut livez = Side::open(&stores[0].apis(), most).await?;
    let mut cases = Vec::new();
    for operation in &args.operations {
        let (name, request, floor) = match operation {
            Operation::Put => ("put", Request::Put, "fdatasync of 256 bytes, one after the other"),
            Operation::Get => ("get linearizable", Request::Get, "livez"),
            Operation::GetLocal => ("get local", Request::GetLocal, "livez"),
        };
        let others = if peers.is_empty() { &[Other::Floor(floor)] } else { peers };
        for clients in &args.clients {
            let noun = if *clients == 1 { "client" } else { "clients" };
            let mut case = Case::new(format!("{name}, {clients} {noun}"), "operations/s", Main::Rate, others);
            for _ in 0..pace.rounds {
                let mut round = Vec::new();
                for side in &mut sides {
                    round.push(side.round(request, *clients, pace.time).await?);
                }
                match operation {
                    _ if !peers.is_empty() => (),
                    Operation::Put => round.push(sync(folder.path(), pace.time)?),
                    _ => round.push(livez.round(Request::Livez, *clients, pace.time).await?),
                }
                case.add(round);
            }
            cases.push(case);
        }
    }
    Ok(cases)
}

/// The clients of one store, each with its own connection and key.
struct Side(Vec<Client>);

impl Side {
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
    async fn round(&mut self, request: Request, count: u32, time: Duration) -> anyhow::Result<Figures> {
        let start = Instant::now();
        let mut running = JoinSet::new();
        for mut client in self.0.drain(..count as usize) {
            running.spawn(async move {
                let mut latencies = Vec::new();
                while start.elapsed() < time {
                    let begin = Instant::now();
                    client.run(request).await?;
                    latencies.push(begin.elapsed());
                }
                anyhow::Ok((client, latencies))
            });
        }
        let mut all = Vec::new();
        while let Some(joined) = running.join_next().await {
            let (client, latencies) = joined??;
            self.0.push(client);
            all.extend(latencies);
        }
        let figures = Figures::of(all, start.elapsed());
        self.0.sort_by_key(|client| client.number);
        Ok(figures)
    }
}

/// Measures sequential synced appends, which bound the write rate of the disk.
fn sync(folder: &Path, time: Duration) -> anyhow::Result<Figures> {
    let mut file = std::fs::File::create(folder.join("floor"))?;
    let start = Instant::now();
    let mut latencies = Vec::new();
    while start.elapsed() < time {
        let begin = Instant::now();
        file.write_all(&[b'x'; VALUE])?;
        file.sync_data()?;
        latencies.push(begin.elapsed());
    }
    Ok(Figures::of(latencies, start.elapsed()))
}
