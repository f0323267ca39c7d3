//! A cluster of real processes on dedicated loopback addresses, with its own DNS servers.

use crate::harness::dns::Dns;
use crate::harness::process::{BINARY, Cli, Process, TaskReaper, wait_for};
use longshore_wire::NodeId;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::DirBuilder;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use tempfile::TempDir;
use ulid::Ulid;

/// The port of every control node's WSS listener. Each node has its own IP address.
pub(crate) const WSS_PORT: u16 = 8143;
const API_PORT: u16 = 8138;

/// A /24 within 127.0.0.0/8, given by its second and third octets. They are derived from the process id and a counter
/// so that concurrent tests do not collide.
#[derive(Clone, Copy)]
pub(crate) struct Subnet(u8, u8);

impl Subnet {
    /// Allocates the next unused subnet.
    pub(crate) fn allocate() -> Self {
        const SUBNETS: u32 = 200 * 256;
        /// The distance between the first subnets of neighbouring process ids: more than the suite uses.
        const STRIDE: u32 = 509;
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let index = (std::process::id() % SUBNETS * STRIDE + NEXT.fetch_add(1, Ordering::Relaxed)) % SUBNETS;
        let [_, _, high, low] = index.to_be_bytes();
        Self(high + 20, low)
    }

    /// Returns the address of host `number` in this subnet.
    pub(crate) fn host(self, number: u8) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(127, self.0, self.1, number))
    }
}

// Control nodes are hosts 1 to 3. All other hosts have higher numbers.
/// The host number of the DNS server that the control nodes use.
const DNS_HOST: u8 = 53;
/// The host number of the DNS server that the workers use.
const EDGE_DNS_HOST: u8 = 54;

/// Which control nodes the workers can discover and reach.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// Every control node is discoverable and reachable.
    All,
    /// Only the first control node has an SRV record. The others are reachable by name.
    FirstDiscoverable,
    /// Only the first control node is reachable. The names of the others resolve to addresses without a listener.
    FirstOnly,
}

/// One or three control nodes, and some workers.
pub(crate) struct Cluster {
    /// The control node processes.
    pub(crate) controls: Vec<Process>,
    pub(crate) workers: Vec<Process>,
    pub(crate) subnet: Subnet,
    _task_reaper: TaskReaper,
    pub(crate) dir: TempDir,
    /// The workers' DNS server, whose zone depends on the chosen reachability.
    edge_dns: Dns,
    /// The control nodes' DNS server, which lists all of them.
    core_dns: Dns,
}

impl Cluster {
    /// Writes the configuration of three control nodes and `workers` workers without starting them.
    pub(crate) fn prepare(workers: usize, reachability: Reachability) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let subnet = Subnet::allocate();
        let core_dns = Dns::serve(subnet.host(DNS_HOST), &zone(subnet, Reachability::All));
        let edge_dns = Dns::serve(subnet.host(EDGE_DNS_HOST), &zone(subnet, reachability));
        let output = Command::new(BINARY)
            .args(["init", "--cluster", "test", "--iterations", "4096"])
            .arg(dir.path().join("made"))
            .output()
            .unwrap();
        assert!(output.status.success(), "init: {}", String::from_utf8_lossy(&output.stderr));
        let _task_reaper = TaskReaper(dir.path().to_owned());
        let mut cluster =
            Self { controls: Vec::new(), workers: Vec::new(), subnet, _task_reaper, dir, edge_dns, core_dns };
        cluster.controls = (1..=3).map(|number| cluster.control(number)).collect();
        cluster.workers =
            (1..=workers).map(|number| cluster.worker(&format!("worker-{number}"), "worker.secret", "")).collect();
        cluster
    }

    /// Like [`Self::prepare`], with one control node.
    pub(crate) fn prepare_single(workers: usize) -> Self {
        let mut cluster = Self::prepare(workers, Reachability::FirstDiscoverable);
        cluster.controls.truncate(1);
        cluster
    }

    /// Starts three control nodes and the workers, and waits until every worker is ready.
    pub(crate) fn start(workers: usize, reachability: Reachability) -> Self {
        let cluster = Self::prepare(workers, reachability);
        cluster.assign_distinct_slots();
        cluster.start_all()
    }

    /// Gives each worker an id with its own slot of the ring. Workers that share a slot always have the same owner, so
    /// three random ids would fail [`Self::wait_spread`] in one run of 340.
    fn assign_distinct_slots(&self) {
        let mut slots = BTreeSet::new();
        let ids = std::iter::repeat_with(|| NodeId::from(Ulid::generate())).filter(|id| slots.insert(id.slot().0));
        for (worker, id) in self.workers.iter().zip(ids) {
            let data_dir = self.dir.path().join(&worker.name);
            DirBuilder::new().mode(0o700).create(&data_dir).unwrap();
            std::fs::write(data_dir.join("node-id"), format!("{id}\n")).unwrap();
        }
    }

    /// Like [`Self::start`], with one control node. Use this unless the subject needs three.
    pub(crate) fn start_single(workers: usize) -> Self {
        Self::prepare_single(workers).start_all()
    }

    fn start_all(mut self) -> Self {
        self.start_controls();
        for worker in &mut self.workers {
            worker.start(&[]);
        }
        self.wait_workers_ready();
        self
    }

    /// Starts the control nodes, the first with `--bootstrap`, and waits until all are voters.
    pub(crate) fn start_controls(&mut self) {
        self.controls[0].start(&["--bootstrap"]);
        for control in &mut self.controls[1..] {
            control.start(&[]);
        }
        self.wait_voters();
    }

    /// Waits until all control nodes are live voters, and a leader is elected.
    pub(crate) fn wait_voters(&self) {
        wait_for("the live voters", || {
            let status = self.cli(0).get("/v1/cluster")?;
            let live = |member: &&Value| member["role"] == "voter" && member["alive"] == true;
            let voters = status["members"].as_array().map_or(0, |members| members.iter().filter(live).count());
            let settled = voters == self.controls.len() && status["voters_changing"] == false;
            if settled && status["leader"].is_string() { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Configures the control node `control-NUMBER` without starting it.
    fn control(&self, number: u8) -> Process {
        let name = format!("control-{number}");
        let ip = self.subnet.host(number);
        let secrets_dir = self.secrets_dir();
        let config = format!(
            r#"[node]
name = "{name}"
roles = ["control"]
data_dir = "{data}"
[cluster]
name = "test"
discovery = ["longshore://cluster.test"]
[dns]
nameservers = ["{dns}:5353"]
[auth]
secret_file = "{made}/control.secret"
verifiers_file = "{made}/verifiers.json"
[[listen]]
uri = "longshore://{ip}:{WSS_PORT};transport=wss"
advertise = "{name}.cluster.test:{WSS_PORT}"
[api]
listen = "{ip}:{API_PORT}"
"#,
            data = self.dir.path().join(&name).display(),
            dns = self.subnet.host(DNS_HOST),
            made = secrets_dir.display(),
        );
        self.process(&name, &config)
    }

    /// Configures a worker that discovers the cluster through `longshore://cluster.test` and uses the secret file
    /// `secret`. A non-empty `cluster` replaces the contents of the `[cluster]` section.
    pub(crate) fn worker(&self, name: &str, secret: &str, cluster: &str) -> Process {
        let cluster =
            if cluster.is_empty() { "name = \"test\"\ndiscovery = [\"longshore://cluster.test\"]" } else { cluster };
        let config = format!(
            r#"[node]
name = "{name}"
roles = ["worker"]
data_dir = "{data}"
labels = "edge;site={name}"
[cluster]
{cluster}
[dns]
nameservers = ["{dns}"]
[auth]
secret_file = "{made}/{secret}"
"#,
            data = self.dir.path().join(name).display(),
            dns = self.edge_dns.address(),
            made = self.secrets_dir().display(),
        );
        self.process(name, &config)
    }

    /// Moves every control node to a new IP address under the same DNS name. The nodes must be stopped.
    pub(crate) fn move_controls(&mut self) {
        let mut records = zone(self.subnet, Reachability::All);
        for number in 1..=u8::try_from(self.controls.len()).unwrap() {
            let from = self.subnet.host(number);
            let to = self.subnet.host(number + 100);
            let file = self.dir.path().join(format!("control-{number}.toml"));
            let text = std::fs::read_to_string(&file).unwrap();
            let text = text.replace(&format!("{from}:{WSS_PORT}"), &format!("{to}:{WSS_PORT}"));
            std::fs::write(&file, text).unwrap();
            records = records.replace(&format!("IN A {from}\n"), &format!("IN A {to}\n"));
        }
        for (host, dns) in [(DNS_HOST, &mut self.core_dns), (EDGE_DNS_HOST, &mut self.edge_dns)] {
            // The old server must free its address first.
            drop(std::mem::replace(dns, Dns::serve(self.subnet.host(host + 100), "")));
            *dns = Dns::serve(self.subnet.host(host), &records);
        }
    }

    /// Returns the address of the workers' DNS server.
    pub(crate) fn nameserver(&self) -> String {
        self.edge_dns.address().to_string()
    }

    /// Returns the directory to which `init` wrote the secrets.
    pub(crate) fn secrets_dir(&self) -> PathBuf {
        self.dir.path().join("made")
    }

    /// Writes `config` to `NAME.toml` and returns the process for it, not yet started.
    fn process(&self, name: &str, config: &str) -> Process {
        let file = self.dir.path().join(format!("{name}.toml"));
        std::fs::write(&file, config).unwrap();
        Process::new(name, file)
    }

    /// Returns a CLI that targets the API of control node `index`.
    pub(crate) fn cli(&self, index: usize) -> Cli {
        Cli::for_socket(&self.socket(index))
    }

    /// Returns the API socket of control node `index`.
    pub(crate) fn socket(&self, index: usize) -> PathBuf {
        self.dir.path().join(format!("control-{}/api.sock", index + 1))
    }

    /// Waits until control node 0 reports every worker as ready.
    pub(crate) fn wait_workers_ready(&self) {
        self.wait_workers_failed_over(0, "");
    }

    /// Waits until control node `index` reports every worker as ready and none as managed by the control node named
    /// `dead`.
    pub(crate) fn wait_workers_failed_over(&self, index: usize, dead: &str) {
        wait_for("every worker to be ready with a live owner", || {
            let workers = self.worker_records(index)?;
            let ready_count = workers.iter().filter(|node| node["state"] == "ready" && node["owner"] != dead).count();
            if ready_count == self.workers.len() { Ok(()) } else { Err(format!("{workers:#?}")) }
        });
    }

    /// Waits until every worker is ready and the workers are spread over `owners` distinct control nodes. The ring is
    /// rebalanced shortly after the last control node joins.
    pub(crate) fn wait_spread(&self, owners: usize) -> Vec<Value> {
        wait_for("the workers to be spread over the control nodes", || {
            let workers = self.worker_records(0)?;
            let distinct_owners: BTreeSet<&str> = workers.iter().filter_map(|node| node["owner"].as_str()).collect();
            let ready_count = workers.iter().filter(|node| node["state"] == "ready").count();
            let is_balanced = distinct_owners.len() == owners && ready_count == self.workers.len();
            if is_balanced { Ok(workers.clone()) } else { Err(format!("{workers:#?}")) }
        })
    }

    /// Returns the workers' entries in `node list` on control node `index`.
    pub(crate) fn worker_records(&self, index: usize) -> Result<Vec<Value>, String> {
        let nodes = self.cli(index).get("/v1/nodes")?;
        let is_worker =
            |node: &&Value| node["roles"].as_array().is_some_and(|roles| roles.iter().any(|role| role == "worker"));
        Ok(nodes.as_array().ok_or("`node list` did not print an array")?.iter().filter(is_worker).cloned().collect())
    }

    /// Deploys `examples/APP` and starts its flow `main` with `arguments`.
    pub(crate) fn run_app(&self, app: &str, arguments: &[&str]) {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples").join(app);
        self.cli(0).text(&["app", "deploy", dir.to_str().unwrap()]);
        self.cli(0).text(&[&["flow", "start", app, "--name", app], arguments].concat());
    }

    /// Returns the index of the leader according to control node `index`.
    pub(crate) fn leader_seen_by(&self, index: usize) -> Result<usize, String> {
        let status = self.cli(index).get("/v1/cluster")?;
        let leader = &status["leader"];
        let members = status["members"].as_array().ok_or("no members")?;
        let member = members
            .iter()
            .find(|member| leader.is_string() && (member["id"] == *leader || member["name"] == *leader))
            .ok_or_else(|| format!("no leader in {status}"))?;
        let name = member["name"].as_str().ok_or("a member without a name")?;
        self.controls.iter().position(|control| control.name == name).ok_or_else(|| format!("{name} is unknown"))
    }
}

/// Builds the zone in which `cluster.test` resolves through NAPTR and SRV records to the control nodes' WSS listeners.
fn zone(subnet: Subnet, reachability: Reachability) -> String {
    let mut records = String::from("@ IN NAPTR 10 10 \"s\" \"LSS+D2W\" \"\" _longshore._wss.cluster.test.\n");
    for number in 1..=3 {
        let ip = if reachability == Reachability::FirstOnly && number != 1 {
            subnet.host(200 + number)
        } else {
            subnet.host(number)
        };
        writeln!(records, "control-{number} IN A {ip}").unwrap();
        if reachability == Reachability::All || number == 1 {
            writeln!(records, "_longshore._wss IN SRV 10 10 {WSS_PORT} control-{number}.cluster.test.").unwrap();
        }
    }
    records
}
