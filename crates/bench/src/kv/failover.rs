//! `kv --kill-leader`: measures how long no write is acknowledged after the leader is killed.

use super::NODES;
use super::client::{Client, Request, Target};
use super::store::Store;
use crate::args::Timing;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// How long writes are observed after the leader is killed.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);
/// After this time a client abandons its request and reconnects.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a client waits after a failed write before it tries again.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Measures the write outage of each store after its leader is killed.
pub(super) async fn failover(
    timing: Timing,
    mut stores: Vec<Store>,
    peers: &[Comparison],
) -> anyhow::Result<Vec<Case>> {
    let mut case = Case::new("leader killed: time without an acknowledged write", "ms", PrimaryMetric::Rate, peers);
    for _ in 0..timing.rounds {
        let mut round = Vec::new();
        for store in &mut stores {
            round.push(Sample::value(measure_outage(store).await?.as_secs_f64() * 1e3));
        }
        case.add_round(round);
    }
    Ok(vec![case])
}

/// Kills and restarts the leader, and returns the longest gap between acknowledged writes.
async fn measure_outage(store: &mut Store) -> anyhow::Result<Duration> {
    let leader = store.leader().await?;
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let mut writers = JoinSet::new();
    // Run two clients on each surviving node.
    for target in store.targets().await?.into_iter().skip(1).cycle().take(2 * (NODES - 1)) {
        writers.spawn(write_loop(target, Arc::clone(&acknowledged)));
    }
    sleep(ATTEMPT_TIMEOUT * 5).await;
    store.nodes()[leader].kill().await?;
    let killed = Instant::now();
    sleep(OBSERVATION_TIME).await;
    writers.shutdown().await;
    store.nodes()[leader].start()?;
    store.wait_until_ready(Request::Put, 0).await?;
    let mut times = std::mem::take(&mut *acknowledged.lock().unwrap_or_else(PoisonError::into_inner));
    times.retain(|time| *time > killed);
    times.extend([killed, killed + OBSERVATION_TIME]);
    times.sort_unstable();
    Ok(times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default())
}

/// Writes in a loop and records the time of each acknowledgement.
async fn write_loop(target: Target, acknowledged: Arc<Mutex<Vec<Instant>>>) {
    let mut client = None;
    loop {
        let attempt = async {
            let mut writer = match client.take() {
                Some(client) => client,
                None => Client::open(&target, 0).await?,
            };
            writer.run(Request::Put).await?;
            client = Some(writer);
            anyhow::Ok(())
        };
        match timeout(ATTEMPT_TIMEOUT, attempt).await {
            Ok(Ok(())) => acknowledged.lock().unwrap_or_else(PoisonError::into_inner).push(Instant::now()),
            _ => sleep(RETRY_DELAY).await,
        }
    }
}
