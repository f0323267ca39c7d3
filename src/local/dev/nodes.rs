//! The nodes of `longshore dev`: each a component of this process, joined over loopback sockets.

use crate::args::local::Dev;
use crate::run::{RELEASE, make_folder};
use crate::running;
use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use longshore_control::{ApiListen, Bootstrap, ControlNode, Listen, Timers};
use longshore_discovery::ResolverOptions;
use longshore_transport::{
    Admission, Backoff, ClientTls, ClientTlsOptions, DialOptions, ListenOptions, Secret, ServerTls, SessionOptions,
    make_verifier,
};
use longshore_upgrade::Upgrades;
use longshore_wire::credential::MIN_ITERATIONS;
use longshore_wire::uri::{DEFAULT_WS_PATH, TlsVerify};
use longshore_wire::{ClusterUri, Labels, Role, Transport};
use longshore_worker::{OnStop, Worker};
use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinSet;

/// A file system in memory, on Linux.
const MEMORY: &str = "/dev/shm";
/// Name of the cluster.
const CLUSTER: &str = "dev";
/// How many control nodes vote, as in a real cluster.
const VOTERS: u32 = 3;
/// Sessions of workers and clients with one control node.
const MAX_SESSIONS: usize = 1000;

/// A running cluster.
pub(super) struct Nodes {
    controls: Vec<ControlNode>,
    workers: Vec<Worker>,
    /// The API of the first control node.
    api: String,
    /// Whether commands find it by themselves.
    announced: bool,
    /// Deleted when dropped.
    _temporary: Option<TempDir>,
}

impl Nodes {
    /// Starts all nodes. They may not be connected yet.
    pub(super) async fn start(args: &Dev) -> anyhow::Result<Self> {
        let temporary = if args.data.is_none() { Some(temporary(args)?) } else { None };
        let folder = match (&args.data, &temporary) {
            (Some(dir), _) => std::path::absolute(dir)?,
            (None, temporary) => temporary.as_ref().expect("made above").path().to_owned(),
        };
        // With it comes the directory above, through which apps can pass to the workers' directories.
        make_folder(&folder.join("control-1"))?;
        let controls = (1..=args.control).map(|number| format!("control-{number}"));
        for node in controls.chain((1..=args.workers).map(|number| format!("worker-{number}"))) {
            longshore_migrate::data_folder(&folder.join(node))?;
        }
        let plan = Plan::new(args, folder)?;
        let api = format!("unix://{}", plan.socket(1).display());
        let mut nodes =
            Self { controls: Vec::new(), workers: Vec::new(), api, announced: false, _temporary: temporary };
        if let Err(error) = nodes.fill(args, &plan).await {
            nodes.stop(crate::run::STOP_DEADLINE).await;
            return Err(error);
        }
        Ok(nodes)
    }

    async fn fill(&mut self, args: &Dev, plan: &Plan) -> anyhow::Result<()> {
        let mut known = Vec::new();
        for number in 1..=args.control {
            let options = plan.control(number, &known)?;
            let control = ControlNode::start(options).await.with_context(|| format!("control-{number}"))?;
            known.extend(control.listen_addresses().iter().map(|(transport, address)| uri(*transport, *address)));
            if number == 1 {
                plan.mark_founded()?;
                self.announced =
                    running::announce(&control) & running::announce_dev(control.node_id(), &plan.socket(1));
            }
            self.controls.push(control);
        }
        for number in 1..=args.workers {
            let options = plan.worker(number, &known)?;
            self.workers.push(Worker::start(options).await.with_context(|| format!("worker-{number}"))?);
        }
        Ok(())
    }

    /// The address of the API.
    pub(super) fn api(&self) -> &str {
        &self.api
    }

    /// Whether commands in other terminals find it by themselves.
    pub(super) fn is_announced(&self) -> bool {
        self.announced
    }

    /// Waits until a node has stopped by itself, which is a fault. Says which one and why.
    pub(super) async fn stopped(&self) -> String {
        let controls = self.controls.iter().enumerate().map(|(number, control)| {
            async move { format!("control-{} has stopped: {}", number + 1, control.stopped().await) }.boxed()
        });
        let workers = self.workers.iter().enumerate().map(|(number, worker)| {
            async move {
                worker.stopped().await;
                format!("worker-{} has stopped", number + 1)
            }
            .boxed()
        });
        select_all(controls.chain(workers)).await.0
    }

    /// Stops the workers together, then the control nodes together.
    pub(super) async fn stop(mut self, deadline: Duration) {
        let mut stopping = JoinSet::new();
        for worker in self.workers.drain(..) {
            stopping.spawn(async move { worker.stop(deadline).await });
        }
        while stopping.join_next().await.is_some() {}
        for control in self.controls.drain(..) {
            stopping.spawn(async move { control.stop(deadline).await });
        }
        while stopping.join_next().await.is_some() {}
    }
}

/// A directory that goes with the cluster.
fn temporary(args: &Dev) -> anyhow::Result<TempDir> {
    let parent = if args.memory { PathBuf::from(MEMORY) } else { std::env::temp_dir() };
    let made = tempfile::Builder::new().prefix("longshore-dev-").tempdir_in(&parent);
    made.with_context(|| format!("no directory can be made in {}", parent.display()))
}

fn uri(transport: Transport, address: SocketAddr) -> ClusterUri {
    ClusterUri {
        host: address.ip().to_string(),
        port: Some(address.port()),
        transport: Some(transport),
        path: None,
        tls_verify: None,
    }
}

/// What all nodes have in common.
struct Plan {
    folder: PathBuf,
    transport: Transport,
    control: Secret,
    worker: Secret,
    founded: bool,
}

impl Plan {
    fn new(args: &Dev, folder: PathBuf) -> anyhow::Result<Self> {
        Ok(Self {
            transport: args.transport,
            control: secret(&folder.join("control.secret"))?,
            worker: secret(&folder.join("worker.secret"))?,
            founded: folder.join(FOUNDED).exists(),
            folder,
        })
    }

    /// Marks that the cluster exists, so that the next start does not create another one.
    fn mark_founded(&self) -> anyhow::Result<()> {
        let path = self.folder.join(FOUNDED);
        std::fs::write(&path, "").with_context(|| format!("cannot write {}", path.display()))
    }

    fn socket(&self, number: u8) -> PathBuf {
        self.folder.join(format!("api-{number}.sock"))
    }

    fn control(&self, number: u8, known: &[ClusterUri]) -> anyhow::Result<longshore_control::Options> {
        let bootstrap = (number == 1 && !self.founded).then(|| Bootstrap {
            verifiers: [(&self.control, Role::Control), (&self.worker, Role::Worker)]
                // A generated secret is strong enough without many iterations.
                .map(|(secret, role)| make_verifier(secret, role.name(), role, MIN_ITERATIONS))
                .to_vec(),
            voters: VOTERS,
            force: false,
        });
        let encrypted = self.transport.is_encrypted();
        let localhost = [Ipv4Addr::LOCALHOST.to_string()];
        let options = ListenOptions {
            transport: self.transport,
            bind: (Ipv4Addr::LOCALHOST, 0).into(),
            path: DEFAULT_WS_PATH.to_owned(),
            tls: encrypted.then(|| ServerTls::self_signed(&localhost, None)).transpose()?,
            admission: Admission::default(),
        };
        Ok(longshore_control::Options {
            node_name: format!("control-{number}"),
            data_dir: self.folder.join(format!("control-{number}")),
            disk_low: 0,
            cluster: CLUSTER.to_owned(),
            bootstrap,
            discovery: known.to_vec(),
            resolver: ResolverOptions::default(),
            secret: self.control.clone(),
            credential: Role::Control.name().to_owned(),
            listen: vec![Listen { options, advertise: None }],
            dial: dial_options()?,
            api: vec![ApiListen::Unix(self.socket(number)), ApiListen::Tcp((Ipv4Addr::LOCALHOST, 0).into())],
            api_tls: None,
            max_sessions: MAX_SESSIONS,
            timers: Timers::default(),
            release: RELEASE.to_owned(),
            feature_level: None,
            snapshots: None,
            upgrades: UPGRADES,
        })
    }

    fn worker(&self, number: u8, known: &[ClusterUri]) -> anyhow::Result<longshore_worker::Options> {
        let files = self.folder.join(format!("files-{number}"));
        std::fs::create_dir_all(&files).with_context(|| format!("cannot create {}", files.display()))?;
        Ok(longshore_worker::Options {
            name: format!("worker-{number}"),
            data_dir: self.folder.join(format!("worker-{number}")),
            cluster: CLUSTER.to_owned(),
            labels: Labels::default(),
            ephemeral: false,
            listen: Vec::new(),
            discovery: known.to_vec(),
            resolver: ResolverOptions::default(),
            secret: self.worker.clone(),
            credential: Role::Worker.name().to_owned(),
            dial: dial_options()?,
            users: Vec::new(),
            runtimes: longshore_config::Worker::default().runtimes,
            // It is the operator's own machine.
            exec: vec!["any".to_owned()],
            forward: vec![22],
            download_rate: None,
            metered: false,
            files: vec![files],
            session: SessionOptions::default(),
            backoff: Backoff::default(),
            release: RELEASE.to_owned(),
            upgrades: UPGRADES,
            on_stop: OnStop::StopTasks,
        })
    }
}

/// All nodes are one process, which is not a service.
const UPGRADES: Upgrades = Upgrades::refused("it is part of `longshore dev`");

/// An empty file: the cluster in this directory exists.
const FOUNDED: &str = "founded";

fn dial_options() -> anyhow::Result<DialOptions> {
    let options = ClientTlsOptions { verify: TlsVerify::Binding, ca_file: None, pin_file: None };
    Ok(DialOptions::new(ClientTls::new(options)?))
}

/// The secret of an earlier run, or a new one.
fn secret(path: &Path) -> anyhow::Result<Secret> {
    if path.exists() {
        return Ok(Secret::from_file(path)?);
    }
    let secret = Secret::generate();
    let written = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    written
        .and_then(|mut file| writeln!(file, "{}", secret.text()))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(secret)
}
