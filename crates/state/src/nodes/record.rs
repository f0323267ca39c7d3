//! Node records, and the data with which nodes register.

use longshore_wire::Runtime;
use longshore_wire::credential::Verifier;
use longshore_wire::peer::Join;
use longshore_wire::resources::Resources;
use longshore_wire::task::{DesiredNodeState, NodeState};
use longshore_wire::{ClusterUri, Epoch, Generation, Labels, NodeId, RequestId, Role, ShortId, Slot};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A control node, a worker, or both in one process. The fields in an `Arc` rarely change, and are shared with the
/// older copies that the history of membership events retains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    /// Not unique: the two roles of a machine share one, and so may workers that describe themselves.
    pub name: String,
    /// Unique among the cluster's current nodes.
    pub short_id: ShortId,
    /// Increases each time the node restarts.
    pub generation: Generation,
    /// The boot id under which the node last registered, by role.
    pub boots: Arc<BTreeMap<Role, RequestId>>,
    pub roles: Arc<BTreeSet<Role>>,
    /// The state that an operator has requested (workers).
    #[serde(rename = "wanted")]
    pub desired_state: DesiredNodeState,
    /// How long tasks may take to stop while the worker is drained, in milliseconds; `None` for the default.
    pub grace_ms: Option<u64>,
    /// The worker's last reported state; [`NodeState::Launching`] until its owner reports one. For display, use
    /// `node_state` instead.
    pub state: NodeState,
    /// The epoch of the owner that reported `state` and `via` (workers). If the epoch of the worker's ring slot is
    /// higher, its new owner has not reported yet.
    pub reported_epoch: Epoch,
    /// The labels that the cluster has accepted from the node's own configuration (workers). Empty in strict mode.
    pub labels: Arc<Labels>,
    /// The labels in the node's own configuration, if they differ from `labels` (workers). Nothing may select by them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignored_labels: Option<Arc<Labels>>,
    /// The name in the node's own configuration, if the cluster has not accepted it (workers).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignored_name: Option<Arc<str>>,
    /// Whether the cluster ignores that the node is configured as ephemeral (workers).
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub is_ephemeral_ignored: bool,
    /// The labels that operators have set. They override those from the configuration.
    pub set_labels: Arc<Labels>,
    /// The reported labels `arch` and `os` (workers). All other labels override them.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub platform: Arc<Labels>,
    /// The machine's memory and CPUs, as last reported (workers).
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub capacity: Resources,
    /// The release of the node's binary.
    pub release: String,
    /// The highest feature level that the binary supports; 0 for a worker until it is recorded. See
    /// [`Node::supported_level`].
    pub level: u32,
    /// The credential with which the node registered (workers).
    pub credential: Arc<str>,
    /// The number of the secret with which the node registered (workers).
    pub secret: u32,
    /// The secrets that the node has generated for itself, oldest first (workers).
    pub own_secrets: Arc<[StoredSecret]>,
    /// Whether the node is removed automatically some time after it disconnects (workers).
    pub ephemeral: bool,
    /// The runtimes that the node offers (workers).
    pub runtimes: Arc<[Runtime]>,
    /// The allowed runtimes that the machine lacks. One that is in `runtimes` too keeps its tasks without a lease.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub missing_runtimes: Arc<[Runtime]>,
    /// The addresses at which the node accepts connections.
    pub addresses: Arc<[ClusterUri]>,
    /// The addresses at which the node accepts the other workers of its site; empty if it does not (workers).
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub site_addresses: Arc<[ClusterUri]>,
    /// The session with the control node that manages this worker, if there is one.
    pub via: Option<ConnectionInfo>,
    /// Another running process that uses the same node id (workers).
    pub clone: Option<CloneAlarm>,
    /// Set while the worker is disconnected and is granted no new leases, so that its existing ones expire.
    pub closing: Option<Closing>,
    /// Whether the node is connected to the leader (control nodes).
    pub alive: bool,
    /// When `state` or `alive` last changed, in Unix milliseconds. For a disconnected node, when it was last seen.
    pub since_ms: u64,
}

impl Node {
    /// Creates a record with default values for everything but the id and name.
    pub(crate) fn new(id: NodeId, name: String) -> Self {
        Self {
            id,
            name,
            short_id: ShortId(0),
            generation: Generation(0),
            boots: Default::default(),
            roles: Default::default(),
            desired_state: DesiredNodeState::Ready,
            grace_ms: None,
            state: NodeState::Launching,
            reported_epoch: Epoch::default(),
            labels: Default::default(),
            ignored_labels: None,
            is_ephemeral_ignored: false,
            ignored_name: None,
            set_labels: Default::default(),
            platform: Default::default(),
            capacity: Resources::default(),
            release: String::new(),
            level: 0,
            credential: Default::default(),
            secret: 0,
            own_secrets: Default::default(),
            ephemeral: false,
            runtimes: Default::default(),
            missing_runtimes: Default::default(),
            addresses: Default::default(),
            site_addresses: Default::default(),
            via: None,
            clone: None,
            closing: None,
            alive: false,
            since_ms: 0,
        }
    }

    pub fn is_control(&self) -> bool {
        self.roles.contains(&Role::Control)
    }

    pub fn is_worker(&self) -> bool {
        self.roles.contains(&Role::Worker)
    }

    /// Looks up a label by `item` or `item;key`. Returns `None` if it is absent, and `Some(None)` if it has no value.
    pub fn label(&self, name: &str) -> Option<Option<&str>> {
        self.set_labels.get(name).or_else(|| self.labels.get(name)).or_else(|| self.platform.get(name))
    }

    /// Every name that [`Node::label`] finds, with its value. If a name occurs twice, the first one counts.
    pub(crate) fn label_pairs(&self) -> Vec<(String, Option<&str>)> {
        [&self.set_labels, &self.labels, &self.platform].into_iter().flat_map(|labels| labels.pairs()).collect()
    }

    /// Lists the configured labels, overridden by those that the cluster has set.
    pub fn format_labels(&self) -> String {
        self.merged_labels().to_string()
    }

    pub fn merged_labels(&self) -> Labels {
        self.labels.merged(&self.set_labels, &[])
    }

    /// The worker's group under `--per label`. Its own labels do not count, or it could claim another site's task.
    pub fn group(&self, label: &str) -> Option<&str> {
        self.set_labels.get(label).flatten()
    }

    /// Whether the worker is drained and has started to stop its tasks.
    pub fn is_draining(&self) -> bool {
        self.desired_state == DesiredNodeState::Drained
            && matches!(self.state, NodeState::Stopping | NodeState::Stopped)
    }

    /// Whether the worker has no session with the control node that manages it.
    pub fn is_disconnected(&self) -> bool {
        matches!(self.state, NodeState::Launching | NodeState::NotConnected)
    }

    /// Whether a task that needs this runtime could start on the worker.
    pub fn has_runtime(&self, runtime: &Runtime) -> bool {
        self.runtimes.contains(runtime) && !self.missing_runtimes.contains(runtime)
    }

    /// Whether the worker is connected, and neither on standby nor drained.
    pub(crate) fn is_ready(&self) -> bool {
        self.state == NodeState::Ready && self.desired_state == DesiredNodeState::Ready
    }

    /// The hash ring slot that the node's id hashes to. A worker's slot determines which control node manages it.
    pub fn slot(&self) -> Slot {
        self.id.slot()
    }

    /// The boot id under which the node last registered in `role`.
    pub fn boot(&self, role: Role) -> Option<RequestId> {
        self.boots.get(&role).copied()
    }
}

/// The phase in which a worker is disconnected and the leader is waiting for its leases to expire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closing {
    /// The revision at which the wait started, which distinguishes it from earlier waits for the same worker.
    pub revision: u64,
    /// When the wait is over, in Unix milliseconds. For display only, since each leader measures the time itself.
    pub until_ms: u64,
}

/// How a worker is connected to the control node that manages it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionInfo {
    /// The name of the session's transport protocol.
    pub transport: String,
    /// The worker's address as the control node that manages it sees it.
    pub remote: Option<String>,
}

/// A second running process that uses a worker's node id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneAlarm {
    /// The other process's boot id.
    pub boot: RequestId,
    /// The other process's address as the worker's control node sees it.
    pub remote: Option<String>,
}

/// The data with which a control node registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlNode {
    pub node: NodeId,
    pub name: String,
    /// Random for each process start. A new value increases the node's generation.
    pub boot: RequestId,
    /// The addresses at which the node accepts connections.
    pub addresses: Vec<ClusterUri>,
    /// The release of the node's binary.
    pub release: String,
    /// The highest feature level that the binary supports.
    pub level: u32,
}

impl From<Join> for ControlNode {
    fn from(joiner: Join) -> Self {
        let Join { node, name, boot, addresses, release, level } = joiner;
        Self { node, name, boot, addresses, release, level }
    }
}

/// The data with which a worker registers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WorkerNode {
    pub node: NodeId,
    pub name: String,
    /// Random for each process start. A new value increases the node's generation.
    pub boot: RequestId,
    /// The labels from the worker's configuration.
    pub labels: Labels,
    /// The release of the worker's binary.
    pub release: String,
    /// The runtimes that the worker offers.
    pub runtimes: Vec<Runtime>,
    /// See [`Node::missing_runtimes`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_runtimes: Vec<Runtime>,
    /// The addresses at which the worker accepts connections; empty if it does not listen.
    pub addresses: Vec<ClusterUri>,
    /// The credential with which the worker authenticated.
    pub credential: String,
    /// The number of the secret with which the worker authenticated.
    #[serde(default)]
    pub secret: u32,
    /// Whether the worker is removed automatically some time after it disconnects.
    pub ephemeral: bool,
}

/// What the cluster accepts of a worker's description of itself. The fields are those of [`Node`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) labels: Labels,
    pub(crate) ignored_name: Option<Arc<str>>,
    pub(crate) ignored_labels: Option<Labels>,
    pub(crate) ephemeral: bool,
    pub(crate) is_ephemeral_ignored: bool,
}

/// One secret of a credential, as the control nodes store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSecret {
    /// The secret's sequence number, which is never reused within a credential.
    pub number: u32,
    /// The data that checks a peer's proof of the secret. The secret itself is not stored.
    pub verifier: Verifier,
    /// Creation time in Unix milliseconds.
    pub created_ms: u64,
    /// Retirement time in Unix milliseconds.
    pub retired_ms: Option<u64>,
}
