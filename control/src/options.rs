//! The options of a control node: plain, validated values that the binary derives from its configuration.
//!
//! They are fixed while the node runs. Settings that can change at run time are part of the replicated state.

use crate::login::Providers;
use longshore_discovery::ResolverOptions;
use longshore_transport::{DialOptions, ListenOptions, Secret, ServerTls, SessionOptions};
use longshore_upgrade::Upgrader;
use longshore_wire::credential::Verifier;
use longshore_wire::{ClusterUri, Transport};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The options for starting a control node.
#[derive(Debug)]
pub struct Options {
    /// The node's human-readable name.
    pub node_name: String,
    /// The directory for the node's identity, log, snapshots and archives. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// The name of the cluster.
    pub cluster: String,
    /// If set, bootstraps a new cluster, unless this node has data or a cluster already exists.
    pub bootstrap: Option<Bootstrap>,
    /// The URIs at which the other control nodes are discovered.
    pub discovery: Vec<ClusterUri>,
    /// DNS resolver settings.
    pub resolver: ResolverOptions,
    /// The secret that the control nodes share.
    pub secret: Secret,
    /// The name of the credential that `secret` belongs to. It is `control` unless the cluster has other control
    /// credentials.
    pub credential: String,
    /// The listeners for workers and other control nodes.
    pub listen: Vec<Listen>,
    /// Settings for outgoing connections.
    pub dial: DialOptions,
    /// The listeners of the HTTP API.
    pub api: Vec<ApiListen>,
    /// The certificate for the API's TCP listeners. Without one, they use plain HTTP.
    pub api_tls: Option<ServerTls>,
    /// Whether workers may relay connections to the API.
    pub api_through_workers: bool,
    /// The identity providers whose ID tokens the API accepts.
    pub login: Providers,
    /// Maximum number of concurrent sessions with workers and clients.
    pub max_sessions: usize,
    /// Raft election timeouts, failover grace periods and session timeouts.
    pub timers: Timers,
    /// The human-readable release of this binary.
    pub release: String,
    /// The highest feature level that the node advertises; `None` for the highest that the binary supports. It is lower
    /// during an upgrade trial, and in tests that simulate an old control node.
    pub feature_level: Option<u32>,
    /// If the data directory's disk has fewer free bytes than this, the node rejects writes and gives up leadership. 0
    /// disables the check.
    pub min_free_disk_bytes: u64,
    /// The schedule for periodic snapshots, if any.
    pub snapshots: Option<SnapshotOptions>,
    /// Receives, stages and starts new Longshore binaries when this node is upgraded.
    pub upgrades: Upgrader,
}

/// The initial settings of a new cluster.
#[derive(Debug)]
pub struct Bootstrap {
    /// The verifiers of the credentials that the cluster accepts.
    pub verifiers: Vec<Verifier>,
    /// The desired number of voters. Must be odd.
    pub voters: u32,
    /// Bootstrap even if a cluster may exist at an address that does not respond.
    pub force: bool,
}

/// A listener for the session protocol.
#[derive(Debug)]
pub struct Listen {
    /// The bind address and the transport.
    pub options: ListenOptions,
    /// The address that other nodes dial. Defaults to the bound address.
    pub advertise: Option<ClusterUri>,
}

/// Returns the address to advertise if none is configured. Returns `None` for a wildcard address, which cannot be
/// dialed.
pub(crate) fn default_advertise_uri(transport: Transport, local: SocketAddr, path: String) -> Option<ClusterUri> {
    if local.ip().is_unspecified() {
        tracing::warn!(
            %local,
            "this listener has no `advertise`: workers can reach this node only through discovery or a tunnel"
        );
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

/// A listening address of the HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApiListen {
    /// HTTP or HTTPS over TCP. Clients need a token.
    Tcp(SocketAddr),
    /// A Unix socket that only its file owner can open (mode 0600).
    Unix(PathBuf),
}

/// Timeouts and grace periods of a control node.
#[derive(Debug, Clone)]
pub struct Timers {
    /// The Raft leader's heartbeat interval.
    pub heartbeat: Duration,
    /// Lower bound of the random delay before a follower that has lost its leader starts an election.
    pub election_min: Duration,
    /// Upper bound of the random delay before a follower starts an election. A leader that is silent for this long is
    /// considered lost.
    pub election_max: Duration,
    /// A control node that has no session for this long loses its workers to other nodes.
    pub ring_grace: Duration,
    /// A voter that has no session for this long is replaced by a healthy learner.
    pub voter_grace: Duration,
    /// A worker that has not attached to a new owner within this time is reported as not connected.
    pub attach_grace: Duration,
    /// An ephemeral worker that has been disconnected for this long is removed.
    pub ephemeral_grace: Duration,
    /// Ping intervals and limits of sessions.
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

/// The schedule for saving periodic snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// The directory for the snapshots. It is created if it does not exist.
    pub dir: PathBuf,
    /// The time between two scheduled snapshots.
    pub interval: Duration,
    /// The number of snapshots to retain.
    pub keep: usize,
}
