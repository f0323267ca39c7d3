//! `service`: measures TCP connections to a server on a worker, compared with SSH tunnels.
//!
//! ```text
//! relay    client ─▶ worker ═▶ control node ═▶ worker ─▶ server     ssh -L ═▶ sshd ─▶ sshd ═▶ ssh -R
//! direct   client ─▶ worker ═════════════════▶ worker ─▶ server     ssh -L ═▶ sshd
//! forward  client ─▶ CLI ────▶ control node ═▶ worker ─▶ server     as for relay
//! ```

mod load;
mod ssh;

use crate::args::{Build, Service, ServicePath, Timing};
use crate::cluster::Cluster;
use crate::figures::{Case, Comparison, PrimaryMetric, Sample};
use crate::node::free_address;
use anyhow::Context as _;
use load::{Entrance, Server, Workload};
use longshore_wire::Transport;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Child;

const PROVIDER: &str = "provider";
const CALLER: &str = "caller";
/// The number of connections whose memory is measured. A worker allows 1,024 by default.
const IDLE_CONNECTIONS: u32 = 900;
const QUICK_IDLE_CONNECTIONS: u32 = 10;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the `service` benchmark.
pub(crate) async fn service(args: &Service, timing: Timing, builds: &[Build]) -> anyhow::Result<Vec<Case>> {
    let mut cases = Vec::new();
    for path in &args.paths {
        let mut setups = Vec::new();
        for build in builds {
            setups.push(Setup::start(build, *path).await?);
        }
        let result = measure(args, *path, timing, builds, &setups).await;
        for setup in setups {
            setup.stop().await?;
        }
        cases.extend(result?);
    }
    Ok(cases)
}

/// Measures one path of each build, and the SSH tunnel that corresponds to it.
async fn measure(
    args: &Service,
    path: ServicePath,
    timing: Timing,
    builds: &[Build],
    setups: &[Setup],
) -> anyhow::Result<Vec<Case>> {
    let mut others: Vec<Comparison> = builds.iter().skip(1).map(|build| Comparison::Peer(build.name.clone())).collect();
    let name = format!("{path:?}").to_lowercase();
    // Memory comes first, because the allocator would reuse what a transfer has freed.
    let mut memory = Case::new(format!("{name}: memory per idle connection"), "KiB", PrimaryMetric::Rate, &others);
    let mut round = Vec::new();
    for setup in setups {
        round.push(setup.memory_per_connection(timing).await?);
    }
    memory.add_round(round);

    let mut entrances: Vec<Entrance> = setups.iter().map(|setup| setup.entrance).collect();
    let mut tunnel = None;
    if args.peer.is_some() {
        let started = tunnel.insert(ssh::Tunnel::start(path, setups[0].server.port).await?);
        others.push(Comparison::Peer(started.name.to_owned()));
        entrances.push(started.entrance);
    }
    let mut cases = Vec::new();
    for (workload, title, unit, metric) in [
        (Workload::Download, "throughput", "MB/s", PrimaryMetric::Rate),
        (Workload::RoundTrip, "round trip", "requests/s", PrimaryMetric::P50),
        (Workload::Connect, "set-up", "connections/s", PrimaryMetric::P50),
    ] {
        let mut case = Case::new(format!("{name}: {title}"), unit, metric, &others);
        for _ in 0..timing.rounds {
            let mut round = Vec::new();
            for entrance in &entrances {
                round.push(entrance.run_round(workload, timing.time).await?);
            }
            case.add_round(round);
        }
        cases.push(case);
    }
    cases.push(memory);
    Ok(cases)
}

/// A cluster in which one path leads to the server.
struct Setup {
    /// The `longshore forward` process, if that is the path. Otherwise two tasks are running.
    forwarder: Option<Child>,
    cluster: Cluster,
    entrance: Entrance,
    server: Server,
}

impl Setup {
    async fn start(build: &Build, path: ServicePath) -> anyhow::Result<Self> {
        let server_address = free_address()?;
        let server_port = server_address.port();
        let mut server_uid = None;
        let mut cluster = Cluster::start(build, None, 1, &[Transport::Tls]).await?;
        let mut forwarder = None;
        let entrance = if path == ServicePath::Forward {
            let config = format!("[worker]\nforward = [{server_port}]\n");
            cluster.add_worker_with_config(PROVIDER, Transport::Tls, None, &config).await?;
            let address = free_address()?;
            let mut command = cluster.command(0, &["forward", PROVIDER, &format!("{}:{server_port}", address.port())]);
            forwarder = Some(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
            Entrance { address, uid: None }
        } else {
            start_tasks(&mut cluster, path, server_port).await?;
            server_uid = Some(read_task_output(&cluster, PROVIDER).await?.1);
            let (address, uid) = read_task_output(&cluster, CALLER).await?;
            Entrance { address: address.parse()?, uid: Some(uid) }
        };
        let server = Server::start(server_address, server_uid).await?;
        entrance.wait_until_open().await?;
        if path == ServicePath::Direct {
            wait_for_direct_path(&cluster, entrance).await?;
        }
        Ok(Self { forwarder, cluster, entrance, server })
    }

    /// Returns the growth in resident memory of the worker that grows most, in KiB for each open connection.
    async fn memory_per_connection(&self, timing: Timing) -> anyhow::Result<Sample> {
        let count = if timing.quick { QUICK_IDLE_CONNECTIONS } else { IDLE_CONNECTIONS };
        let workers = self.cluster.workers();
        let before = workers.iter().map(|worker| worker.rss_kib()).collect::<anyhow::Result<Vec<_>>>()?;
        let _connections = self.entrance.open_connections(count).await?;
        let mut growth = 0.0_f64;
        for (worker, before) in workers.iter().zip(before) {
            growth = growth.max(worker.rss_kib()? - before);
        }
        Ok(Sample::value(growth / f64::from(count)))
    }

    /// Stops the tasks, which would outlive their killed workers.
    async fn stop(self) -> anyhow::Result<()> {
        if self.forwarder.is_none() {
            for instance in [CALLER, PROVIDER] {
                self.cluster.run(&["flow", "stop", instance, "--wait"]).await?;
            }
        }
        Ok(())
    }
}

/// Starts a task that serves the server's port and one that uses it, each on its own worker. Both tasks only sleep.
async fn start_tasks(cluster: &mut Cluster, path: ServicePath, server_port: u16) -> anyhow::Result<()> {
    let reach = if path == ServicePath::Direct { "site" } else { "cluster" };
    let serves = format!("serves.bytes = {{ port = {server_port}, allow = [\"{CALLER}\"] }}");
    let uses = format!(
        "uses.server = {{ service = \"{PROVIDER}/bytes\", reach = \"{reach}\" }}\n\
         env.ADDRESS = \"{{{{ services.server.address }}}}\""
    );
    for (name, settings) in [(PROVIDER, serves), (CALLER, uses)] {
        if path == ServicePath::Direct {
            let config = format!("[worker]\nsite_listen = \"{}\"\n", free_address()?);
            cluster.add_worker_with_own_credential(name, Transport::Tls, &config).await?;
            cluster.run(&["node", "label", name, "site=bench"]).await?;
        } else {
            cluster.add_worker(name, Transport::Tls, None).await?;
        }
        let app = cluster.dir().join("apps").join(name);
        fs::create_dir_all(&app)?;
        fs::write(app.join("app.toml"), format!("[flows.main]\nentry = [\"./run.sh\"]\n{settings}\n"))?;
        fs::write(app.join("run.sh"), "#!/bin/sh\necho \"<$ADDRESS $(id -u)>\"\nexec sleep 3600\n")?;
        fs::set_permissions(app.join("run.sh"), Permissions::from_mode(0o755))?;
        cluster.run(&["app", "deploy", &app.to_string_lossy()]).await?;
        cluster.run(&["flow", "start", name, "--name", name, "--where", name, "--wait"]).await?;
    }
    Ok(())
}

/// Returns what a task has printed: the address of the service that it uses, if any, and its user id.
async fn read_task_output(cluster: &Cluster, instance: &str) -> anyhow::Result<(String, u32)> {
    let line = cluster.task_output(instance).await?;
    let (address, uid) = line.split_once(' ').context("the task printed no user id")?;
    Ok((address.to_owned(), uid.parse()?))
}

/// Waits until a connection bypasses the control node. The relay serves until the workers know each other.
async fn wait_for_direct_path(cluster: &Cluster, entrance: Entrance) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let before = crate::sizes::metric(cluster, crate::sizes::BULK_SENT_METRIC).await?;
        entrance.open_connections(1).await?;
        if crate::sizes::metric(cluster, crate::sizes::BULK_SENT_METRIC).await? <= before {
            return Ok(());
        }
        anyhow::ensure!(start.elapsed() < STARTUP_TIMEOUT, "the workers did not connect directly");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
