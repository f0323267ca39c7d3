//! `control`: measures a cluster of many control nodes when it is idle, and when one of them is killed.
//!
//! Five control nodes vote and the others are learners; all own workers. The workers are simulated. Idle usage is
//! measured without workers first, which tells the traffic between control nodes from that with workers.

use crate::args::{Build, Control, Timing};
use crate::cluster::{Cluster, control_name};
use crate::fanout::wait_for_distribution;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::node::Node;
use crate::simulated::Fleet;
use anyhow::Context as _;
use bytes::Bytes;
use longshore_api::cluster::{self, MemberRole, SetVoters};
use longshore_api::{Client, health, kv};
use longshore_wire::Role;
use longshore_wire::heartbeat::HEARTBEAT_INTERVAL;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const VOTERS: usize = 5;
/// With fewer workers, a control node might own none by chance.
const MIN_WORKERS_PER_NODE: u32 = 20;
/// Long enough for several of the leader's heartbeats.
const QUICK_IDLE: Duration = Duration::from_millis(500);
/// How long writes may fail after a kill.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The name and unit of each value that [`measure_idle`] returns.
const IDLE_CASES: [(&str, &str); 6] = [
    ("memory of the leader", "MiB"),
    ("memory of the others, median", "MiB"),
    ("CPU usage of the leader", "% of a core"),
    ("CPU usage of the others, median", "% of a core"),
    ("traffic of the leader", "KB/s"),
    ("traffic of the others, median", "KB/s"),
];
/// The name of each value that [`kill_and_restart`] returns.
const KILL_CASES: [&str; 2] = ["time until a write succeeds", "time until all workers are attached"];

/// One case of one build.
struct Series {
    name: String,
    unit: &'static str,
    /// The value of each round.
    values: Vec<f64>,
}

/// Runs the `control` benchmark: idle resource usage and recovery time, for each number of control nodes.
pub(crate) async fn control(args: &Control, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let sizes = if timing.quick { &[VOTERS as u8 + 1] } else { &args.nodes[..] };
    let min_count = MIN_WORKERS_PER_NODE * u32::from(sizes.iter().copied().max().unwrap_or_default());
    let count = if timing.quick { min_count } else { args.count };
    anyhow::ensure!(count >= min_count, "--count: at least {min_count} workers are needed");
    let others: Vec<Comparison> = builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone())).collect();
    let mut cases = Vec::new();
    for &nodes in sizes {
        let mut sides = Vec::new();
        for build in builds {
            sides.push(measure(args, timing, build, nodes.into(), count).await?);
        }
        for (number, Series { name, unit, values }) in sides[0].iter().enumerate() {
            let mut case = Case::new(format!("{nodes} control nodes, {name}"), unit, PrimaryMetric::Rate, &others);
            for round in 0..values.len() {
                case.add_round(sides.iter().map(|side| Sample::value(side[number].values[round])).collect());
            }
            cases.push(case);
        }
    }
    Ok(cases)
}

/// Benchmarks one build with `nodes` control nodes and `count` workers.
async fn measure(
    args: &Control,
    timing: Timing,
    build: &Build,
    nodes: usize,
    count: u32,
) -> anyhow::Result<Vec<Series>> {
    let idle = if timing.quick { QUICK_IDLE } else { args.idle };
    let mut cluster = Cluster::start(&build.sharing_cpu(nodes), None, nodes, &[args.transport]).await?;
    cluster.api(0)?.call(cluster::SET_VOTERS, []).body(&SetVoters { voters: VOTERS as u32 }).await?;
    let addresses = (0..nodes).map(|node| cluster.address(node, args.transport)).collect::<anyhow::Result<_>>()?;
    let mut fleet = Fleet::new(args.transport, addresses, cluster.keyring(Role::Worker).await?)?;
    let mut series = Vec::new();
    for workers in [0, count] {
        for number in 0..workers {
            fleet.start(number)?;
        }
        settle(&mut cluster, &fleet, workers, timing).await?;
        for ((name, unit), value) in IDLE_CASES.into_iter().zip(measure_idle(&cluster, idle).await?) {
            series.push(Series { name: format!("{workers} idle workers: {name}"), unit, values: vec![value] });
        }
    }
    for role in [MemberRole::Voter, MemberRole::Learner] {
        let victim_name = if role == MemberRole::Voter { "leader" } else { "learner" };
        let mut rounds = Vec::new();
        for round in 0..timing.rounds as usize {
            let victim = match role {
                MemberRole::Voter => cluster.leader().await?,
                _ => nth_learner(&mut cluster, round).await?,
            };
            rounds.push(kill_and_restart(&mut cluster, &fleet, victim, count).await?);
            settle(&mut cluster, &fleet, count, timing).await?;
        }
        series.extend(KILL_CASES.iter().enumerate().map(|(number, name)| Series {
            name: format!("{count} workers, {victim_name} killed: {name}"),
            unit: "s",
            values: rounds.iter().map(|round| round[number]).collect(),
        }));
    }
    Ok(series)
}

/// Waits until the Raft group is complete, and the workers are spread over all control nodes.
async fn settle(cluster: &mut Cluster, fleet: &Fleet, count: u32, timing: Timing) -> anyhow::Result<()> {
    if count > 0 {
        wait_for_distribution(fleet, |spread| spread.iter().sum::<u32>() == count && !spread.contains(&0)).await?;
    }
    cluster.wait_for_members(VOTERS).await?;
    if !timing.quick {
        // Reach a steady state, in which every worker has sent a heartbeat since the ring last changed.
        sleep(HEARTBEAT_INTERVAL).await;
    }
    Ok(())
}

/// Returns a different learner for each round, because a node that fails repeatedly waits ever longer for workers.
async fn nth_learner(cluster: &mut Cluster, round: usize) -> anyhow::Result<usize> {
    let status = cluster.wait_for_members(VOTERS).await?;
    let learners = status.members.iter().filter(|member| member.role == Some(MemberRole::Learner));
    let name = learners.cycle().nth(round).and_then(|member| member.name.clone());
    (0..cluster.control.len()).find(|index| name == Some(control_name(*index))).context("the cluster has no learner")
}

/// Measures all control nodes for `idle`, and returns the values in the order of `IDLE_CASES`.
async fn measure_idle(cluster: &Cluster, idle: Duration) -> anyhow::Result<[f64; 6]> {
    let leader = cluster.leader().await?;
    let cpu_times = || cluster.control.iter().map(Node::cpu_time).collect::<anyhow::Result<Vec<_>>>();
    // The metrics are read outside the period whose CPU time counts.
    let traffic_before = session_bytes(cluster).await?;
    let cpu_before = cpu_times()?;
    sleep(idle).await;
    let cpu_after = cpu_times()?;
    let memory = cluster.control.iter().map(|node| Ok(node.rss_kib()? / 1024.0)).collect::<anyhow::Result<_>>()?;
    let traffic_after = session_bytes(cluster).await?;

    let cpu = cpu_before.iter().zip(cpu_after).map(|(before, after)| (after - *before).div_duration_f64(idle) * 100.0);
    let traffic = traffic_before
        .iter()
        .zip(traffic_after)
        .map(|((start, before), (end, after))| (after - before) / 1000.0 / (end - *start).as_secs_f64());
    let [memory, cpu, traffic] = [memory, cpu.collect(), traffic.collect()].map(|mut values: Vec<f64>| {
        let of_leader = values.swap_remove(leader);
        values.sort_by(f64::total_cmp);
        (of_leader, values[values.len() / 2])
    });
    Ok([memory.0, memory.1, cpu.0, cpu.1, traffic.0, traffic.1])
}

/// Returns the bytes that each control node has sent and received over sessions, without TLS and TCP, and when.
async fn session_bytes(cluster: &Cluster) -> anyhow::Result<Vec<(Instant, f64)>> {
    let mut counts = Vec::new();
    for index in 0..cluster.control.len() {
        let metrics = cluster.api(index)?.call(health::METRICS, []).send().await?.bytes().await?;
        let lines = std::str::from_utf8(&metrics)?.lines();
        let counters = lines.filter_map(|line| line.strip_prefix("longshore_session_bytes_total{")?.rsplit_once(' '));
        counts.push((Instant::now(), counters.map(|(_, value)| value.parse::<f64>()).sum::<Result<_, _>>()?));
    }
    Ok(counts)
}

/// Kills a control node, and restarts it once the cluster has recovered. Returns the values of `KILL_CASES`.
async fn kill_and_restart(cluster: &mut Cluster, fleet: &Fleet, victim: usize, count: u32) -> anyhow::Result<[f64; 2]> {
    let survivor = cluster.api(usize::from(victim == 0))?;
    let killed = Instant::now();
    cluster.control[victim].kill().await?;
    let writable = async { wait_until_writable(&survivor).await.map(|()| killed.elapsed()) };
    let has_moved = |spread: &[u32]| spread[victim] == 0 && spread.iter().sum::<u32>() == count;
    let attached = async { wait_for_distribution(fleet, has_moved).await.map(|()| killed.elapsed()) };
    let (writable, attached) = tokio::try_join!(writable, attached)?;
    cluster.control[victim].start()?;
    Ok([writable.as_secs_f64(), attached.as_secs_f64()])
}

async fn wait_until_writable(api: &Client) -> anyhow::Result<()> {
    let start = Instant::now();
    while let Err(error) = api.call(kv::PUT, ["bench"]).bytes(Bytes::new()).await {
        anyhow::ensure!(start.elapsed() < WRITE_TIMEOUT, "no write has succeeded within {WRITE_TIMEOUT:?}: {error}");
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}
