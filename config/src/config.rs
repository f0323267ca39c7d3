//! The configuration keys, their types and their defaults. Files are parsed into the same types that `config show`
//! prints.
//!
//! A default that depends on other keys is empty here, and is filled in by the `check` module.

use crate::values::{duration, list, name_servers, ports};
use crate::{Listen, Login, Proxy};
use longshore_wire::Runtime;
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
    /// The `[node]` section: the node's name, roles and data directory.
    pub node: Node,
    pub cluster: Cluster,
    /// The `[auth]` section: the node's credentials.
    pub auth: Auth,
    pub tls: Tls,
    /// The `[proxy]` section: the HTTP or SOCKS proxy for outgoing connections.
    pub proxy: Proxy,
    pub api: Api,
    pub dns: Dns,
    /// The `[control]` section: settings of the control role.
    pub control: Control,
    /// The `[worker]` section: settings of the worker role.
    pub worker: Worker,
    /// The `[limits]` section: limits on a control node's connections and disk use.
    pub limits: Limits,
    /// The `[snapshots]` section: the schedule for saving snapshots.
    pub snapshots: Snapshots,
    /// The `[timers]` section: intervals and timeouts.
    pub timers: Timers,
    /// The `[[listen]]` entries: the addresses on which the node accepts connections from other nodes.
    #[serde(deserialize_with = "list")]
    pub listen: Vec<Listen>,
    /// The `[[login]]` entries: the identity providers whose ID tokens a control node accepts.
    #[serde(deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub login: Vec<Login>,
}

impl Config {
    /// Whether the node has this role.
    pub fn has_role(&self, role: Role) -> bool {
        self.node.roles.contains(&role)
    }

    /// The data directory of a role. On a node with both roles, each has a subdirectory, because each has its own
    /// identity.
    pub fn role_data_dir(&self, role: Role) -> PathBuf {
        if self.node.roles.len() > 1 { self.node.data_dir.join(role.name()) } else { self.node.data_dir.clone() }
    }

    /// Renders all effective values as TOML, with secrets redacted.
    pub fn to_redacted_toml(&self) -> String {
        toml::to_string(self).expect("the configuration is representable in TOML")
    }
}

/// `[node]`: the node's identity and roles.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Node {
    /// A human-readable name. Defaults to the host name.
    pub name: String,
    /// Control, worker or both; never empty.
    #[serde(deserialize_with = "list")]
    pub roles: Vec<Role>,
    /// The directory in which the node stores all its data.
    pub data_dir: PathBuf,
    /// The labels that selectors match against.
    pub labels: Labels,
    /// Whether the cluster removes this worker once it has been lost for `timers.ephemeral_grace`.
    pub ephemeral: bool,
    /// Whether the node accepts `longshore node upgrade`, `node configure` and `node reboot`.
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

/// `[cluster]`: the cluster that the node belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cluster {
    /// The cluster name. Both sides of every handshake must have the same one.
    pub name: String,
    /// The URIs at which to find control nodes. Never empty on a worker without a listener.
    #[serde(deserialize_with = "list")]
    pub discovery: Vec<ClusterUri>,
}

/// `[auth]`: the node's credentials. It holds only paths; the secrets stay in their files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Auth {
    /// The file with the secret for the node's role, or for the control role if the node has both.
    pub secret_file: PathBuf,
    /// The name of the credential that `secret_file` belongs to. Defaults to the name of the role.
    pub credential: String,
    /// The file with the worker's secret on a node with both roles, since a credential is valid for only one role.
    pub worker_secret_file: Option<PathBuf>,
    /// The name of the worker role's credential.
    pub worker_credential: String,
    /// A JSON list of the verifiers that `--bootstrap` adds to the new cluster.
    pub verifiers_file: Option<PathBuf>,
}

impl Auth {
    /// The secret file of the worker role.
    pub fn worker_secret_path(&self) -> &PathBuf {
        self.worker_secret_file.as_ref().unwrap_or(&self.secret_file)
    }
}

/// `[tls]`: certificates and peer verification.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Tls {
    /// The certificate chain (PEM) for this node's listeners. If unset, the node generates a self-signed certificate.
    pub cert_file: Option<PathBuf>,
    /// The private key (PEM) for `cert_file`.
    pub key_file: Option<PathBuf>,
    /// A file whose first line is the password for an encrypted `key_file`.
    pub key_password_file: Option<PathBuf>,
    /// The CA certificates (PEM) for `verify = "ca"`.
    pub ca_file: Option<PathBuf>,
    /// The accepted certificates (PEM) for `verify = "pin"`.
    pub pin_file: Option<PathBuf>,
    /// How to verify a dialed peer, unless its URI overrides this.
    pub verify: TlsVerify,
}

/// `[api]`: the HTTP API of a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Api {
    /// The TCP addresses to listen on, where clients need a token. If empty, only the Unix socket is served.
    #[serde(deserialize_with = "list")]
    pub listen: Vec<SocketAddr>,
    /// The Unix socket for the local CLI. Defaults to `api.sock` in the data directory.
    pub socket: PathBuf,
    /// Whether the TCP addresses use HTTPS, with the certificate from `[tls]`.
    pub tls: ApiTls,
    /// Whether workers may relay calls of the API. Each call needs a token.
    pub through_workers: bool,
}

impl Default for Api {
    fn default() -> Self {
        let listen = vec![([127, 0, 0, 1], 8138).into()];
        Self { listen, socket: PathBuf::new(), tls: ApiTls::default(), through_workers: false }
    }
}

/// Whether the API uses HTTPS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ApiTls {
    /// Plain HTTP.
    #[default]
    Off,
    /// HTTPS.
    On,
}

/// `[dns]`: name resolution.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dns {
    /// The DNS servers to query. If empty, the system's servers are used.
    #[serde(deserialize_with = "name_servers")]
    pub nameservers: Vec<SocketAddr>,
    /// How long each name server may take to answer a query.
    #[serde(with = "duration")]
    pub timeout: Duration,
}

impl Default for Dns {
    fn default() -> Self {
        Self { nameservers: Vec::new(), timeout: Duration::from_secs(3) }
    }
}

/// `[control]`: settings of the control role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Control {
    /// The number of voters in a new cluster. Must be odd.
    pub voters: u32,
    /// Whether the node leaves the cluster when it receives a stop signal.
    pub on_stop: ControlOnStop,
    /// Caps the feature level that this node advertises. Used while a newly upgraded binary is on trial, and by tests
    /// that simulate an old node.
    pub feature_level: Option<u32>,
}

impl Default for Control {
    fn default() -> Self {
        Self { voters: 3, on_stop: ControlOnStop::default(), feature_level: None }
    }
}

/// What a control node does with its membership when it receives a stop signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ControlOnStop {
    /// The node stays a member and returns with the same id.
    #[default]
    Stay,
    /// The node leaves the cluster.
    Leave,
}

/// `[worker]`: settings of the worker role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Worker {
    /// The runtimes to offer, provided that they are available on the machine.
    #[serde(deserialize_with = "list")]
    pub runtimes: Vec<Runtime>,
    /// The local accounts that a flow may run as with `user`.
    #[serde(deserialize_with = "list")]
    pub users: Vec<String>,
    /// What happens to tasks when the worker's process stops.
    pub on_stop: WorkerOnStop,
    /// The commands that `longshore exec` may run on this worker, or `any` to allow all.
    #[serde(deserialize_with = "list")]
    pub exec: Vec<String>,
    /// The TCP ports of this machine to which `longshore forward` may connect.
    #[serde(deserialize_with = "ports")]
    pub forward: Vec<u16>,
    /// Whether `longshore shell` and `longshore task exec` are allowed. They can run any command.
    pub shell: bool,
    /// The maximum number of concurrent connections of each kind: forwarded, to services, and from tasks.
    pub max_connections: u32,
    /// The address at which the other workers of this worker's site connect to its services.
    pub site_listen: Option<SocketAddr>,
    /// The directories in which `longshore file` may read and write.
    #[serde(deserialize_with = "list")]
    pub files: Vec<PathBuf>,
    /// The rate limit in bytes per second for each download of an archive, a file or a binary.
    #[serde(deserialize_with = "crate::values::rate")]
    pub download_rate: Option<u64>,
    /// The limit in bytes on the undelivered records in each app's outbox.
    #[serde(deserialize_with = "crate::values::size")]
    pub outbox: u64,
    /// Whether the link is metered. If so, an idle worker sends less traffic, and its loss is detected later.
    pub metered: bool,
    /// Whether tasks' output is also written to systemd's journal.
    pub journal: bool,
}

impl Worker {
    /// The highest value of `max_connections`.
    pub const MAX_CONNECTIONS: u32 = 16_384;
}

impl Default for Worker {
    fn default() -> Self {
        Self {
            runtimes: vec![Runtime::Exec, Runtime::Troy, Runtime::Docker],
            users: Vec::new(),
            on_stop: WorkerOnStop::default(),
            exec: Vec::new(),
            forward: Vec::new(),
            shell: false,
            max_connections: 1024,
            site_listen: None,
            files: Vec::new(),
            download_rate: None,
            outbox: 1024 * 1024 * 1024,
            metered: false,
            journal: false,
        }
    }
}

/// What happens to tasks when the worker's process stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerOnStop {
    /// Tasks keep running, and the next worker process reattaches to them.
    #[default]
    Keep,
    /// Tasks are stopped.
    Stop,
}

/// `[snapshots]`: snapshots that a control node saves on a schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Snapshots {
    /// The directory in which snapshots are saved. If unset, no snapshots are saved.
    #[serde(rename = "folder")]
    pub dir: Option<PathBuf>,
    /// The interval between snapshots.
    #[serde(with = "duration")]
    pub every: Duration,
    /// How many snapshots to retain.
    pub keep: u32,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self { dir: None, every: Duration::from_secs(3600), keep: 24 }
    }
}

/// `[limits]`: resource limits of a control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// The maximum number of unauthenticated connections.
    pub pending: u32,
    /// The maximum number of unauthenticated connections from one address (IPv6: one /64) that are handled at once.
    pub pending_per_address: u32,
    /// The maximum number of worker and client sessions.
    pub sessions: u32,
    /// Below this many MiB of free space in the data directory, a control node rejects writes and does not lead.
    pub disk_low_mib: u32,
    /// The MiB reserved for streams of workers and clients. Streams between control nodes have the same amount again.
    pub stream_memory_mib: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self { pending: 16_384, pending_per_address: 64, sessions: 50_000, disk_low_mib: 64, stream_memory_mib: 256 }
    }
}

/// `[timers]`: intervals and timeouts. The defaults suit a LAN; some should be longer in a WAN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Timers {
    /// The interval between pings on a session.
    #[serde(with = "duration")]
    pub ping_every: Duration,
    /// A session is considered lost after receiving nothing for this long.
    #[serde(with = "duration")]
    pub session_lost_after: Duration,
    /// The longest round trip that a connection attempt waits for.
    #[serde(with = "duration")]
    pub connect_timeout: Duration,
    /// The initial reconnect backoff.
    #[serde(with = "duration")]
    pub reconnect_min: Duration,
    /// The maximum reconnect backoff.
    #[serde(with = "duration")]
    pub reconnect_max: Duration,
    /// The interval between the Raft leader's heartbeats.
    #[serde(with = "duration")]
    pub heartbeat: Duration,
    /// The minimum election timeout.
    #[serde(with = "duration")]
    pub election_min: Duration,
    /// The maximum election timeout, which is also how long the leader may stay silent.
    #[serde(with = "duration")]
    pub election_max: Duration,
    /// A voter is replaced after being unreachable for this long.
    #[serde(with = "duration")]
    pub voter_grace: Duration,
    /// An ephemeral worker is removed after being lost for this long.
    #[serde(with = "duration")]
    pub ephemeral_grace: Duration,
    /// A new binary must connect within this time, or the upgrade is rolled back.
    #[serde(with = "duration")]
    pub upgrade_grace: Duration,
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
        }
    }
}
