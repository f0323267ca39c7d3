//! The cluster under test: child processes in a temporary directory, controlled through the CLI and the API.

use crate::args::Build;
use crate::node::{Node, free_address};
use anyhow::Context as _;
use longshore_api::cluster::{self, ClusterStatus, MemberRole};
use longshore_api::nodes::{self, NodeState};
use longshore_api::tokens::{self, NewToken, Scope};
use longshore_api::{Client, Json, Route};
use longshore_transport::{Keyring, Secret};
use longshore_wire::credential::Verifier;
use longshore_wire::{NodeId, Role, Transport};
use serde::de::DeserializeOwned;
use std::ffi::OsString;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::process::Command;

pub(crate) const CLUSTER_NAME: &str = "bench";
/// The default of `control.voters`.
const DEFAULT_VOTERS: usize = 3;
/// How long to wait for the cluster to reach an expected state.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running cluster.
pub(crate) struct Cluster {
    /// The control nodes. `Node::address` is the API address.
    pub(crate) control: Vec<Node>,
    /// The session listeners of each control node, in the order of the transports.
    listeners: Vec<Vec<(Transport, SocketAddr)>>,
    workers: Vec<Node>,
    /// The bearer token for the HTTP API.
    pub(crate) token: Arc<str>,
    binary: PathBuf,
    niceness: u32,
    // Declared last, so that the nodes are killed before their directory is removed.
    dir: TempDir,
}

/// The listen addresses of a control node.
pub(crate) struct ListenAddresses {
    /// The network namespace to run in, if not the current one.
    pub(crate) namespace: Option<String>,
    pub(crate) api: SocketAddr,
    /// The transport and address of each session listener.
    pub(crate) sessions: Vec<(Transport, SocketAddr)>,
}

impl Cluster {
    /// Starts `nodes` control nodes on free ports, and waits until all of them are members.
    pub(crate) async fn start(
        build: &Build,
        data: Option<&Path>,
        nodes: usize,
        transports: &[Transport],
    ) -> anyhow::Result<Self> {
        let mut addresses = Vec::new();
        for _ in 0..nodes {
            let sessions = transports.iter().map(|transport| Ok((*transport, free_address()?)));
            addresses.push(ListenAddresses {
                namespace: None,
                api: free_address()?,
                sessions: sessions.collect::<anyhow::Result<_>>()?,
            });
        }
        Self::start_at(build, data, addresses).await
    }

    /// Like [`Self::start`], but with the given listen addresses.
    pub(crate) async fn start_at(
        build: &Build,
        data: Option<&Path>,
        addresses: Vec<ListenAddresses>,
    ) -> anyhow::Result<Self> {
        let dir = temporary_dir(data)?;
        let mut cluster = Self {
            control: Vec::new(),
            listeners: Vec::new(),
            workers: Vec::new(),
            token: Arc::default(),
            binary: build.binary.clone(),
            niceness: build.niceness,
            dir,
        };
        cluster.run(&["init", "--cluster", CLUSTER_NAME, "--iterations", "4096", "secrets"]).await?;
        for node_addresses in addresses {
            cluster.add_control(node_addresses)?;
        }
        cluster.wait_for_members(DEFAULT_VOTERS).await?;
        let token = NewToken { name: "bench".to_owned(), scope: Scope::Operate, ..NewToken::default() };
        cluster.token = cluster.api(0)?.call(tokens::CREATE, []).body(&token).await?.token.into();
        Ok(cluster)
    }

    /// Waits until all control nodes are members of the Raft group, and up to `voters` of them are voters.
    pub(crate) async fn wait_for_members(&mut self, voters: usize) -> anyhow::Result<ClusterStatus> {
        let nodes = self.control.len();
        let is_complete = |status: &ClusterStatus| {
            let count = |role| status.members.iter().filter(|member| member.role == Some(role)).count();
            count(MemberRole::Voter) == voters.min(nodes) && count(MemberRole::Learner) == nodes.saturating_sub(voters)
        };
        self.wait(cluster::STATUS, is_complete).await
    }

    /// Configures and starts a control node. The first one bootstraps the cluster.
    fn add_control(&mut self, addresses: ListenAddresses) -> anyhow::Result<()> {
        let name = control_name(self.control.len());
        let bootstraps = self.control.is_empty();
        self.listeners.push(addresses.sessions);
        let mut config = self.config(&name, "control", self.listeners[0][0]);
        for (transport, address) in self.listeners.last().into_iter().flatten() {
            config.push_str(&format!("[[listen]]\nuri = \"longshore://{address};transport={transport}\"\n"));
        }
        config.push_str(&format!("[api]\nlisten = \"{}\"\n", addresses.api));
        let mut node = self.node(&name, &config, addresses.api, addresses.namespace.as_deref())?;
        if bootstraps {
            node.arguments.push("--bootstrap".into());
        }
        node.start()?;
        if bootstraps {
            // Only the first start bootstraps the cluster.
            node.arguments.pop();
        }
        self.control.push(node);
        Ok(())
    }

    /// Starts a worker that dials the first control node over this transport, and waits until it is ready.
    /// `--where NAME` selects the worker.
    pub(crate) async fn add_worker(
        &mut self,
        name: &str,
        transport: Transport,
        namespace: Option<&str>,
    ) -> anyhow::Result<NodeId> {
        self.add_worker_with_config(name, transport, namespace, "").await
    }

    /// Like [`Self::add_worker`], but appends extra sections to the configuration.
    pub(crate) async fn add_worker_with_config(
        &mut self,
        name: &str,
        transport: Transport,
        namespace: Option<&str>,
        extra_config: &str,
    ) -> anyhow::Result<NodeId> {
        let control = self.address(0, transport)?;
        let config = self.config(name, "worker", (transport, control)) + extra_config;
        self.start_worker(name, &config, control, namespace).await
    }

    /// Like [`Self::add_worker`], but the worker dials `relay`, which forwards to the only control node.
    pub(crate) async fn add_worker_behind(
        &mut self,
        name: &str,
        transport: Transport,
        relay: SocketAddr,
    ) -> anyhow::Result<NodeId> {
        let config = self.config(name, "worker", (transport, relay));
        self.start_worker(name, &config, relay, None).await
    }

    /// Like [`Self::add_worker_with_config`], but the worker has a credential that only it can use.
    pub(crate) async fn add_worker_with_own_credential(
        &mut self,
        name: &str,
        transport: Transport,
        extra_config: &str,
    ) -> anyhow::Result<NodeId> {
        let output =
            self.command(0, &["credential", "create", "worker", "--node", name, "--name", name]).output().await?;
        anyhow::ensure!(
            output.status.success(),
            "cannot create a credential: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let created: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        let secret_file = format!("secrets/{name}.secret");
        let path = self.dir.path().join(&secret_file);
        let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(created["secret"].as_str().context("the new credential has no secret")?.as_bytes())?;
        let control = self.address(0, transport)?;
        let config = self.config(name, "worker", (transport, control)).replace("secrets/worker.secret", &secret_file);
        self.start_worker(name, &format!("{config}credential = \"{name}\"\n{extra_config}"), control, None).await
    }

    /// Starts a worker with this configuration, and waits until it is ready.
    async fn start_worker(
        &mut self,
        name: &str,
        config: &str,
        control: SocketAddr,
        namespace: Option<&str>,
    ) -> anyhow::Result<NodeId> {
        let mut node = self.node(name, config, control, namespace)?;
        node.start()?;
        self.workers.push(node);
        let ready = |node: &nodes::Node| node.name == name && is_ready_worker(node);
        let nodes = self.wait(nodes::LIST, |nodes| nodes.iter().any(ready)).await?;
        Ok(nodes.into_iter().find(ready).context("the started worker is missing from the node list")?.id.parse()?)
    }

    /// Starts `count` workers at once, and waits until all are ready. They allow any `exec` command and accept files.
    pub(crate) async fn add_fleet(&mut self, count: u32, transport: Transport) -> anyhow::Result<()> {
        let control = self.address(0, transport)?;
        for number in 1..=count {
            let name = format!("worker-{number}");
            let files = self.dir.path().join("files").join(&name);
            std::fs::create_dir_all(&files)?;
            let permissions = format!("[worker]\nexec = \"any\"\nfiles = [\"{}\"]\n", files.display());
            let config = self.config(&name, "worker", (transport, control)) + &permissions;
            let mut node = self.node(&name, &config, control, None)?;
            node.start()?;
            self.workers.push(node);
        }
        self.wait_ready(count).await
    }

    /// Waits until this many workers are ready.
    pub(crate) async fn wait_ready(&mut self, count: u32) -> anyhow::Result<()> {
        self.wait(nodes::LIST, |nodes| nodes.iter().filter(|node| is_ready_worker(node)).count() >= count as usize)
            .await
            .map(drop)
    }

    pub(crate) fn workers(&self) -> &[Node] {
        &self.workers
    }

    /// Kills the most recently started worker and removes its data.
    pub(crate) async fn remove_worker(&mut self) -> anyhow::Result<()> {
        let mut worker = self.workers.pop().context("no worker is running")?;
        worker.kill().await?;
        let data = worker.log.with_extension("");
        // Unpacked archives are read-only.
        Command::new("chmod").args(["-R", "u+w"]).arg(&data).status().await?;
        Ok(std::fs::remove_dir_all(&data)?)
    }

    /// Returns the configuration that all nodes share. `dial` is the address at which the node discovers the cluster.
    fn config(&self, name: &str, role: &str, dial: (Transport, SocketAddr)) -> String {
        let (transport, address) = dial;
        format!(
            "[node]\nname = \"{name}\"\nroles = [\"{role}\"]\ndata_dir = \"{name}\"\nlabels = \"{name}\"\n\
             [cluster]\nname = \"{CLUSTER_NAME}\"\ndiscovery = [\"longshore://{address};transport={transport}\"]\n\
             [auth]\nsecret_file = \"secrets/{role}.secret\"\nverifiers_file = \"secrets/verifiers.json\"\n"
        )
    }

    /// Writes a node's configuration file, and returns the node's process definition without starting it.
    fn node(&self, name: &str, config: &str, address: SocketAddr, namespace: Option<&str>) -> anyhow::Result<Node> {
        let file = self.dir.path().join(format!("{name}.toml"));
        std::fs::write(&file, config)?;
        let mut command: Vec<OsString> = match namespace {
            Some(namespace) => ["ip", "netns", "exec", namespace].map(OsString::from).to_vec(),
            None => Vec::new(),
        };
        if self.niceness > 0 {
            command.extend(["nice", "-n", &self.niceness.to_string()].map(OsString::from));
        }
        command.extend([self.binary.as_os_str(), "run".as_ref(), "-c".as_ref(), file.as_os_str()].map(OsString::from));
        let program = command.remove(0).into();
        Ok(Node { executable: program, arguments: command, log: file.with_extension("log"), address, child: None })
    }

    /// Returns the address at which control node `index` accepts sessions over this transport.
    pub(crate) fn address(&self, index: usize, transport: Transport) -> anyhow::Result<SocketAddr> {
        let listener = self.listeners[index].iter().find(|(candidate, _)| *candidate == transport);
        Ok(listener.with_context(|| format!("no control node listens on {transport}"))?.1)
    }

    /// Returns a keyring with the secret of `role`, which thousands of simulated workers can share. Its keys are already
    /// derived and it watches no file, or their handshakes would queue for its lock and for blocking threads.
    pub(crate) async fn keyring(&self, role: Role) -> anyhow::Result<Keyring> {
        let read = |name: &str| std::fs::read(self.dir.path().join("secrets").join(name));
        let secret = Secret::from_bytes(read(&format!("{role}.secret"))?.trim_ascii())?;
        let keyring = Keyring::new(secret, role.name().to_owned());
        let verifiers: Vec<Verifier> = serde_json::from_slice(&read("verifiers.json")?)?;
        let verifier = verifiers.iter().find(|verifier| verifier.role == role).context("the role has no verifier")?;
        anyhow::ensure!(keyring.matches_verifier(verifier).await, "the secret does not match its verifier");
        Ok(keyring)
    }

    /// The cluster's temporary directory.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the URL of the Unix API socket of control node `index`.
    fn socket(&self, index: usize) -> String {
        format!("unix://{}/{}/api.sock", self.dir.path().display(), control_name(index))
    }

    /// Returns an API client for control node `index`.
    pub(crate) fn api(&self, index: usize) -> anyhow::Result<Client> {
        Ok(Client::new(&self.socket(index))?.with_timeout(WAIT_TIMEOUT))
    }

    /// Builds a `longshore` command that runs in the cluster's directory, uses control node `index` and prints JSON.
    pub(crate) fn command(&self, index: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["--api", &self.socket(index), "-o", "json"]).args(arguments);
        command.current_dir(self.dir.path()).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a `longshore` command.
    pub(crate) async fn run(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let output = self.command(0, &[&["--timeout", "5m"][..], arguments].concat()).output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "`longshore {}` failed: {stderr}", arguments.join(" "));
        Ok(())
    }

    /// Waits until an instance's task has printed `<TEXT>`, and returns the text.
    pub(crate) async fn task_output(&self, instance: &str) -> anyhow::Result<String> {
        let start = Instant::now();
        loop {
            let log = String::from_utf8(self.command(0, &["task", "logs", instance]).output().await?.stdout)?;
            if let Some((_, rest)) = log.split_once('<')
                && let Some((text, _)) = rest.split_once('>')
            {
                return Ok(text.to_owned());
            }
            anyhow::ensure!(start.elapsed() < WAIT_TIMEOUT, "task {instance} did not print its settings: {log}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the index of the leader.
    pub(crate) async fn leader(&self) -> anyhow::Result<usize> {
        let leader = self.api(0)?.call(cluster::STATUS, []).await?.leader_name.context("the cluster has no leader")?;
        let index = (0..self.control.len()).find(|index| leader == control_name(*index));
        index.context("the reported leader is not one of the benchmark's control nodes")
    }

    /// Polls a route until its response satisfies the predicate.
    pub(crate) async fn wait<Q: 'static, T: DeserializeOwned + std::fmt::Debug + 'static>(
        &mut self,
        route: Route<0, Q, (), Json<T>>,
        predicate: impl Fn(&T) -> bool,
    ) -> anyhow::Result<T> {
        let start = Instant::now();
        loop {
            let result = self.api(0)?.call(route, []).await;
            match result {
                Ok(result) if predicate(&result) => return Ok(result),
                result if start.elapsed() > WAIT_TIMEOUT => {
                    anyhow::bail!("the cluster is not ready after {WAIT_TIMEOUT:?}: {result:?}")
                }
                _ => self.control.iter_mut().chain(&mut self.workers).try_for_each(Node::ensure_running)?,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the name of control node `index`.
pub(crate) fn control_name(index: usize) -> String {
    format!("control-{}", index + 1)
}

fn is_ready_worker(node: &nodes::Node) -> bool {
    node.roles.contains(&nodes::Role::Worker) && node.state == NodeState::Ready
}

/// Creates a directory that is removed on drop, by default in the system's temporary directory.
pub(crate) fn temporary_dir(parent: Option<&Path>) -> anyhow::Result<TempDir> {
    let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
    let created = tempfile::Builder::new().prefix("longshore-bench-").tempdir_in(&parent);
    created.with_context(|| format!("cannot write to {}", parent.display()))
}
