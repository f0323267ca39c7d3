//! The keys, their types and their defaults. A file is read into the same types that `config show` prints.
//!
//! A default that depends on other keys is empty here; `check` fills it in.

use crate::values::{duration, list, name_servers, ports};
use crate::{Listen, Proxy};
use longshore_wire::uri::TlsVerify;
use longshore_wire::{ClusterUri, Labels, Role};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The configuration of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// `[node]`
    pub node: Node,
    /// `[cluster]`
    pub cluster: Cluster,
    /// `[auth]`
    pub auth: Auth,
    /// `[tls]`
    pub tls: Tls,
    /// `[proxy]`
    pub proxy: Proxy,
    /// `[api]`
    pub api: Api,
    /// `[dns]`
    pub dns: Dns,
    /// `[control]`
    pub control: Control,
    /// `[worker]`
    pub worker: Worker,
    /// `[limits]`
    pub limits: Limits,
    /// `[snapshots]`
    pub snapshots: Snapshots,
    /// `[timers]`
    pub timers: Timers,
    /// `[[listen]]`
    #[serde(deserialize_with = "list")]
    pub listen: Vec<Listen>,
}

impl Config {
    /// Whether the node has this role.
    pub fn has_role(&self, role: Role) -> bool {
        self.node.roles.contains(&role)
    }

    /// All effective values as TOML, secrets redacted.
    pub fn show(&self) -> String {
        toml::to_string(self).expect("every value is of a kind that TOML has")
    }
}

/// Who this node is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Node {
    /// For people; default: the host name.
    pub name: String,
    /// Control, worker or both; never empty.
    #[serde(deserialize_with = "list")]
    pub roles: Vec<Role>,
    /// Directory of everything that this node keeps.
    pub data_dir: PathBuf,
    /// What selectors choose by.
    pub labels: Labels,
    /// Whether the cluster forgets this worker some time after it was lost.
    pub ephemeral: bool,
    /// Whether `longshore node upgrade` may replace its program.
    pub upgrade: bool,
}

impl Default for Node {
    fn default() -> Self {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self {
            name: host,
            roles: Vec::new(),
            data_dir: "/var/lib/longshore".into(),
            labels: Labels::default(),
            ephemeral: false,
            upgrade: true,
        }
    }
}

/// Which cluster it belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cluster {
    /// Compared in every handshake.
    pub name: String,
    /// Where to look for control nodes. Never empty on a worker that does not listen.
    #[serde(deserialize_with = "list")]
    pub discovery: Vec<ClusterUri>,
}

/// How it proves itself. Only paths: the secrets stay in their files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Auth {
    /// The secret of the node's role; of the control role if it has both.
    pub secret_file: PathBuf,
    /// Name of the credential that `secret_file` belongs to; default: the role's name.
    pub credential: String,
    /// The worker's secret on a node with both roles, because a credential is for one role.
    pub worker_secret_file: Option<PathBuf>,
    /// Name of the worker role's credential.
    pub worker_credential: String,
    /// JSON list of verifiers that `--bootstrap` puts into the new cluster.
    pub verifiers_file: Option<PathBuf>,
}

impl Auth {
    /// The secret file of the worker role.
    pub fn worker_secret(&self) -> &PathBuf {
        self.worker_secret_file.as_ref().unwrap_or(&self.secret_file)
    }
}

/// Certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// Certificate chain (PEM) of this node's listeners; without it the node makes its own.
    pub cert_file: Option<PathBuf>,
    /// Its key (PEM).
    pub key_file: Option<PathBuf>,
    /// A file whose first line is the password, if that key is encrypted.
    pub key_password_file: Option<PathBuf>,
    /// Roots (PEM) for `verify = "ca"`.
    pub ca_file: Option<PathBuf>,
    /// The accepted certificates (PEM) for `verify = "pin"`.
    pub pin_file: Option<PathBuf>,
    /// How a dialled peer is verified, unless its URI says otherwise.
    pub verify: TlsVerify,
}

/// The HTTP API of a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Api {
    /// Addresses whose callers need a token; empty for the Unix socket only.
    #[serde(deserialize_with = "list")]
    pub listen: Vec<SocketAddr>,
    /// The Unix socket of the local command line; default: `api.sock` in the data directory.
    pub socket: PathBuf,
    /// Whether the addresses speak HTTPS, with the listeners' certificate.
    pub tls: ApiTls,
    /// Accepted and ignored: TCP always needs a token.
    pub loopback: Option<String>,
}

impl Default for Api {
    fn default() -> Self {
        let listen = vec![([127, 0, 0, 1], 8138).into()];
        Self { listen, socket: PathBuf::new(), tls: ApiTls::default(), loopback: None }
    }
}

/// Whether the API speaks HTTPS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ApiTls {
    /// Plain HTTP.
    #[default]
    Off,
    /// HTTPS.
    On,
}

/// How names are resolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dns {
    /// DNS servers; empty for those of the system.
    #[serde(deserialize_with = "name_servers")]
    pub nameservers: Vec<SocketAddr>,
    /// For one question.
    #[serde(with = "duration")]
    pub timeout: Duration,
}

impl Default for Dns {
    fn default() -> Self {
        Self { nameservers: Vec::new(), timeout: Duration::from_secs(3) }
    }
}

/// The control role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Control {
    /// How many control nodes vote in a new cluster; odd.
    pub voters: u32,
    /// What a signal to stop means for the node's membership.
    pub on_stop: Parting,
    /// The highest feature level that this node says it knows. For a program that is on trial, and for tests, which need an old node.
    pub feature_level: Option<u32>,
}

impl Default for Control {
    fn default() -> Self {
        Self { voters: 3, on_stop: Parting::default(), feature_level: None }
    }
}

/// What a signal to stop means for a control node's membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Parting {
    /// It stays a member and comes back as the same node.
    #[default]
    Stay,
    /// It leaves the cluster.
    Leave,
}

/// The worker role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Worker {
    /// The runtimes that it offers, as far as the machine has them.
    #[serde(deserialize_with = "list")]
    pub runtimes: Vec<String>,
    /// The users of this machine that a flow may ask for with `user`.
    #[serde(deserialize_with = "list")]
    pub users: Vec<String>,
    /// What happens to tasks when the worker's process stops.
    pub on_stop: OnStop,
    /// The programs that `longshore exec` may run here; `any` for all.
    #[serde(deserialize_with = "list")]
    pub exec: Vec<String>,
    /// The TCP ports of this machine to which `longshore forward` may connect.
    #[serde(deserialize_with = "ports")]
    pub forward: Vec<u16>,
    /// The directories in which `longshore file` may read and write.
    #[serde(deserialize_with = "list")]
    pub files: Vec<PathBuf>,
    /// Most bytes a second for each download of an archive, a file or a binary.
    #[serde(deserialize_with = "crate::values::rate")]
    pub download_rate: Option<u64>,
    /// The line is metered: an idle worker speaks less often, and its loss is noticed later.
    pub metered: bool,
}

impl Default for Worker {
    fn default() -> Self {
        let (runtimes, on_stop) = (["exec", "troy", "docker"].map(str::to_owned).into(), OnStop::default());
        Self {
            runtimes,
            users: Vec::new(),
            on_stop,
            exec: Vec::new(),
            forward: Vec::new(),
            files: Vec::new(),
            download_rate: None,
            metered: false,
        }
    }
}

/// What happens to tasks when the worker's process stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnStop {
    /// They run on, and the next process finds them again.
    #[default]
    Keep,
    /// They are stopped.
    Stop,
}

/// Snapshots that a control node saves on a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Snapshots {
    /// Where to save them; without it none are saved.
    pub folder: Option<PathBuf>,
    /// Time between two.
    #[serde(with = "duration")]
    pub every: Duration,
    /// How many are kept.
    pub keep: u32,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self { folder: None, every: Duration::from_secs(3600), keep: 24 }
    }
}

/// Limits of what others can use on a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Connections that have not proven themselves yet, in all.
    pub pending: u32,
    /// Such connections from one address (IPv6: from one /64) that are handled at once.
    pub pending_per_address: u32,
    /// Sessions of workers and clients.
    pub sessions: u32,
    /// With fewer MiB free in the data directory, a control node takes no writes and does not lead.
    pub disk_low_mib: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self { pending: 16_384, pending_per_address: 64, sessions: 50_000, disk_low_mib: 64 }
    }
}

/// Times for a LAN; some should be longer in a WAN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timers {
    /// Between two pings of a session.
    #[serde(with = "duration")]
    pub ping_every: Duration,
    /// A session is lost after this time without a byte.
    #[serde(with = "duration")]
    pub session_lost_after: Duration,
    /// For one dial.
    #[serde(with = "duration")]
    pub connect_timeout: Duration,
    /// Pause before the first new attempt to connect.
    #[serde(with = "duration")]
    pub reconnect_min: Duration,
    /// Longest pause between attempts.
    #[serde(with = "duration")]
    pub reconnect_max: Duration,
    /// Between two heartbeats of the leader.
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    /// Shortest wait of a follower before it stands for election.
    #[serde(with = "duration")]
    pub election_min: Duration,
    /// Longest such wait; also, how long the leader may be silent.
    #[serde(with = "duration")]
    pub election_max: Duration,
    /// A voter is replaced when it was away for this time.
    #[serde(with = "duration")]
    pub voter_grace: Duration,
    /// An ephemeral worker is forgotten when it was lost for this time.
    #[serde(with = "duration")]
    pub ephemeral_grace: Duration,
    /// A new program must be connected within this time, or the old one returns.
    #[serde(with = "duration")]
    pub upgrade_grace: Duration,
    /// Accepted and ignored: `session_lost_after` alone ends a silent session.
    pub ping_deadline: Option<String>,
}

impl Default for Timers {
    fn default() -> Self {
        let millis = Duration::from_millis;
        Self {
            ping_every: millis(5000),
            session_lost_after: millis(10_000),
            connect_timeout: millis(5000),
            reconnect_min: millis(200),
            reconnect_max: millis(10_000),
            heartbeat: millis(100),
            election_min: millis(200),
            election_max: millis(500),
            voter_grace: millis(10_000),
            ephemeral_grace: millis(600_000),
            upgrade_grace: millis(120_000),
            ping_deadline: None,
        }
    }
}
