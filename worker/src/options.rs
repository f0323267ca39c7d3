//! What a worker is started with.

use longshore_discovery::ResolverOptions;
use longshore_transport::{Backoff, DialOptions, ListenOptions, Secret, SessionOptions};
use longshore_upgrade::Upgrades;
use longshore_wire::{ClusterUri, Labels};
use std::path::PathBuf;

/// Everything that a worker needs.
pub struct Options {
    /// Its name, for people.
    pub name: String,
    /// Its data directory, created when it does not exist. Never the one of a control node.
    pub data_dir: PathBuf,
    /// Name of the cluster.
    pub cluster: String,
    /// Its labels.
    pub labels: Labels,
    /// Whether the cluster forgets it some time after it was lost.
    pub ephemeral: bool,
    /// URIs of the control nodes.
    pub discovery: Vec<ClusterUri>,
    /// How names are resolved.
    pub resolver: ResolverOptions,
    /// Where control nodes can dial it. Empty for most workers.
    pub listen: Vec<Listen>,
    /// The secret of its credential.
    pub secret: Secret,
    /// Name of the credential: `worker`, unless the cluster has others.
    pub credential: String,
    /// How control nodes are dialled.
    pub dial: DialOptions,
    /// Runtimes that it offers, as far as this machine has them.
    pub runtimes: Vec<String>,
    /// The users of this machine that a flow may ask for.
    pub users: Vec<String>,
    /// Programs that `longshore exec` may run here; `any` for all, empty for none.
    pub exec: Vec<String>,
    /// TCP ports of this machine to which `longshore forward` may connect.
    pub forward: Vec<u16>,
    /// Directories in which `longshore file` may read and write.
    pub files: Vec<PathBuf>,
    /// Most bytes a second for each download.
    pub download_rate: Option<u64>,
    /// Whether its line is metered: it then speaks less often while it is idle.
    pub metered: bool,
    /// Pings and limits of its sessions.
    pub session: SessionOptions,
    /// Pauses between attempts to reach the cluster.
    pub backoff: Backoff,
    /// Release of the program.
    pub release: String,
    /// Takes new programs.
    pub upgrades: Upgrades,
    /// What happens to the tasks when the worker is stopped.
    pub on_stop: OnStop,
}

/// Where a worker listens, and the address that it publishes.
#[derive(Debug)]
pub struct Listen {
    /// The listener.
    pub options: ListenOptions,
    /// The address that control nodes dial.
    pub advertise: Option<ClusterUri>,
}

/// What happens to the tasks when the worker is stopped on request. When it is killed, they always run on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnStop {
    /// They are stopped, and started again at the worker's next start unless their restart policy is `never`.
    #[default]
    StopTasks,
    /// They run on, and the worker's next start finds them.
    KeepTasks,
}
