//! `rollout`: measures a change of a whole fleet, in ten waves. Each worker has one task, and each site two workers.

mod nomad;

use crate::args::{Build, FleetChange, Rollout, Timing};
use crate::cluster::{Cluster, control_name};
use crate::edge::{net::Net, nomad::check_installed};
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::node::Node;
use crate::simulated::Fleet;
use crate::workers::wait_until_attached;
use anyhow::{Context as _, bail, ensure};
use longshore_api::{Client, instances, kv, tasks};
use longshore_wire::{Role, Transport};
use nomad::SystemJob;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const WAVES: u32 = 10;
const MIN_READY: Duration = Duration::from_secs(1);
/// The default of `ready` would add a second to each wave, before `min_ready` begins.
const MANIFEST: &str = "[flows.main]\nentry = ['./run.sh']\nready = '0s'\nsecrets = ['key']\n";
const LABEL_USE: &str = "env.PRICE = '{{ labels.price }}'\n";
/// If more workers dialled at once, some would find their owner busy, and stay in a tunnel.
const CONCURRENT_STARTS: u32 = 100;
/// How often another client writes a key during a change.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before a change, in which the reports about the last one arrive.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// What one change has taken.
#[derive(Clone, Copy, Default)]
struct Cost {
    time: Duration,
    /// Of all control nodes together.
    cpu: Duration,
    slowest_write: Duration,
}

pub(crate) async fn rollout(args: &Rollout, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    ensure!(!args.real || !args.changes.contains(&FleetChange::Reboot), "only simulated workers can be rebooted");
    ensure!(args.nodes == Some(1) || !args.changes.contains(&FleetChange::Restore), "a restore needs --nodes 1");
    if args.peer.is_some() {
        ensure!(args.changes == [FleetChange::Apply], "only `apply` is compared with Nomad");
        check_installed()?;
    }
    let names = builds[1..].iter().map(|build| &build.name).chain(&args.peer);
    let peers = Vec::from_iter(names.cloned().map(Comparison::Peer));
    let mut cases = Vec::new();
    for &count in if timing.quick { &[2][..] } else { &args.counts } {
        // One system runs at a time, because an idle fleet takes much of a small machine.
        let mut systems = Vec::new();
        for build in builds {
            systems.push(measure(args, count, timing, build).await?);
        }
        if args.peer.is_some() {
            systems.push(vec![SystemJob::measure(&Net::new()?, count, timing).await?]);
        }
        for (index, change) in args.changes.iter().enumerate() {
            let costs = Vec::from_iter(systems.iter().map(|system| &system[index][..]));
            cases.extend(describe(*change, count, &peers, &costs));
        }
    }
    Ok(cases)
}

/// `costs` has the rounds of each system.
fn describe(change: FleetChange, count: u32, peers: &[Comparison], costs: &[&[Cost]]) -> [Case; 3] {
    let name = format!("{change:?}").to_lowercase();
    let case =
        |what, others: &[_]| Case::new(format!("{name}, {count} workers: {what}"), "s", PrimaryMetric::Rate, others);
    let floor = (!matches!(change, FleetChange::Reboot | FleetChange::Restore))
        .then(|| MIN_READY * count.div_ceil(batch(count)));
    let with_floor = Vec::from_iter(peers.iter().cloned().chain(floor.map(|_| Comparison::Baseline("the waves"))));
    let [mut time, mut cpu, mut write] =
        [case("time", &with_floor), case("the control nodes' CPU time", peers), case("slowest write", &[])];
    let sample = |duration: Duration| Sample::value(duration.as_secs_f64());
    for (round, ours) in costs[0].iter().enumerate() {
        time.add_round(costs.iter().map(|system| system[round].time).chain(floor).map(sample).collect());
        cpu.add_round(costs.iter().map(|system| sample(system[round].cpu)).collect());
        write.add_round(vec![sample(ours.slowest_write)]);
    }
    [time, cpu, write]
}

const fn batch(count: u32) -> u32 {
    count.div_ceil(WAVES)
}

/// Returns the rounds of each change.
async fn measure(args: &Rollout, count: u32, timing: Timing, build: &Build) -> anyhow::Result<Vec<Vec<Cost>>> {
    let nodes = args.nodes.unwrap_or(if args.real || timing.quick { 1 } else { 3 });
    let mut cluster = Cluster::start(build, None, nodes.into(), &[Transport::Wss]).await?;
    let addresses = (0..nodes.into()).map(|node| cluster.address(node, Transport::Wss)).collect::<Result<_, _>>()?;
    let mut fleet = Fleet::new(Transport::Wss, addresses, cluster.keyring(Role::Worker).await?)?;
    deploy_other_apps(&cluster, args.other_apps).await?;
    if args.real {
        cluster.add_fleet(count, Transport::Wss).await?;
    }
    for number in 0..count {
        let site = format!("site=site-{}", number / 2);
        if args.real {
            cluster.run(&["node", "label", &format!("worker-{}", number + 1), &site]).await?;
        } else {
            fleet.start_labelled(number, site.parse()?)?;
            wait_until_attached(&fleet, number.saturating_sub(CONCURRENT_STARTS), 0).await?;
        }
    }
    cluster.wait_ready(count).await?;
    let costs = Operator { cluster: &mut cluster, count, version: 0 }.measure(&args.changes, timing).await;
    // Tasks would outlive their workers.
    let stopped = if args.real { cluster.run(&["flow", "stop", "shop", "--wait"]).await } else { Ok(()) };
    costs.and_then(|costs| stopped.map(|()| costs))
}

async fn deploy_other_apps(cluster: &Cluster, count: u32) -> anyhow::Result<()> {
    for name in (0..count).map(|number| format!("other-{number}")) {
        let dir = cluster.dir().join(&name);
        fs::create_dir(&dir)?;
        fs::write(dir.join("app.toml"), "[flows.main]\nentry = ['/bin/true']\n")?;
        cluster.run(&["app", "deploy", &name]).await?;
    }
    Ok(())
}

struct Operator<'a> {
    cluster: &'a mut Cluster,
    count: u32,
    /// The newest version of the app.
    version: u32,
}

impl Operator<'_> {
    async fn measure(mut self, changes: &[FleetChange], timing: Timing) -> anyhow::Result<Vec<Vec<Cost>>> {
        let cluster = &*self.cluster;
        let rollout = format!("{{ batch = {}, min_ready = '{MIN_READY:?}' }}", batch(self.count));
        fs::create_dir(cluster.dir().join("shop"))?;
        let reads_label = changes.contains(&FleetChange::Label);
        fs::write(cluster.dir().join("shop/app.toml"), [MANIFEST, if reads_label { LABEL_USE } else { "" }].concat())?;
        fs::write(cluster.dir().join("fleet.toml"), format!("[flows.shop]\napp = './shop'\nrollout = {rollout}\n"))?;
        if reads_label {
            self.change(FleetChange::Label).await?;
        }
        self.change(FleetChange::Secret).await?;
        self.change(FleetChange::Apply).await?;

        let mut costs = vec![Vec::new(); changes.len()];
        for _ in 0..timing.rounds {
            for (change, costs) in changes.iter().zip(&mut costs) {
                sleep(if timing.quick { Duration::ZERO } else { SETTLE_TIME }).await;
                costs.push(if *change == FleetChange::Restore {
                    self.restore().await?
                } else {
                    self.time(*change).await?
                });
                self.check_tasks().await?;
            }
        }
        Ok(costs)
    }

    async fn time(&mut self, change: FleetChange) -> anyhow::Result<Cost> {
        let api = self.cluster.api(0)?;
        let (started, cpu_before, mut slowest_write) = (Instant::now(), self.cpu_time()?, Duration::ZERO);
        tokio::select! {
            result = self.change(change) => result?,
            result = write_keys(&api, &mut slowest_write) => result?,
        }
        Ok(Cost { time: started.elapsed(), cpu: self.cpu_time()? - cpu_before, slowest_write })
    }

    fn cpu_time(&self) -> anyhow::Result<Duration> {
        self.cluster.control.iter().map(Node::cpu_time).sum()
    }

    /// Measures from the start of the restored node until it has heard from every task that it differs.
    async fn restore(&mut self) -> anyhow::Result<Cost> {
        let id = ulid::Ulid::generate();
        let [snapshot, key, old, data] =
            [format!("{id}.snap"), format!("{id}.key"), format!("{id}.old"), control_name(0)];
        self.cluster.run(&["secret", "key", "save", &key]).await?;
        self.cluster.run(&["snapshot", "save", &snapshot]).await?;
        self.change(FleetChange::Apply).await?;
        let starts = |tasks: Vec<tasks::Task>| Vec::from_iter(tasks.into_iter().map(|task| (task.task, task.since)));
        let before = starts(self.cluster.api(0)?.call(tasks::LIST, []).await?);

        self.cluster.control[0].kill().await?;
        fs::rename(self.cluster.dir().join(&data), self.cluster.dir().join(old))?;
        self.cluster.run(&["snapshot", "restore", &snapshot, "--data", &data]).await?;
        let started = Instant::now();
        self.cluster.control[0].start()?;
        self.cluster.wait_for_members(1).await?;
        self.cluster.run(&["secret", "key", "load", &key]).await?;
        self.cluster.wait_ready(self.count).await?;
        let differs = |task: &tasks::Task| task.change.is_some() && task.state == tasks::TaskState::Running;
        let after = self.cluster.wait(tasks::LIST, |tasks| tasks.iter().all(differs)).await?;
        let cost = Cost { time: started.elapsed(), cpu: self.cpu_time()?, slowest_write: Duration::ZERO };
        ensure!(starts(after) == before, "the restore has restarted a task");

        // Version numbers jump after a restore.
        self.change(FleetChange::Apply).await?;
        self.version = self.cluster.api(0)?.call(instances::SHOW, ["shop"]).await?.version;
        Ok(cost)
    }

    /// Runs the command of a change, which returns when that is complete.
    async fn change(&mut self, change: FleetChange) -> anyhow::Result<()> {
        let cluster = &*self.cluster;
        match change {
            FleetChange::Apply => {
                self.version += 1;
                let script = cluster.dir().join("shop/run.sh");
                fs::write(&script, format!("#!/bin/sh\n# Version {}\nexec sleep 3600\n", self.version))?;
                fs::set_permissions(script, Permissions::from_mode(0o755))?;
                cluster.run(&["apply", "-f", "fleet.toml"]).await
            }
            FleetChange::Secret => {
                let value = cluster.dir().join("key");
                fs::write(&value, ulid::Ulid::generate().to_string())?;
                let mut put = cluster.command(0, &["--timeout", "5m", "secret", "put", "shop/key", "--wait"]);
                let output = put.stdin(File::open(value)?).output().await?;
                ensure!(output.status.success(), "`secret put` failed: {}", String::from_utf8_lossy(&output.stderr));
                Ok(())
            }
            FleetChange::Label => {
                let label = format!("price={}", ulid::Ulid::generate());
                cluster.run(&["node", "label", "--where", "role=worker", &label, "--wait"]).await
            }
            FleetChange::Restore => bail!("a restore is more than one command"),
            FleetChange::Reboot => cluster.run(&["node", "reboot", "--all", "--wait"]).await,
        }
    }

    /// A rollout also completes if it has skipped disconnected workers.
    async fn check_tasks(&self) -> anyhow::Result<()> {
        let all = self.cluster.api(0)?.call(tasks::LIST, []).await?;
        let current = all.iter().filter(|task| task.state == tasks::TaskState::Running && task.version == self.version);
        ensure!(current.count() == self.count as usize, "not every task runs version {}", self.version);
        Ok(())
    }
}

/// Keeps writing a key until that fails.
async fn write_keys(api: &Client, slowest: &mut Duration) -> anyhow::Result<()> {
    loop {
        sleep(WRITE_INTERVAL).await;
        let started = Instant::now();
        api.call(kv::PUT, ["probe"]).bytes("value").await.context("a write has failed during the change")?;
        *slowest = started.elapsed().max(*slowest);
    }
}
