//! Control nodes and workers in network namespaces: each control node on its own host, all workers on one.

use crate::harness::netns::Net;
use crate::harness::process::{BINARY, Cli, Process, wait_for};
use serde_json::Value;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// A running cluster in network namespaces.
pub(crate) struct NetnsCluster {
    pub(crate) workers: Vec<Process>,
    pub(crate) controls: Vec<Process>,
    pub(crate) dir: TempDir,
    pub(crate) net: Net,
}

/// The size and configuration of a [`NetnsCluster`].
#[derive(Clone, Copy)]
pub(crate) struct ClusterPlan<'a> {
    /// The number of control nodes.
    pub(crate) controls: u8,
    /// The number of workers.
    pub(crate) workers: u8,
    /// The value of the `transport` parameter in the nodes' URIs, such as `tcp` or `wss`.
    pub(crate) transport: &'a str,
    /// Configuration sections for all nodes.
    pub(crate) common_config: &'a str,
    /// The workers' discovery URI. If it is empty, they use the addresses of the control nodes.
    pub(crate) uri: &'a str,
    /// Configuration sections for workers only.
    pub(crate) worker_config: &'a str,
}

impl<'a> ClusterPlan<'a> {
    /// Returns a plan with one control node and one worker.
    pub(crate) fn pair(transport: &'a str) -> Self {
        Self { controls: 1, workers: 1, transport, common_config: "", uri: "", worker_config: "" }
    }

    /// Returns the number of the host that runs the workers.
    pub(crate) fn worker_host(self) -> u8 {
        self.controls + 1
    }

    /// Returns the URI of the control node on host `control`.
    fn uri(self, control: u8) -> String {
        format!("longshore://{};transport={}", Net::address(control), self.transport)
    }

    /// Builds the configuration that both roles share. It ends inside the `[auth]` section.
    fn config(self, name: &str, role: &str, base_dir: &Path, uris: &str) -> String {
        let base_dir = base_dir.display();
        format!(
            "{}[node]\nname = \"{name}\"\nroles = [\"{role}\"]\ndata_dir = \"{base_dir}/{name}\"\n[cluster]\nname = \"test\"\n\
             discovery = [{uris}]\n[auth]\nsecret_file = \"{base_dir}/made/{role}.secret\"\n",
            self.common_config
        )
    }
}

impl NetnsCluster {
    /// Starts one control node and, on host 2, one worker, and waits until the worker is ready. Returns `None` if
    /// network namespaces are unavailable.
    pub(crate) fn start(transport: &str) -> Option<Self> {
        Some(Self::start_in(Net::new(2)?, ClusterPlan::pair(transport)))
    }

    /// Starts the nodes that `plan` describes and waits until every worker is ready.
    pub(crate) fn start_in(net: Net, plan: ClusterPlan<'_>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let init = Command::new(BINARY)
            .args(["init", "--cluster", "test", "--iterations", "4096"])
            .arg(dir.path().join("made"))
            .output()
            .unwrap();
        assert!(init.status.success());
        let uris: Vec<String> = (1..=plan.controls).map(|number| format!("\"{}\"", plan.uri(number))).collect();
        let uris = uris.join(",");
        let process = |name: &str, host: u8, config: String| {
            let file = dir.path().join(format!("{name}.toml"));
            std::fs::write(&file, config).unwrap();
            Process::new(name, file).in_namespace(&net.host(host))
        };
        let controls = (1..=plan.controls).map(|number| {
            let name = format!("control-{number}");
            let mut config = plan.config(&name, "control", dir.path(), &uris);
            let uri = plan.uri(number);
            write!(
                config,
                "verifiers_file = \"{}/made/verifiers.json\"\n[[listen]]\nuri = \"{uri}\"\n",
                dir.path().display()
            )
            .unwrap();
            process(&name, number, config)
        });
        let workers = (1..=plan.workers).map(|number| {
            let name = format!("worker-{number}");
            let discovery = if plan.uri.is_empty() { uris.clone() } else { format!("\"{}\"", plan.uri) };
            process(
                &name,
                plan.worker_host(),
                plan.config(&name, "worker", dir.path(), &discovery) + plan.worker_config,
            )
        });
        let controls = controls.collect();
        let workers = workers.collect();
        let mut cluster = Self { workers, controls, dir, net };
        for (index, control) in cluster.controls.iter_mut().enumerate() {
            control.start(if index == 0 { &["--bootstrap"] } else { &[] });
        }
        cluster.wait_voters();
        for worker in &mut cluster.workers {
            worker.start(&[]);
        }
        cluster.wait_state(0, "ready");
        cluster
    }

    /// Returns a CLI for the control node at index `control` of `controls`. The API socket is a file, so it is
    /// reachable from outside the namespace.
    pub(crate) fn cli(&self, control: usize) -> Cli {
        Cli::for_socket(&self.dir.path().join(&self.controls[control].name).join("api.sock"))
    }

    /// Waits until the first control node reports a leader, and every control node as a live voter.
    pub(crate) fn wait_voters(&self) {
        wait_for("the control nodes", || {
            let status = self.cli(0).get("/v1/cluster")?;
            let live = |member: &&Value| member["role"] == "voter" && member["alive"] == true;
            let voters = status["members"].as_array().map_or(0, |members| members.iter().filter(live).count());
            if voters == self.controls.len() && status["leader"].is_string() { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Returns the workers' entries in `node list`, as reported by the control node at index `control` of `controls`.
    pub(crate) fn worker_records(&self, control: usize) -> Result<Vec<Value>, String> {
        let nodes = self.cli(control).get("/v1/nodes")?;
        let is_worker = |node: &&Value| node["name"].as_str().is_some_and(|name| name.starts_with("worker"));
        Ok(nodes.as_array().ok_or("`node list` did not print an array")?.iter().filter(is_worker).cloned().collect())
    }

    /// Checks that a control node reports every worker in `state`.
    pub(crate) fn check_state(&self, control: usize, state: &str) -> Result<(), String> {
        let nodes = self.worker_records(control)?;
        let matching = nodes.iter().filter(|node| node["state"] == state).count();
        if matching == self.workers.len() { Ok(()) } else { Err(format!("{nodes:?}")) }
    }

    /// Waits until a control node reports every worker in `state`.
    pub(crate) fn wait_state(&self, control: usize, state: &str) {
        wait_for(&format!("the workers to be {state}"), || self.check_state(control, state));
    }

    /// Returns how many sessions the first worker has established.
    pub(crate) fn session_count(&self) -> usize {
        self.workers[0].log().matches("connected to a control node").count()
    }

    /// Waits until the first worker has established at least `expected` sessions.
    pub(crate) fn wait_sessions(&self, expected: usize) {
        wait_for(&format!("session {expected}"), || {
            if self.session_count() >= expected { Ok(()) } else { Err(self.workers[0].log()) }
        });
    }

    /// Returns how many lost sessions the first worker has logged.
    pub(crate) fn lost_session_count(&self) -> usize {
        self.workers[0].log().matches("the session was lost").count()
    }

    /// Starts the app `greeter` on every worker.
    pub(crate) fn run_greeter(&self) {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/greeter");
        self.run_app(&dir, "greeter");
    }

    /// Deploys an app from a directory and starts its flow on every worker.
    pub(crate) fn run_app(&self, dir: &Path, app: &str) {
        self.cli(0).text(&["app", "deploy", dir.to_str().unwrap()]);
        self.cli(0).text(&["flow", "start", app, "--name", app]);
    }

    /// Waits until each worker runs one task and none has restarted. Returns the tasks' names and start times.
    pub(crate) fn wait_tasks(&self, control: usize) -> Vec<(String, u64)> {
        wait_for("a running task on each worker", || {
            let tasks = self.cli(control).get("/v1/tasks")?;
            let list = tasks.as_array().ok_or("`task list` did not print an array")?;
            let running = list.iter().filter(|task| task["state"] == "running" && task["restarts"] == 0);
            let mut running: Vec<(String, u64)> = running
                .filter_map(|task| task["task"].as_str().map(str::to_owned).zip(task["since"].as_u64()))
                .collect();
            running.sort();
            if running.len() == self.workers.len() && list.len() == running.len() {
                Ok(running)
            } else {
                Err(tasks.to_string())
            }
        })
    }

    /// Returns the source port of the only established TCP connection on the workers' host.
    pub(crate) fn local_port(&self) -> u16 {
        /// The code of the TCP state ESTABLISHED in /proc/net/tcp.
        const ESTABLISHED: &str = "01";
        wait_for("the worker's connection", || {
            let table = self.read_proc_net("tcp")?;
            let ports = table.lines().skip(1).filter_map(|line| {
                let fields: Vec<&str> = line.split_whitespace().collect();
                let (_, port) = fields.get(1)?.split_once(':')?;
                if fields.get(3) == Some(&ESTABLISHED) { u16::from_str_radix(port, 16).ok() } else { None }
            });
            let ports: Vec<u16> = ports.collect();
            let [port] = ports.as_slice() else { return Err(table) };
            Ok(*port)
        })
    }

    /// Returns the number of bytes that the workers' host has received.
    pub(crate) fn received_bytes(&self) -> Result<u64, String> {
        let table = self.read_proc_net("dev")?;
        let line = table.lines().find_map(|line| line.trim().strip_prefix("eth0:")).ok_or("no eth0")?;
        line.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).ok_or_else(|| line.to_owned())
    }

    /// Reads a table of /proc/net as seen in the workers' namespace.
    fn read_proc_net(&self, name: &str) -> Result<String, String> {
        let path = format!("/proc/{}/net/{name}", self.workers[0].pid());
        std::fs::read_to_string(path).map_err(|error| error.to_string())
    }
}

/// Returns nftables rules that drop all traffic from and to `address`.
pub(crate) fn isolation_rules(address: Ipv4Addr) -> String {
    format!("ip saddr {address} drop\nip daddr {address} drop")
}
