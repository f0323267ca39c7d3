//! `kv --keys`: measures the memory usage and restart time of a store with many keys.

use super::NODES;
use super::client::{Client, Request};
use super::store::Store;
use crate::figures::{Case, Figures, Main, Other};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of clients that write the keys.
const CLIENTS: u32 = 128;
/// How long to wait for memory usage to settle after the last write.
const SETTLE: Duration = Duration::from_secs(5);

pub(super) async fn keys(count: u32, stores: Vec<Store>, peers: &[Other]) -> anyhow::Result<Vec<Case>> {
    let mut memory = Vec::new();
    let mut restart = Vec::new();
    for mut store in stores {
        fill(&store, count).await?;
        tokio::time::sleep(SETTLE).await;
        let all = store.nodes().iter().map(|node| node.memory()).sum::<anyhow::Result<f64>>()?;
        memory.push(Figures::value(all / NODES as f64 / 1024.0));
        for node in store.nodes() {
            node.kill().await?;
        }
        let start = Instant::now();
        for node in store.nodes() {
            node.start()?;
        }
        store.until_ready(Request::Get, count - 1).await?;
        restart.push(Figures::value(start.elapsed().as_secs_f64()));
    }
    let mut cases = Vec::new();
    for (name, unit, figures) in [
        (format!("memory of a node with {count} keys"), "MiB", memory),
        (format!("all nodes with {count} keys killed and started again: until each reads"), "s", restart),
    ] {
        let mut case = Case::new(name, unit, Main::Rate, peers);
        case.add(figures);
        cases.push(case);
    }
    Ok(cases)
}

async fn fill(store: &Store, count: u32) -> anyhow::Result<()> {
    let targets = store.targets().await?;
    let mut writers = JoinSet::new();
    for (first, target) in (0..CLIENTS.min(count)).zip(targets.iter().cycle()) {
        let target = target.clone();
        writers.spawn(async move {
            let mut client = Client::open(&target, first).await?;
            while client.number < count {
                client.run(Request::Put).await?;
                client.number += CLIENTS;
            }
            anyhow::Ok(())
        });
    }
    while let Some(written) = writers.join_next().await {
        written??;
    }
    Ok(())
}
