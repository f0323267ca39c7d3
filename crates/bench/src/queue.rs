//! `queue`: queues a command for many absent workers, and measures how soon after their return all have run it.
//!
//! The workers are simulated, and their command has no output; the control nodes are real.

use crate::args::{Build, Queue, Timing};
use crate::cluster::Cluster;
use crate::figures::{Case, PrimaryMetric, Sample};
use crate::simulated::Fleet;
use crate::workers::wait_until_attached;
use anyhow::{Context as _, ensure};
use longshore_api::nodes::{self, Node, NodeState};
use longshore_api::queue::{self, QueueState};
use longshore_api::{Client, snapshots};
use longshore_wire::{Role, Transport};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const FINISH_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the `queue` benchmark. It fails unless every worker runs each command exactly once.
pub(crate) async fn queue(args: &Queue, timing: Timing, build: &Build) -> anyhow::Result<Vec<Case>> {
    let count = if timing.quick { 5 } else { args.count };
    let nodes = if timing.quick { 1 } else { args.nodes };
    let mut cluster = Cluster::start(build, None, nodes.into(), &[Transport::Wss]).await?;
    let addresses = (0..nodes.into()).map(|node| cluster.address(node, Transport::Wss)).collect::<Result<_, _>>()?;
    let mut fleet = Fleet::new(Transport::Wss, addresses, cluster.keyring(Role::Worker).await?)?;
    for number in 0..count {
        fleet.start(number)?;
    }
    wait_until_attached(&fleet, count, 0).await?;
    cluster.wait_ready(count).await?;
    let api = cluster.api(0)?;

    fleet.switch_off();
    let is_absent = |node: &Node| !node.is_worker() || node.state == NodeState::NotConnected;
    cluster.wait(nodes::LIST, |nodes| nodes.iter().all(is_absent)).await?;
    run_queue_command(&cluster).await?;
    let returned_at = Instant::now();
    fleet.switch_on();
    wait_until_attached(&fleet, count, 0).await?;
    let attach_time = returned_at.elapsed();
    wait_until_run_once(&api, &fleet, count).await?;
    let return_time = returned_at.elapsed();

    // The size is measured with a second command, because every reconnection adds an event to the snapshot.
    cluster.wait_ready(count).await?;
    let bytes_before = snapshot_bytes(&api).await?;
    let queued_at = Instant::now();
    run_queue_command(&cluster).await?;
    wait_until_run_once(&api, &fleet, count).await?;
    let connected_time = queued_at.elapsed();
    let bytes_per_worker = (snapshot_bytes(&api).await? - bytes_before) / f64::from(count);

    let results = [
        ("absent workers return: time until all are attached", "s", attach_time.as_secs_f64()),
        ("absent workers return: time until all outcomes are stored", "s", return_time.as_secs_f64()),
        ("connected workers: time until all outcomes are stored", "s", connected_time.as_secs_f64()),
        ("growth of a snapshot per worker, with the events", "bytes", bytes_per_worker),
    ];
    let cases = results.map(|(name, unit, value)| {
        let mut case = Case::new(name.to_owned(), unit, PrimaryMetric::Rate, &[]);
        case.add_round(vec![Sample::value(value)]);
        case
    });
    Ok(cases.into())
}

async fn run_queue_command(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.run(&["exec", "--queue", "--all", "--", "true"]).await
}

/// Waits until the newest entry has finished, and checks its outcomes against what the workers have executed.
async fn wait_until_run_once(api: &Client, fleet: &Fleet, count: u32) -> anyhow::Result<()> {
    let finished = async {
        loop {
            let entry = api.call(queue::LIST, []).await?.pop().context("the queue is empty")?;
            if entry.state != QueueState::Pending {
                return anyhow::Ok(entry);
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let entry = timeout(FINISH_TIMEOUT, finished).await.context("the queued command has not finished")??;
    ensure!(entry.counts.done == count as usize, "the command has not succeeded everywhere: {:?}", entry.counts);
    let once = fleet.take_executions().into_values().filter(|executions| *executions == 1).count();
    ensure!(once == count as usize, "only {once} of {count} workers ran the command exactly once");
    Ok(())
}

async fn snapshot_bytes(api: &Client) -> anyhow::Result<f64> {
    let mut response = api.call(snapshots::SAVE, []).send().await?;
    let mut bytes = 0;
    while let Some(chunk) = response.chunk().await? {
        bytes += chunk.len();
    }
    Ok(bytes as f64)
}
