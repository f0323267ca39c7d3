//! `storm`: measures how control nodes cope when all workers dial at once.
//!
//! Each storm has a new cluster, so that every restart replays a log of the same length. The workers are simulated.

mod cpu_limit;

use crate::args::{Build, Storm, Timing};
use crate::bare::handshake_cpu_time;
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::simulated::Fleet;
use crate::workers::wait_until_attached;
use bytes::Bytes;
use cpu_limit::CpuLimit;
use longshore_api::{Client, cluster, kv};
use longshore_wire::Role;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const QUICK_WORKERS: u32 = 5;
/// How many workers are connecting at a time during a gradual start.
const GRADUAL_WORKERS: u32 = 100;
/// Time for the last member to become an owner, so that it takes no workers from the others during a storm.
const OWNER_DELAY: Duration = Duration::from_secs(3);
/// The pause between the writes that show whether Raft keeps up.
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

/// What one storm cost.
#[derive(Debug, Clone, Copy)]
struct Outcome {
    /// The time until all workers were attached.
    time: Duration,
    /// The CPU time of all control nodes.
    cpu_time: Duration,
    slowest_write: Duration,
    /// Sessions that closed after their worker had attached.
    lost_sessions: u32,
    /// Completed TLS handshakes.
    handshakes_per_worker: f64,
    /// Attempts that the node did not admit, and those that failed later.
    failures_per_worker: f64,
}

/// The fleet's counts that do not belong to a storm.
#[derive(Debug, Clone, Copy, Default)]
struct Earlier {
    lost_sessions: u32,
    connections: u32,
    failed_attempts: u32,
}

/// Runs the `storm` benchmark.
pub(crate) async fn storm(args: &Storm, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let count = if timing.quick { QUICK_WORKERS } else { args.count };
    let mut table = Table { builds, cases: Vec::new() };
    for _ in 0..timing.rounds {
        match args.nodes {
            Some(nodes) => join_round(args, nodes.into(), count, &mut table).await?,
            None => restart_round(args, count, &mut table).await?,
        }
    }
    Ok(table.cases.into_iter().map(|(_, case)| case).collect())
}

/// Restarts the control nodes under their workers, and again with less CPU.
async fn restart_round(args: &Storm, count: u32, table: &mut Table<'_>) -> anyhow::Result<()> {
    let (mut full, mut throttled) = (Vec::new(), Vec::new());
    for build in table.builds {
        full.push(Testbed::start(build, args, args.restart.into(), count).await?.restart(None).await?);
        if args.cpu.is_some() {
            throttled.push(Testbed::start(build, args, args.restart.into(), count).await?.restart(args.cpu).await?);
        }
    }
    let bare = handshake_cpu_time(args.transport, count).await?;
    table.add_storm("restart", &full, None, Some(("bare handshakes", bare)));
    if let Some(percent) = args.cpu {
        let ideal =
            ("the unthrottled CPU time, at this rate", full[0].cpu_time * 100 / (percent * u32::from(args.restart)));
        table.add_storm(&format!("restart with {percent} % of a core"), &throttled, Some(ideal), None);
    }
    Ok(())
}

/// Lets all workers join a new cluster at once, and another one gradually.
async fn join_round(args: &Storm, nodes: usize, count: u32, table: &mut Table<'_>) -> anyhow::Result<()> {
    let (mut sudden, mut elections) = (Vec::new(), Vec::new());
    for build in table.builds {
        let mut bed = Testbed::start(build, args, nodes, count).await?;
        let term = bed.term().await?;
        sudden.push(bed.join(count).await?);
        elections.push((bed.term().await? - term) as f64);
    }
    let gradual = Testbed::start(&table.builds[0], args, nodes, count).await?.join(GRADUAL_WORKERS).await?;
    let title = format!("joining {nodes} nodes");
    table.add_storm(&title, &sudden, Some(("a gradual start", gradual.time)), None);
    table.add(format!("{title}: elections"), "terms", elections, None);
    Ok(())
}

/// A cluster and its simulated workers.
struct Testbed {
    fleet: Fleet,
    cluster: Cluster,
    count: u32,
}

impl Testbed {
    async fn start(build: &Build, args: &Storm, nodes: usize, count: u32) -> anyhow::Result<Self> {
        let cluster = Cluster::start(&build.sharing_cpu(nodes), None, nodes, &[args.transport]).await?;
        let addresses = (0..nodes).map(|node| cluster.address(node, args.transport)).collect::<anyhow::Result<_>>()?;
        let fleet = Fleet::new(args.transport, addresses, cluster.keyring(Role::Worker).await?)?;
        if nodes > 1 {
            sleep(OWNER_DELAY).await;
        }
        Ok(Self { fleet, cluster, count })
    }

    async fn term(&self) -> anyhow::Result<u64> {
        Ok(self.cluster.api(0)?.call(cluster::STATUS, []).await?.term)
    }

    /// Starts all workers, of which up to `at_once` are connecting at a time.
    async fn join(&mut self, at_once: u32) -> anyhow::Result<Outcome> {
        let start = Instant::now();
        for number in 0..self.count {
            self.fleet.start(number)?;
            wait_until_attached(&self.fleet, number.saturating_sub(at_once), 0).await?;
        }
        self.observe(start, Earlier::default()).await
    }

    /// Lets the workers join, then kills the nodes and starts them again, each with this percentage of a core if given.
    async fn restart(mut self, cpu_percent: Option<u32>) -> anyhow::Result<Outcome> {
        self.join(self.count).await?;
        self.cluster.wait_ready(self.count).await?;
        let earlier = Earlier {
            lost_sessions: self.fleet.lost_sessions() + self.count,
            connections: self.fleet.connections(),
            failed_attempts: self.fleet.failed_attempts(),
        };
        self.kill_nodes().await?;
        let mut limits = Vec::new();
        for node in &mut self.cluster.control {
            node.start()?;
            limits.push(cpu_percent.map(|percent| CpuLimit::apply(node.pid()?, percent)).transpose()?);
        }
        let outcome = self.observe(Instant::now(), earlier).await;
        self.kill_nodes().await?;
        outcome
    }

    async fn kill_nodes(&mut self) -> anyhow::Result<()> {
        for node in &mut self.cluster.control {
            node.kill().await?;
        }
        Ok(())
    }

    /// Writes keys until all workers are attached.
    async fn observe(&self, start: Instant, earlier: Earlier) -> anyhow::Result<Outcome> {
        let mut writes = Writes::default();
        tokio::select! {
            attached = wait_until_attached(&self.fleet, self.count, earlier.lost_sessions) => attached?,
            () = writes.run(self.cluster.api(0)?, &self.fleet, earlier.lost_sessions) => (),
        }
        writes.record();
        let per_worker = |count: u32| f64::from(count) / f64::from(self.count);
        Ok(Outcome {
            time: start.elapsed(),
            cpu_time: self.cluster.control.iter().map(|node| node.cpu_time()).sum::<anyhow::Result<_>>()?,
            slowest_write: writes.slowest,
            lost_sessions: self.fleet.lost_sessions() - earlier.lost_sessions,
            handshakes_per_worker: per_worker(self.fleet.connections() - earlier.connections),
            failures_per_worker: per_worker(self.fleet.failed_attempts() - earlier.failed_attempts),
        })
    }
}

/// Times the writes during a storm.
#[derive(Default)]
struct Writes {
    slowest: Duration,
    in_flight_since: Option<Instant>,
}

impl Writes {
    /// Writes a key again and again, from the time that the first worker is back. A write lasts until it succeeds.
    async fn run(&mut self, api: Client, fleet: &Fleet, lost_sessions: u32) {
        loop {
            sleep(WRITE_INTERVAL).await;
            if fleet.lost_sessions() >= lost_sessions && fleet.attached() > 0 {
                self.in_flight_since = Some(Instant::now());
                while api.call(kv::PUT, ["bench"]).bytes(Bytes::new()).await.is_err() {
                    sleep(WRITE_INTERVAL).await;
                }
                self.record();
            }
        }
    }

    /// Records how long the write in flight has taken.
    fn record(&mut self) {
        if let Some(start) = self.in_flight_since.take() {
            self.slowest = self.slowest.max(start.elapsed());
        }
    }
}

/// A baseline's name and time.
type Baseline = Option<(&'static str, Duration)>;

/// Collects the rounds of each case, by name.
struct Table<'a> {
    builds: &'a [Build],
    cases: Vec<(String, Case)>,
}

impl Table<'_> {
    /// Adds a round with one outcome for each build.
    fn add_storm(&mut self, title: &str, outcomes: &[Outcome], time: Baseline, cpu_time: Baseline) {
        let mut add = |name, unit, value: fn(&Outcome) -> f64, baseline| {
            self.add(format!("{title}: {name}"), unit, outcomes.iter().map(value).collect(), baseline);
        };
        add("time until all are attached", "s", |it| it.time.as_secs_f64(), time);
        add("CPU time", "s", |it| it.cpu_time.as_secs_f64(), cpu_time);
        add("slowest write", "s", |it| it.slowest_write.as_secs_f64(), None);
        add("sessions lost", "sessions", |it| it.lost_sessions.into(), None);
        add("handshakes", "per worker", |it| it.handshakes_per_worker, None);
        add("failed attempts", "per worker", |it| it.failures_per_worker, None);
    }

    fn add(&mut self, name: String, unit: &'static str, values: Vec<f64>, baseline: Baseline) {
        let index = self.cases.iter().position(|(known, _)| *known == name).unwrap_or_else(|| {
            let peers = self.builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone()));
            let others: Vec<_> = peers.chain(baseline.map(|(name, _)| Comparison::Baseline(name))).collect();
            self.cases.push((name.clone(), Case::new(name, unit, PrimaryMetric::Rate, &others)));
            self.cases.len() - 1
        });
        let values = values.into_iter().chain(baseline.map(|(_, time)| time.as_secs_f64()));
        self.cases[index].1.add_round(values.map(Sample::value).collect());
    }
}
