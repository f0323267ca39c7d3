//! `fanout`: measures a request to many workers on three control nodes while the leader is killed, and listing those
//! workers.
//!
//! The workers are simulated; the control nodes and the CLI are real. Each reported outcome is checked against what the
//! worker actually did.

mod salt;

use crate::args::{Build, Fanout, Timing};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::simulated::Fleet;
use anyhow::Context as _;
use longshore_api::Outcome;
use longshore_api::nodes::{self, Node, NodeQuery};
use longshore_api::requests::NodeResult;
use longshore_wire::heartbeat::HEARTBEAT_INTERVAL;
use longshore_wire::{NodeId, Role};
use std::collections::HashMap;
use std::process::Output;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const DEFAULT_WORKERS: u32 = 10_000;
/// With fewer workers, a control node might own none by chance.
const MIN_WORKERS: u32 = 50;
const CONTROL_NODES: usize = 3;
/// How long each worker takes to respond.
const RESPONSE_DELAY_MS: &str = "1000";
/// The delay between sending the request and killing the leader.
const KILL_AFTER: Duration = Duration::from_millis(500);
/// How long to wait for all workers to attach.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The name and unit of each case, in the order of the values that [`run_round`] returns.
const CASES: [(&str, &str); 8] = [
    ("`node list`", "s"),
    ("request to all workers", "s"),
    ("leader killed during a 1 s request to all workers: time to the last response", "s"),
    ("`not done` responses", "responses"),
    ("`unknown` responses", "responses"),
    ("missing or incorrect responses", "responses"),
    ("leader killed: time until all workers have an owner again", "s"),
    ("handshakes during failover, per worker of the killed node", "handshakes"),
];

/// Runs the `fanout` benchmark: requests to all workers while the leader is killed.
pub(crate) async fn fanout(args: &Fanout, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    if args.peer.is_some() {
        return salt::compare_with_salt(args, timing, builds).await;
    }
    let count = args.count.unwrap_or(if timing.quick { MIN_WORKERS } else { DEFAULT_WORKERS });
    anyhow::ensure!(count >= MIN_WORKERS, "--count: at least {MIN_WORKERS} workers are needed");
    let others: Vec<Comparison> = builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone())).collect();
    let name = |name: &str| format!("{name}, {count} workers over {}", args.transport);
    let mut cases: Vec<Case> =
        CASES.iter().map(|(case, unit)| Case::new(name(case), unit, PrimaryMetric::Rate, &others)).collect();
    let mut results_by_build = Vec::new();
    for build in builds {
        results_by_build.push(measure(args, timing, build, count).await?);
    }
    for round in 0..timing.rounds as usize {
        for (number, case) in cases.iter_mut().enumerate() {
            case.add_round(results_by_build.iter().map(|rounds| Sample::value(rounds[round][number])).collect());
        }
    }
    Ok(cases)
}

/// Benchmarks one build with `count` workers. Returns each round's values in the order of `CASES`.
async fn measure(args: &Fanout, timing: Timing, build: &Build, count: u32) -> anyhow::Result<Vec<[f64; 8]>> {
    let mut cluster = Cluster::start(build, None, CONTROL_NODES, &[args.transport]).await?;
    let addresses =
        (0..CONTROL_NODES).map(|node| cluster.address(node, args.transport)).collect::<anyhow::Result<_>>()?;
    let mut fleet = Fleet::new(args.transport, addresses, cluster.keyring(Role::Worker).await?)?;
    for number in 0..count {
        fleet.start(number)?;
    }
    let mut rounds = Vec::new();
    for _ in 0..timing.rounds {
        // Wait until every control node owns workers, including one that was killed in the previous round.
        wait_for_distribution(&fleet, |spread| {
            spread.iter().sum::<u32>() == count && spread.iter().all(|workers| *workers > 0)
        })
        .await?;
        wait_until_all_ready(&cluster, 0).await?;
        if !timing.quick {
            // Reach a steady state, in which every worker has sent a heartbeat since the ring last changed.
            sleep(HEARTBEAT_INTERVAL).await;
        }
        rounds.push(run_round(&mut cluster, &fleet, count).await?);
    }
    Ok(rounds)
}

/// Runs one round against `count` workers, and returns its values in the order of `CASES`.
async fn run_round(cluster: &mut Cluster, fleet: &Fleet, count: u32) -> anyhow::Result<[f64; 8]> {
    let start = Instant::now();
    let output = cluster.command(0, &["node", "list"]).output().await?;
    let list_time = start.elapsed();
    let nodes: Vec<Node> = serde_json::from_slice(&output.stdout).with_context(|| stderr_text(&output))?;
    anyhow::ensure!(nodes.len() == count as usize + CONTROL_NODES, "`node list` does not show all nodes");

    let leader = cluster.leader().await?;
    let api_node = usize::from(leader == 0);
    fleet.take_executions();
    let start = Instant::now();
    let output = cluster.command(api_node, &["request", "--all", "echo", "0"]).output().await?;
    let undisturbed_time = start.elapsed();
    let outcomes = OutcomeCounts::parse(&output, &fleet.take_executions(), count)?;
    anyhow::ensure!(
        outcomes.done == count && outcomes.wrong == 0,
        "not all workers responded: {}",
        stderr_text(&output)
    );

    let mut request = cluster.command(api_node, &["request", "--all", "echo", RESPONSE_DELAY_MS]);
    let orphans = fleet.attached_per_node()[leader];
    let connections = fleet.connections();
    let start = Instant::now();
    let run_request = async {
        let output = request.output().await?;
        anyhow::Ok((output, start.elapsed()))
    };
    let fail_over = async {
        sleep(KILL_AFTER).await;
        cluster.control[leader].kill().await?;
        let killed = Instant::now();
        wait_for_distribution(fleet, |spread| spread[leader] == 0 && spread.iter().sum::<u32>() == count).await?;
        wait_until_all_ready(cluster, api_node).await?;
        anyhow::Ok(killed.elapsed())
    };
    let ((output, request_time), failover_time) = tokio::try_join!(run_request, fail_over)?;
    let outcomes = OutcomeCounts::parse(&output, &fleet.take_executions(), count)?;
    let handshakes = f64::from(fleet.connections() - connections) / f64::from(orphans);
    cluster.control[leader].start()?;
    Ok([
        list_time.as_secs_f64(),
        undisturbed_time.as_secs_f64(),
        request_time.as_secs_f64(),
        outcomes.not_done.into(),
        outcomes.unknown.into(),
        outcomes.wrong.into(),
        failover_time.as_secs_f64(),
        handshakes,
    ])
}

/// Waits until the numbers of workers attached to each control node satisfy the predicate.
pub(crate) async fn wait_for_distribution(fleet: &Fleet, predicate: impl Fn(&[u32]) -> bool) -> anyhow::Result<()> {
    let start = Instant::now();
    while !predicate(&fleet.attached_per_node()) {
        let spread = fleet.attached_per_node();
        let error = fleet.last_error();
        anyhow::ensure!(
            start.elapsed() < ATTACH_TIMEOUT,
            "workers did not attach as expected within {ATTACH_TIMEOUT:?} (per control node: {spread:?}): {error}"
        );
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until the given control node reports all workers as ready.
pub(crate) async fn wait_until_all_ready(cluster: &Cluster, api_node: usize) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let not_ready = NodeQuery { selector: Some("role=worker && state!=ready".to_owned()), ..NodeQuery::default() };
        match cluster.api(api_node)?.call(nodes::LIST, []).query(&not_ready).await.map(|nodes| nodes.len()) {
            Ok(0) => return Ok(()),
            remaining => {
                anyhow::ensure!(
                    start.elapsed() < ATTACH_TIMEOUT,
                    "not all workers are ready after {ATTACH_TIMEOUT:?}: {remaining:?}"
                )
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Counts of the outcomes reported for one fan-out request.
#[derive(Debug, Default)]
struct OutcomeCounts {
    /// The number of workers reported as having executed the request.
    done: u32,
    /// The number of workers reported as not having executed the request.
    not_done: u32,
    /// The number of workers for which it is unknown whether they executed the request.
    unknown: u32,
    /// Outcomes that are missing, or that contradict what the worker actually did.
    wrong: u32,
}

impl OutcomeCounts {
    /// Parses the CLI's output. The map says how many times each worker executed the request.
    fn parse(output: &Output, executions: &HashMap<NodeId, u32>, count: u32) -> anyhow::Result<Self> {
        let mut counts = Self::default();
        for line in output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let line: NodeResult = serde_json::from_slice(line)?;
            let worker: NodeId = line.node.parse()?;
            let times = executions.get(&worker).copied().unwrap_or_default();
            let is_correct = match line.outcome {
                Some(Outcome::Done) => {
                    counts.done += 1;
                    times == 1
                }
                Some(Outcome::NotDone) => {
                    counts.not_done += 1;
                    times == 0
                }
                _ => {
                    counts.unknown += 1;
                    times <= 1
                }
            };
            counts.wrong += u32::from(!is_correct);
        }
        counts.wrong += count.abs_diff(counts.done + counts.not_done + counts.unknown);
        Ok(counts)
    }
}
