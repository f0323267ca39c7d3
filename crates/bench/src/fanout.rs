//! `fanout`: measures a request to many workers on three control nodes while the leader is killed, and listing those
//! workers.
//!
//! The workers are simulated; the control nodes and the CLI are real. Each reported outcome is checked against what the
//! worker actually did.

mod salt;

use crate::args::{Build, Fanout, Pace};
use crate::cluster::Cluster;
use crate::figures::{Case, Figures, Main, Other};
use crate::simulated::Fleet;
use anyhow::Context as _;
use longshore_api::Outcome;
use longshore_api::nodes::{self, Node, NodeQuery};
use longshore_api::requests::NodeResult;
use longshore_wire::heartbeat::HEARTBEAT;
use longshore_wire::{NodeId, Role};
use std::collections::HashMap;
use std::process::Output;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const WORKERS: u32 = 10_000;
/// With fewer workers, a control node might own none by chance.
const FEWEST: u32 = 50;
const CONTROL: usize = 3;
/// How long each worker takes to respond.
const WORK: &str = "1000";
/// The delay between sending the request and killing the leader.
const KILL_AFTER: Duration = Duration::from_millis(500);
/// How long to wait for all workers to attach.
const ATTACH: Duration = Duration::from_secs(180);
const POLL: Duration = Duration::from_millis(20);

/// The name and unit of each case, in the order of the values that [`round`] returns.
const CASES: [(&str, &str); 8] = [
    ("`node list`", "s"),
    ("a question to all", "s"),
    ("a question to all that takes them 1 s, the leader is killed: until the last answer", "s"),
    ("answers `not done` then", "answers"),
    ("answers `unknown` then", "answers"),
    ("answers that are missing or not true", "answers"),
    ("leader killed: until all workers are driven again", "s"),
    ("handshakes until then, for each worker of the killed node", "handshakes"),
];

pub(crate) async fn fanout(args: &Fanout, pace: Pace, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    if args.peer.is_some() {
        return salt::beside_salt(args, pace, builds).await;
    }
    let count = args.count.unwrap_or(if pace.quick { FEWEST } else { WORKERS });
    anyhow::ensure!(count >= FEWEST, "--count: at least {FEWEST} workers are needed");
    let others: Vec<Other> = builds.iter().skip(1).map(|build| Other::Peer(build.name.clone())).collect();
    let name = |name: &str| format!("{name}, {count} workers over {}", args.transport);
    let mut cases: Vec<Case> =
        CASES.iter().map(|(case, unit)| Case::new(name(case), unit, Main::Rate, &others)).collect();
    let mut sides = Vec::new();
    for build in builds {
        sides.push(measure(args, pace, build, count).await?);
    }
    for round in 0..pace.rounds as usize {
        for (number, case) in cases.iter_mut().enumerate() {
            case.add(sides.iter().map(|rounds| Figures::value(rounds[round][number])).collect());
        }
    }
    Ok(cases)
}

async fn measure(args: &Fanout, pace: Pace, build: &Build, count: u32) -> anyhow::Result<Vec<[f64; 8]>> {
    let mut cluster = Cluster::start(build, None, CONTROL, &[args.transport]).await?;
    let addresses = (0..CONTROL).map(|node| cluster.address(node, args.transport)).collect::<anyhow::Result<_>>()?;
    let mut fleet = Fleet::new(args.transport, addresses, cluster.keyring(Role::Worker)?)?;
    for number in 0..count {
        fleet.start(number)?;
    }
    let mut rounds = Vec::new();
    for _ in 0..pace.rounds {
        // Wait until every control node owns workers, including one that was killed in the previous round.
        until(&fleet, |spread| spread.iter().sum::<u32>() == count && spread.iter().all(|workers| *workers > 0))
            .await?;
        until_driven(&cluster, 0).await?;
        if !pace.quick {
            // Reach a steady state, in which every worker has sent a heartbeat since the ring last changed.
            sleep(HEARTBEAT).await;
        }
        rounds.push(round(&mut cluster, &fleet, count).await?);
    }
    Ok(rounds)
}

async fn round(cluster: &mut Cluster, fleet: &Fleet, count: u32) -> anyhow::Result<[f64; 8]> {
    let start = Instant::now();
    let output = cluster.command(0, &["node", "list"]).output().await?;
    let listed = start.elapsed();
    let nodes: Vec<Node> = serde_json::from_slice(&output.stdout).with_context(|| said(&output))?;
    anyhow::ensure!(nodes.len() == count as usize + CONTROL, "`node list` does not show all nodes");

    let leader = cluster.leader().await?;
    let asked = usize::from(leader == 0);
    fleet.take_carried_out();
    let start = Instant::now();
    let output = cluster.command(asked, &["request", "--all", "echo", "0"]).output().await?;
    let calm = start.elapsed();
    let outcomes = Answers::read(&output, &fleet.take_carried_out(), count)?;
    anyhow::ensure!(outcomes.done == count && outcomes.wrong == 0, "not all workers responded: {}", said(&output));

    let mut request = cluster.command(asked, &["request", "--all", "echo", WORK]);
    let orphans = fleet.spread()[leader];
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
        until(fleet, |spread| spread[leader] == 0 && spread.iter().sum::<u32>() == count).await?;
        until_driven(cluster, asked).await?;
        anyhow::Ok(killed.elapsed())
    };
    let ((output, request_time), failover_time) = tokio::try_join!(run_request, fail_over)?;
    let outcomes = Answers::read(&output, &fleet.take_carried_out(), count)?;
    let handshakes = f64::from(fleet.connections() - connections) / f64::from(orphans);
    cluster.control[leader].start()?;
    Ok([
        listed.as_secs_f64(),
        calm.as_secs_f64(),
        request_time.as_secs_f64(),
        outcomes.not_done.into(),
        outcomes.unknown.into(),
        outcomes.wrong.into(),
        failover_time.as_secs_f64(),
        handshakes,
    ])
}

/// Waits until the numbers of workers attached to each control node satisfy the predicate.
async fn until(fleet: &Fleet, good: impl Fn(&[u32]) -> bool) -> anyhow::Result<()> {
    let start = Instant::now();
    while !good(&fleet.spread()) {
        let spread = fleet.spread();
        let error = fleet.last_error();
        anyhow::ensure!(
            start.elapsed() < ATTACH,
            "after {ATTACH:?} the control nodes have {spread:?} workers: {error}"
        );
        sleep(POLL).await;
    }
    Ok(())
}

/// Waits until the given control node reports all workers as ready.
async fn until_driven(cluster: &Cluster, asked: usize) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let others = NodeQuery { selector: Some("role=worker && state!=ready".to_owned()), ..NodeQuery::default() };
        match cluster.api(asked)?.call(nodes::LIST, []).query(&others).await.map(|nodes| nodes.len()) {
            Ok(0) => return Ok(()),
            remaining => {
                anyhow::ensure!(start.elapsed() < ATTACH, "not all workers are ready after {ATTACH:?}: {remaining:?}")
            }
        }
        sleep(POLL).await;
    }
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Counts of the outcomes reported for one fan-out request.
#[derive(Debug, Default)]
struct Answers {
    done: u32,
    not_done: u32,
    unknown: u32,
    /// Outcomes that are missing, or that contradict what the worker actually did.
    wrong: u32,
}

impl Answers {
    /// Parses the CLI's output. The map says how many times each worker executed the request.
    fn read(output: &Output, carried_out: &HashMap<NodeId, u32>, count: u32) -> anyhow::Result<Self> {
        let mut counts = Self::default();
        for line in output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let line: NodeResult = serde_json::from_slice(line)?;
            let worker: NodeId = line.node.parse()?;
            let times = carried_out.get(&worker).copied().unwrap_or_default();
            let is_true = match line.outcome {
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
            counts.wrong += u32::from(!is_true);
        }
        counts.wrong += count.abs_diff(counts.done + counts.not_done + counts.unknown);
        Ok(counts)
    }
}
