//! The worker's startup options.

use futures_util::future::BoxFuture;
use longshore_discovery::ResolverOptions;
use longshore_transport::{Backoff, DialOptions, ListenOptions, Secret, SessionOptions};
use longshore_upgrade::Upgrader;
use longshore_wire::Runtime;
use longshore_wire::maintenance::{Configure, Progress, WorkerSettings};
use longshore_wire::{ClusterUri, Labels};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// The configuration with which a worker is started.
pub struct Options {
    /// The worker's display name.
    pub name: String,
    /// The data directory, created if necessary. Must not be shared with a control node.
    pub data_dir: PathBuf,
    /// The name of the cluster.
    pub cluster: String,
    /// The labels from the configuration.
    pub labels: Labels,
    /// Whether the cluster removes this worker automatically some time after it has disconnected.
    pub ephemeral: bool,
    /// The URIs through which the control nodes are found.
    pub discovery: Vec<ClusterUri>,
    /// DNS resolver settings.
    pub resolver: ResolverOptions,
    /// Listeners for connections from control nodes. Empty for most workers.
    pub listen: Vec<Listen>,
    /// The secret of the worker's credential.
    pub secret: Secret,
    /// The name of the credential: `worker`, unless the cluster defines others.
    pub credential: String,
    /// Settings for dialing control nodes.
    pub dial: DialOptions,
    /// The runtimes to offer, provided that they are available on this machine.
    pub runtimes: Vec<Runtime>,
    /// The Unix users that a flow may run as.
    pub users: Vec<String>,
    /// The executables that `longshore exec` may run: `any` for all, empty for none.
    pub exec: Vec<String>,
    /// TCP ports of this machine to which `longshore forward` may connect.
    pub forward: Vec<u16>,
    /// Whether `longshore shell` and `longshore task exec` are allowed. They can run any command.
    pub shell: bool,
    /// The maximum number of concurrent connections of each kind: forwarded, to services, and from tasks.
    pub max_connections: u32,
    /// The address at which the other workers of the site connect to this worker's services.
    pub site_listen: Option<SocketAddr>,
    /// Directories in which `longshore file` may read and write.
    pub files: Vec<PathBuf>,
    /// Rate limit for each download, in bytes per second.
    pub download_rate: Option<u64>,
    /// The limit on the undelivered records in each app's outbox.
    pub outbox_bytes: u64,
    /// Whether the network link is metered. If so, an idle worker sends less traffic.
    pub metered: bool,
    /// Whether tasks' output is copied to systemd's journal.
    pub journal: bool,
    /// Whether `data_dir` is deleted when the worker has stopped. Such a worker adopts no project.
    pub is_temporary: bool,
    /// Keepalive settings and limits for sessions.
    pub session: SessionOptions,
    /// Backoff between attempts to connect to the cluster.
    pub backoff: Backoff,
    /// The release version of the running binary.
    pub release: String,
    pub settings: SettingsOptions,
    /// Receives and installs new binaries.
    pub upgrades: Upgrader,
    /// What happens to the tasks when the worker is stopped.
    pub on_stop: OnStop,
}

/// A change of settings, and the sender of its reply.
pub type SettingsRequest = (Configure, oneshot::Sender<Progress>);

/// What the worker knows of the configuration from which its options come.
#[derive(Default)]
pub struct SettingsOptions {
    /// What `longshore node show` lists.
    pub shown: WorkerSettings,
    /// Why the configuration files are not used, if the options come from the last good ones.
    pub error: Option<String>,
    /// If set, the first session must be dialed through these URIs, which are on trial.
    pub trial_uris: Option<Vec<ClusterUri>>,
    /// Takes the requests of `longshore node configure`. Without it they are refused.
    pub changes: Option<mpsc::Sender<SettingsRequest>>,
    /// Runs before a reboot.
    pub check_restart: Option<RestartCheck>,
}

/// Says why the worker would not reach the cluster with the configuration that its next start will read.
pub type RestartCheck = Arc<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// A worker's listener and its advertised address.
#[derive(Debug)]
pub struct Listen {
    pub options: ListenOptions,
    /// The address that control nodes dial.
    pub advertise: Option<ClusterUri>,
}

/// What happens to the tasks on a graceful shutdown of the worker. If the worker is killed, they always keep running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnStop {
    /// The tasks are stopped. They restart with the worker unless their restart policy is `never`.
    #[default]
    StopTasks,
    /// The tasks keep running, and the next worker process adopts them.
    KeepTasks,
}
