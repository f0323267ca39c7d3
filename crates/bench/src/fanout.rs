//! `fanout`: a question to many workers of three control nodes, while the leader is killed; and the list of these workers.
//!
//! The workers are simulated; the control nodes and the command line are whole. Each answer is compared with what the worker
//! has done.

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

/// Workers, unless the arguments say how many.
const WORKERS: u32 = 10_000;
/// With fewer workers, chance may leave a control node without any.
const FEWEST: u32 = 50;
/// Control nodes.
const CONTROL: usize = 3;
/// Time that each worker needs for its answer, in milliseconds.
const WORK: &str = "1000";
/// The leader is killed so long after the question was asked.
const KILL_AFTER: Duration = Duration::from_millis(500);
/// Time for all workers to be attached.
const ATTACH: Duration = Duration::from_secs(180);
/// Pause between two looks.
const POLL: Duration = Duration::from_millis(20);

/// What is measured; the figures of [`round`] have the same order.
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
    (0..count).try_for_each(|number| fleet.start(number))?;
    let mut rounds = Vec::new();
    for _ in 0..pace.rounds {
        // All control nodes own workers: also one that was killed in the round before.
        until(&fleet, |spread| spread.iter().sum::<u32>() == count && spread.iter().all(|workers| *workers > 0))
            .await?;
        until_driven(&cluster, 0).await?;
        if !pace.quick {
            // A fleet at rest: every worker has had a heartbeat since the ring last changed.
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
    let answers = Answers::read(&output, &fleet.take_carried_out(), count)?;
    anyhow::ensure!(answers.done == count && answers.wrong == 0, "not all workers have answered: {}", said(&output));

    let mut question = cluster.command(asked, &["request", "--all", "echo", WORK]);
    let (orphans, connections) = (fleet.spread()[leader], fleet.connections());
    let start = Instant::now();
    let answering = async {
        let output = question.output().await?;
        anyhow::Ok((output, start.elapsed()))
    };
    let failing = async {
        sleep(KILL_AFTER).await;
        cluster.control[leader].kill().await?;
        let killed = Instant::now();
        until(fleet, |spread| spread[leader] == 0 && spread.iter().sum::<u32>() == count).await?;
        until_driven(cluster, asked).await?;
        anyhow::Ok(killed.elapsed())
    };
    let ((output, answered), driven) = tokio::try_join!(answering, failing)?;
    let answers = Answers::read(&output, &fleet.take_carried_out(), count)?;
    let handshakes = f64::from(fleet.connections() - connections) / f64::from(orphans);
    cluster.control[leader].start()?;
    Ok([
        listed.as_secs_f64(),
        calm.as_secs_f64(),
        answered.as_secs_f64(),
        answers.not_done.into(),
        answers.unknown.into(),
        answers.wrong.into(),
        driven.as_secs_f64(),
        handshakes,
    ])
}

/// Waits until so many workers are attached to each control node.
async fn until(fleet: &Fleet, good: impl Fn(&[u32]) -> bool) -> anyhow::Result<()> {
    let start = Instant::now();
    while !good(&fleet.spread()) {
        let (spread, error) = (fleet.spread(), fleet.last_error());
        anyhow::ensure!(
            start.elapsed() < ATTACH,
            "after {ATTACH:?} the control nodes have {spread:?} workers: {error}"
        );
        sleep(POLL).await;
    }
    Ok(())
}

/// Waits until control node `asked` shows all workers as ready.
async fn until_driven(cluster: &Cluster, asked: usize) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let others = NodeQuery { selector: Some("role=worker && state!=ready".to_owned()), ..NodeQuery::default() };
        match cluster.api(asked)?.call(nodes::LIST, []).query(&others).await.map(|nodes| nodes.len()) {
            Ok(0) => return Ok(()),
            left => anyhow::ensure!(start.elapsed() < ATTACH, "not all workers are ready after {ATTACH:?}: {left:?}"),
        }
        sleep(POLL).await;
    }
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The answers to a question.
#[derive(Debug, Default)]
struct Answers {
    done: u32,
    not_done: u32,
    unknown: u32,
    /// Missing ones, and those that say something else than what the worker has done.
    wrong: u32,
}

impl Answers {
    /// `carried_out`: how often each worker has.
    fn read(output: &Output, carried_out: &HashMap<NodeId, u32>, count: u32) -> anyhow::Result<Self> {
        let mut answers = Self::default();
        for line in output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let line: NodeResult = serde_json::from_slice(line)?;
            let worker: NodeId = line.node.parse()?;
            let times = carried_out.get(&worker).copied().unwrap_or_default();
            let is_true = match line.outcome {
                Some(Outcome::Done) => {
                    answers.done += 1;
                    times == 1
                }
                Some(Outcome::NotDone) => {
                    answers.not_done += 1;
                    times == 0
                }
                _ => {
                    answers.unknown += 1;
                    times <= 1
                }
            };
            answers.wrong += u32::from(!is_true);
        }
        answers.wrong += count.abs_diff(answers.done + answers.not_done + answers.unknown);
        Ok(answers)
    }
}
