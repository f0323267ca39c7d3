//! The nodes of `longshore dev`. All run in this process and connect to each other over loopback sockets.

use super::sites;
use crate::run::{RELEASE, create_private_dir};
use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::select_all;
use longshore_api::Client;
use longshore_cli::args::local::Dev;
use longshore_cli::running;
use longshore_control::{ApiListen, Bootstrap, ControlNode, Listen, Timers};
use longshore_discovery::ResolverOptions;
use longshore_spawn::JoinSet;
use longshore_transport::{
    Admission, Backoff, ClientTls, ClientTlsOptions, DialOptions, ListenOptions, Secret, ServerTls, SessionOptions,
    make_verifier,
};
use longshore_upgrade::Upgrader;
use longshore_wire::Runtime;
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

/// The in-memory file system on Linux.
const SHM_DIR: &str = "/dev/shm";
const CLUSTER_NAME: &str = "dev";
/// Number of voting control nodes, the same as in a real cluster.
const VOTER_COUNT: u32 = 3;
/// Maximum number of worker and client sessions per control node.
const MAX_SESSIONS: usize = 1000;

/// A running dev cluster.
pub(super) struct DevCluster {
    controls: Vec<ControlNode>,
    workers: Vec<Worker>,
    /// API address of the first control node.
    api: String,
    /// Whether CLI commands can discover the cluster without `--api`.
    announced: bool,
    /// The temporary data directory, which is deleted on drop.
    _temp_dir: Option<TempDir>,
}

impl DevCluster {
    /// Starts all nodes. They may not be connected yet.
    pub(super) async fn start(args: &Dev) -> anyhow::Result<Self> {
        let temp_dir = if args.data.is_none() { Some(create_temp_dir(args)?) } else { None };
        let directory = match (&args.data, &temp_dir) {
            (Some(dir), _) => std::path::absolute(dir)?,
            (None, dir) => {
                dir.as_ref().expect("a temporary directory must exist when --data is not set").path().to_owned()
            }
        };
        // This also creates the parent directory, with a mode that lets apps traverse it to the workers' directories.
        create_private_dir(&directory.join("control-1"))?;
        let controls = (1..=args.control).map(|number| format!("control-{number}"));
        for node in controls.chain((1..=args.workers).map(|number| format!("worker-{number}"))) {
            longshore_migrate::migrate_data_dir(&directory.join(node))?;
        }
        let config = DevConfig::new(args, directory)?;
        let api = format!("unix://{}", config.api_socket(1).display());
        let mut nodes = Self { controls: Vec::new(), workers: Vec::new(), api, announced: false, _temp_dir: temp_dir };
        if let Err(error) = nodes.start_nodes(args, &config).await {
            nodes.stop(crate::run::SHUTDOWN_TIMEOUT).await;
            return Err(error);
        }
        Ok(nodes)
    }

    async fn start_nodes(&mut self, args: &Dev, config: &DevConfig) -> anyhow::Result<()> {
        let mut seed_uris = Vec::new();
        for number in 1..=args.control {
            let options = config.control_options(number, &seed_uris)?;
            let control = ControlNode::start(options).await.with_context(|| format!("control-{number}"))?;
            seed_uris.extend(
                control.listen_addresses().iter().map(|(transport, address)| cluster_uri(*transport, *address)),
            );
            if number == 1 {
                config.mark_bootstrapped()?;
                self.announced = running::announce_control(control.node_id(), &config.api_socket(1))
                    & running::announce_dev(control.node_id(), &config.api_socket(1));
            }
            self.controls.push(control);
        }
        let workers: Vec<String> = (1..=args.workers).map(|number| format!("worker-{number}")).collect();
        sites::create_credentials(&Client::new(&self.api)?, &workers, &config.worker_secret).await?;
        for number in 1..=args.workers {
            let options = config.worker_options(number, &seed_uris)?;
            self.workers.push(Worker::start(options).await.with_context(|| format!("worker-{number}"))?);
        }
        Ok(())
    }

    /// Returns the API address of the first control node.
    pub(super) fn api(&self) -> &str {
        &self.api
    }

    /// Whether CLI commands in other terminals can discover the cluster without `--api`.
    pub(super) fn is_announced(&self) -> bool {
        self.announced
    }

    /// Waits until a node stops unexpectedly. Returns a message with the node's name and the reason.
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

    /// Stops all workers concurrently, then all control nodes concurrently.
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

/// Creates the temporary data directory of the cluster.
fn create_temp_dir(args: &Dev) -> anyhow::Result<TempDir> {
    let parent = if args.memory { PathBuf::from(SHM_DIR) } else { std::env::temp_dir() };
    let result = tempfile::Builder::new().prefix("longshore-dev-").tempdir_in(&parent);
    result.with_context(|| format!("cannot create a temporary directory in {}", parent.display()))
}

fn cluster_uri(transport: Transport, address: SocketAddr) -> ClusterUri {
    ClusterUri {
        host: address.ip().to_string(),
        port: Some(address.port()),
        transport: Some(transport),
        path: None,
        tls_verify: None,
    }
}

/// The settings that all dev nodes share.
struct DevConfig {
    /// The directory that contains the data directories of all dev nodes.
    dir: PathBuf,
    /// Whether `dir` is deleted on exit.
    is_temporary: bool,
    transport: Transport,
    /// The secret with which control nodes authenticate.
    control_secret: Secret,
    /// The secret with which workers authenticate.
    worker_secret: Secret,
    /// Whether a previous run has already created the cluster in `dir`.
    bootstrapped: bool,
}

impl DevConfig {
    fn new(args: &Dev, dir: PathBuf) -> anyhow::Result<Self> {
        Ok(Self {
            is_temporary: args.data.is_none(),
            transport: args.transport,
            control_secret: load_or_create_secret(&dir.join("control.secret"))?,
            worker_secret: load_or_create_secret(&dir.join("worker.secret"))?,
            bootstrapped: dir.join(BOOTSTRAP_MARKER_FILE).exists(),
            dir,
        })
    }

    /// Records that the cluster exists, so that the next start does not bootstrap another one.
    fn mark_bootstrapped(&self) -> anyhow::Result<()> {
        let path = self.dir.join(BOOTSTRAP_MARKER_FILE);
        std::fs::write(&path, "").with_context(|| format!("cannot write {}", path.display()))
    }

    /// Returns the path of the API socket of the control node with this number.
    fn api_socket(&self, number: u8) -> PathBuf {
        self.dir.join(format!("api-{number}.sock"))
    }

    fn control_options(&self, number: u8, seed_uris: &[ClusterUri]) -> anyhow::Result<longshore_control::Options> {
        let bootstrap = (number == 1 && !self.bootstrapped).then(|| Bootstrap {
            verifiers: [(&self.control_secret, Role::Control), (&self.worker_secret, Role::Worker)]
                // A generated secret has enough entropy that the minimum iteration count suffices.
                .map(|(secret, role)| make_verifier(secret, role.name(), role, MIN_ITERATIONS))
                .to_vec(),
            voters: VOTER_COUNT,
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
            data_dir: self.dir.join(format!("control-{number}")),
            min_free_disk_bytes: 0,
            login: longshore_control::LoginProviders::default(),
            cluster: CLUSTER_NAME.to_owned(),
            bootstrap,
            discovery: seed_uris.to_vec(),
            resolver: ResolverOptions::default(),
            secret: self.control_secret.clone(),
            credential: Role::Control.name().to_owned(),
            listen: vec![Listen { options, advertise: None }],
            dial: dial_options()?,
            api: vec![ApiListen::Unix(self.api_socket(number)), ApiListen::Tcp((Ipv4Addr::LOCALHOST, 0).into())],
            api_tls: None,
            api_through_workers: false,
            max_sessions: MAX_SESSIONS,
            timers: Timers::default(),
            release: RELEASE.to_owned(),
            feature_level: None,
            snapshots: None,
            upgrades: UPGRADES_DISABLED,
        })
    }

    fn worker_options(&self, number: u8, seed_uris: &[ClusterUri]) -> anyhow::Result<longshore_worker::Options> {
        let files = self.dir.join(format!("files-{number}"));
        std::fs::create_dir_all(&files).with_context(|| format!("cannot create {}", files.display()))?;
        Ok(longshore_worker::Options {
            name: format!("worker-{number}"),
            data_dir: self.dir.join(format!("worker-{number}")),
            cluster: CLUSTER_NAME.to_owned(),
            labels: Labels::default(),
            ephemeral: false,
            listen: Vec::new(),
            site_listen: None,
            discovery: seed_uris.to_vec(),
            resolver: ResolverOptions::default(),
            secret: self.worker_secret.clone(),
            credential: format!("worker-{number}"),
            dial: dial_options()?,
            users: Vec::new(),
            // Allowing Compose and any command is safe, because the worker runs on the operator's own machine.
            runtimes: [longshore_config::Worker::default().runtimes, vec![Runtime::Compose]].concat(),
            exec: vec!["any".to_owned()],
            shell: true,
            forward: vec![22],
            max_connections: longshore_config::Worker::default().max_connections,
            download_rate: None,
            outbox_bytes: longshore_config::Worker::default().outbox,
            metered: false,
            journal: false,
            is_temporary: self.is_temporary,
            files: vec![files],
            session: SessionOptions::default(),
            backoff: Backoff::default(),
            release: RELEASE.to_owned(),
            upgrades: UPGRADES_DISABLED,
            settings: Default::default(),
            on_stop: OnStop::StopTasks,
        })
    }
}

/// Upgrades are disabled, because all nodes share one foreground process.
const UPGRADES_DISABLED: Upgrader = Upgrader::disabled("upgrades are disabled in `longshore dev` clusters");

/// Name of the empty marker file that shows that the cluster in this directory has been bootstrapped.
const BOOTSTRAP_MARKER_FILE: &str = "founded";

fn dial_options() -> anyhow::Result<DialOptions> {
    let options = ClientTlsOptions { verify: TlsVerify::Binding, ca_file: None, pin_file: None };
    Ok(DialOptions::new(ClientTls::new(options)?))
}

/// Loads the secret from a previous run, or generates and stores a new one.
fn load_or_create_secret(path: &Path) -> anyhow::Result<Secret> {
    if path.exists() {
        return Ok(Secret::from_file(path)?);
    }
    let secret = Secret::generate();
    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    opened
        .and_then(|mut file| writeln!(file, "{}", secret.text()))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(secret)
}
