//! `workers`: measures many idle workers on one control node, and their reconnection after the node is killed.
//!
//! The workers are simulated; the control node is real.

use crate::args::{Build, Timing, Workers};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::simulated::Fleet;
use longshore_wire::Role;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// How long to wait for all workers to attach.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The name and unit of each case, in the order of the values that [`measure`] returns.
const CASES: [(&str, &str); 7] = [
    ("initial connection: time until all workers are attached", "s"),
    ("memory of the control node per idle worker", "KiB"),
    ("CPU usage of the control node with idle workers", "% of a core"),
    ("sessions lost while idle", "sessions"),
    ("control node killed and restarted: time until all workers are attached", "s"),
    ("CPU time of the control node while workers reconnect after its restart", "s"),
    ("failed connection attempts after the control node's restart", "attempts"),
];

/// Runs the `workers` benchmark: idle resource usage and reconnection time.
pub(crate) async fn workers(args: &Workers, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let others: Vec<Comparison> = builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone())).collect();
    let mut sides = Vec::new();
    for build in builds {
        sides.push(measure(args, timing, build).await?);
    }
    let transport = args.transport;
    let cases = CASES.iter().enumerate().map(|(number, (name, unit))| {
        let mut case = Case::new(format!("{name}, over {transport}"), unit, PrimaryMetric::Rate, &others);
        case.add_round(sides.iter().map(|side| Sample::value(side[number])).collect());
        case
    });
    Ok(cases.collect())
}

/// Measures one build, and returns one value for each entry of `CASES`.
async fn measure(args: &Workers, timing: Timing, build: &Build) -> anyhow::Result<[f64; 7]> {
    let count = if timing.quick { 5 } else { args.count };
    let idle = if timing.quick { timing.time } else { args.idle };
    let settle = if timing.quick { timing.time } else { args.settle };
    let mut cluster = Cluster::start(build, None, 1, &[args.transport]).await?;
    sleep(settle / 5).await;
    let baseline_kib = cluster.control[0].rss_kib()?;
    let address = cluster.address(0, args.transport)?;
    let mut fleet = Fleet::new(args.transport, vec![address], cluster.keyring(Role::Worker).await?)?;
    let start = Instant::now();
    for number in 0..count {
        fleet.start(number)?;
    }
    wait_until_attached(&fleet, count, 0).await?;
    let attach_time = start.elapsed();

    sleep(settle).await;
    let cpu_before_idle = cluster.control[0].cpu_time()?;
    let lost_before_idle = fleet.lost_sessions();
    sleep(idle).await;
    let idle_cpu = cluster.control[0].cpu_time()?.saturating_sub(cpu_before_idle);
    let lost_while_idle = fleet.lost_sessions() - lost_before_idle;
    let kib_per_worker = (cluster.control[0].rss_kib()? - baseline_kib) / f64::from(count);

    let lost_before_kill = fleet.lost_sessions();
    let failed_before_kill = fleet.failed_attempts();
    cluster.control[0].kill().await?;
    let start = Instant::now();
    cluster.control[0].start()?;
    wait_until_attached(&fleet, count, lost_before_kill + count).await?;
    let reattach_time = start.elapsed();
    let reattach_cpu = cluster.control[0].cpu_time()?;
    let failed_attempts = fleet.failed_attempts() - failed_before_kill;
    cluster.wait_ready(count).await?;
    Ok([
        attach_time.as_secs_f64(),
        kib_per_worker,
        idle_cpu.as_secs_f64() / idle.as_secs_f64() * 100.0,
        f64::from(lost_while_idle),
        reattach_time.as_secs_f64(),
        reattach_cpu.as_secs_f64(),
        f64::from(failed_attempts),
    ])
}

/// Waits until `count` workers are attached and at least the given number of sessions have closed.
pub(crate) async fn wait_until_attached(fleet: &Fleet, count: u32, min_lost_sessions: u32) -> anyhow::Result<()> {
    let start = Instant::now();
    while fleet.attached() < count || fleet.lost_sessions() < min_lost_sessions {
        let attached = fleet.attached();
        let error = fleet.last_error();
        anyhow::ensure!(
            start.elapsed() < ATTACH_TIMEOUT,
            "only {attached} of {count} workers attached within {ATTACH_TIMEOUT:?}; last error: {error}"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
