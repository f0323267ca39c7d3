//! `kv --keys`: measures the memory usage and restart time of a store with many keys.

use super::NODES;
use super::client::{Client, Request};
use super::store::Store;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of clients that write the keys.
const CLIENTS: u32 = 128;
/// How long to wait for memory usage to settle after the last write.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Fills each store with `count` keys, and measures its memory usage and restart time.
pub(super) async fn keys(count: u32, stores: Vec<Store>, peers: &[Comparison]) -> anyhow::Result<Vec<Case>> {
    let mut memory = Vec::new();
    let mut restart = Vec::new();
    for mut store in stores {
        fill(&store, count).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        let total_kib = store.nodes().iter().map(|node| node.rss_kib()).sum::<anyhow::Result<f64>>()?;
        memory.push(Sample::value(total_kib / NODES as f64 / 1024.0));
        for node in store.nodes() {
            node.kill().await?;
        }
        let start = Instant::now();
        for node in store.nodes() {
            node.start()?;
        }
        store.wait_until_ready(Request::Get, count - 1).await?;
        restart.push(Sample::value(start.elapsed().as_secs_f64()));
    }
    let mut cases = Vec::new();
    for (name, unit, figures) in [
        (format!("memory of a node with {count} keys"), "MiB", memory),
        (format!("full restart with {count} keys: time until every node serves reads"), "s", restart),
    ] {
        let mut case = Case::new(name, unit, PrimaryMetric::Rate, peers);
        case.add_round(figures);
        cases.push(case);
    }
    Ok(cases)
}

/// Writes `count` keys to the store with concurrent clients.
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
