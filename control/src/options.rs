//! The options of a control node: plain, validated values, into which the program turns its configuration.
//!
//! They do not change while the node runs. What may change is part of the replicated state.

use longshore_discovery::ResolverOptions;
use longshore_transport::{DialOptions, ListenOptions, Secret, ServerTls, SessionOptions};
use longshore_upgrade::Upgrades;
use longshore_wire::credential::Verifier;
use longshore_wire::{ClusterUri, Transport};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// What a control node needs at its start.
#[derive(Debug)]
pub struct Options {
    /// The node's name, for people.
    pub node_name: String,
    /// Directory of its identity, log, snapshots and archives; made when absent.
    pub data_dir: PathBuf,
    /// Name of the cluster.
    pub cluster: String,
    /// Founds a new cluster, unless this node has data or there is one already.
    pub bootstrap: Option<Bootstrap>,
    /// Where the other control nodes are found.
    pub discovery: Vec<ClusterUri>,
    /// How names are resolved.
    pub resolver: ResolverOptions,
    /// The control nodes' common secret.
    pub secret: Secret,
    /// Name of the credential that the secret belongs to; `control` unless the cluster has others.
    pub credential: String,
    /// Where workers and other control nodes dial in.
    pub listen: Vec<Listen>,
    /// How others are dialled.
    pub dial: DialOptions,
    /// Where the HTTP API listens.
    pub api: Vec<ApiListen>,
    /// The certificate of the API's TCP addresses; without one they speak plain HTTP.
    pub api_tls: Option<ServerTls>,
    /// Most sessions of workers and clients at a time.
    pub max_sessions: usize,
    /// Deadlines and graces.
    pub timers: Timers,
    /// Release of the program, for people.
    pub release: String,
    /// The highest feature level that the node says it knows; `None` for all that the program knows. Less for a program
    /// on trial, and for tests, which need an old control node.
    pub feature_level: Option<u32>,
    /// With fewer free bytes on the disk of the data directory the node takes no writes and does not lead; 0 = no limit.
    pub disk_low: u64,
    /// Snapshots that are saved at regular times.
    pub snapshots: Option<Scheduled>,
    /// Takes new programs.
    pub upgrades: Upgrades,
}

/// What a new cluster starts with.
#[derive(Debug)]
pub struct Bootstrap {
    /// The credentials that it accepts.
    pub verifiers: Vec<Verifier>,
    /// How many control nodes shall vote; odd.
    pub voters: u32,
    /// Found it even if there may be one that does not answer.
    pub force: bool,
}

/// One listening address of the session protocol.
#[derive(Debug)]
pub struct Listen {
    /// Where to bind and what to speak.
    pub options: ListenOptions,
    /// The address that others dial; `None` = the bound address.
    pub advertise: Option<ClusterUri>,
}

/// The address that others dial when none is configured; `None` for a wildcard address, which nobody can dial.
pub(crate) fn advertised(transport: Transport, local: SocketAddr, path: String) -> Option<ClusterUri> {
    if local.ip().is_unspecified() {
        tracing::warn!(%local, "this listener has no `advertise`: workers can reach this node only through discovery or a tunnel");
        return None;
    }
    Some(ClusterUri {
        host: local.ip().to_string(),
        port: Some(local.port()),
        transport: Some(transport),
        path: transport.is_websocket().then_some(path),
        tls_verify: None,
    })
}

/// One listening address of the HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApiListen {
    /// HTTP or HTTPS over TCP; callers need a token.
    Tcp(SocketAddr),
    /// A Unix socket that only its owner may open (mode 0600).
    Unix(PathBuf),
}

/// Deadlines and graces of a control node.
#[derive(Debug, Clone)]
pub struct Timers {
    /// Heartbeat of the Raft leader.
    pub heartbeat: Duration,
    /// Shortest random pause before a follower that misses the leader stands for election.
    pub election_min: Duration,
    /// Longest such pause; and the silence after which a leader is missed.
    pub election_max: Duration,
    /// A control node without session for this long loses its workers to other nodes.
    pub ring_grace: Duration,
    /// A voter without session for this long is replaced by a healthy learner.
    pub voter_grace: Duration,
    /// A worker that has not attached to a new owner within this time is reported as not connected.
    pub attach_grace: Duration,
    /// An ephemeral worker that was lost for this long is forgotten.
    pub ephemeral_grace: Duration,
    /// Pings of the sessions.
    pub session: SessionOptions,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(200),
            election_max: Duration::from_millis(500),
            ring_grace: Duration::from_secs(2),
            voter_grace: Duration::from_secs(10),
            attach_grace: Duration::from_secs(15),
            ephemeral_grace: Duration::from_secs(600),
            session: SessionOptions::default(),
        }
    }
}

/// When and where snapshots are saved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scheduled {
    /// The directory, made when absent.
    pub folder: PathBuf,
    /// Time between two snapshots.
    pub every: Duration,
    /// How many are kept.
    pub keep: usize,
}
