//! The record of a node, and what it registers with.

use longshore_wire::credential::Verifier;
use longshore_wire::peer::Join;
use longshore_wire::task::{NodeState, WantedState};
use longshore_wire::{ClusterUri, Epoch, Generation, Labels, NodeId, RequestId, Role, ShortId, Slot};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A node: control node, worker, or both in one process. Fields in an `Arc` change only when it registers, and are shared by
/// the older copies that the history of events keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Its name. Names are for people and may repeat.
    pub name: String,
    /// Its short id, unique in the cluster.
    pub short_id: ShortId,
    /// Rises with every boot.
    pub generation: Generation,
    /// The boot under which it last registered, by role.
    pub boots: Arc<BTreeMap<Role, RequestId>>,
    /// What it is.
    pub roles: Arc<BTreeSet<Role>>,
    /// What an operator wants it to do (workers).
    pub wanted: WantedState,
    /// How long its tasks may take to end while it is drained, in milliseconds; `None` for the usual time.
    pub grace_ms: Option<u64>,
    /// State as a worker, as last reported; [`NodeState::Launching`] until its owner reports one. `node_state` is what may
    /// be shown.
    pub state: NodeState,
    /// Epoch of the owner that reported `state` and `via` (workers). A newer owner has not reported yet.
    pub reported_epoch: Epoch,
    /// The labels in its configuration (workers).
    pub labels: Arc<Labels>,
    /// The labels that operators have given it. They win over those in its configuration.
    pub set_labels: Arc<Labels>,
    /// The labels `arch` and `os`, as it has reported them (workers). All other labels win over them.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub platform: Arc<Labels>,
    /// Release of its program.
    pub release: String,
    /// The highest feature level that its binary knows; 0 for a worker until it is recorded. See [`Node::known_level`].
    pub level: u32,
    /// The credential with which it registered (workers).
    pub credential: Arc<str>,
    /// Number of the secret with which it registered (workers).
    pub secret: u32,
    /// The secrets that it has made for itself, oldest first (workers).
    pub own_secrets: Arc<[StoredSecret]>,
    /// Whether it is forgotten some time after it was lost (workers).
    pub ephemeral: bool,
    /// Runtimes that it offers (workers).
    pub runtimes: Arc<[String]>,
    /// Where it can be dialled.
    pub addresses: Arc<[ClusterUri]>,
    /// Its session with its owner (workers).
    pub via: Option<Via>,
    /// Another live process that has its node id (workers).
    pub clone: Option<CloneAlarm>,
    /// Set while it gets no leases (workers).
    pub closing: Option<Closing>,
    /// Whether it is connected to the leader (control nodes).
    pub alive: bool,
    /// Unix milliseconds of the last change of `state` or `alive`. For a node that is away: when it was last heard of.
    pub since_ms: u64,
}

impl Node {
    /// A node of which nothing else is known.
    pub(crate) fn new(id: NodeId, name: String) -> Self {
        Self {
            id,
            name,
            short_id: ShortId(0),
            generation: Generation(0),
            boots: Default::default(),
            roles: Default::default(),
            wanted: WantedState::Ready,
            grace_ms: None,
            state: NodeState::Launching,
            reported_epoch: Epoch::default(),
            labels: Default::default(),
            set_labels: Default::default(),
            platform: Default::default(),
            release: String::new(),
            level: 0,
            credential: Default::default(),
            secret: 0,
            own_secrets: Default::default(),
            ephemeral: false,
            runtimes: Default::default(),
            addresses: Default::default(),
            via: None,
            clone: None,
            closing: None,
            alive: false,
            since_ms: 0,
        }
    }

    /// Whether it is a control node.
    pub fn is_control(&self) -> bool {
        self.roles.contains(&Role::Control)
    }

    /// Whether it is a worker.
    pub fn is_worker(&self) -> bool {
        self.roles.contains(&Role::Worker)
    }

    /// A label's value, `None` for a flag; `None` without the label. `name` is that of an item, or `item;key`.
    pub fn label(&self, name: &str) -> Option<Option<&str>> {
        self.set_labels.get(name).or_else(|| self.labels.get(name)).or_else(|| self.platform.get(name))
    }

    /// Whether its tasks are being ended: it has told them so.
    pub fn is_draining(&self) -> bool {
        self.wanted == WantedState::Drained && matches!(self.state, NodeState::Stopping | NodeState::Stopped)
    }

    /// Whether it has no session with its owner (workers).
    pub fn is_away(&self) -> bool {
        matches!(self.state, NodeState::Launching | NodeState::NotConnected)
    }

    /// Whether it takes new tasks.
    pub(crate) fn takes_tasks(&self) -> bool {
        self.state == NodeState::Ready && self.wanted == WantedState::Ready
    }

    /// The slot of the ring that it hashes to.
    pub fn slot(&self) -> Slot {
        self.id.slot()
    }

    /// The boot under which it last registered in `role`.
    pub fn boot(&self, role: Role) -> Option<RequestId> {
        self.boots.get(&role).copied()
    }
}

/// A worker is not connected, and the leader waits for the end of its leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closing {
    /// Tells this closing from earlier ones.
    pub revision: u64,
    /// When the wait ends, in Unix milliseconds. Only for people: each leader measures the time itself.
    pub until_ms: u64,
}

/// How a worker is connected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Via {
    /// The session's transport.
    pub transport: String,
    /// The worker's address as its owner sees it.
    pub remote: Option<String>,
}

/// A second live process with a worker's node id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneAlarm {
    /// Its boot.
    pub boot: RequestId,
    /// Where it comes from, as the owner sees it.
    pub remote: Option<String>,
}

/// A control node as it registers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlNode {
    /// Who.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Random per process start: a change raises the generation.
    pub boot: RequestId,
    /// Where others can dial it.
    pub addresses: Vec<ClusterUri>,
    /// Release of its program.
    pub release: String,
    /// The highest feature level that its program knows.
    pub level: u32,
}

impl From<Join> for ControlNode {
    fn from(joiner: Join) -> Self {
        let Join { node, name, boot, addresses, release, level } = joiner;
        Self { node, name, boot, addresses, release, level }
    }
}

/// A worker as it registers.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WorkerNode {
    /// Who.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Random per process start: a change raises the generation.
    pub boot: RequestId,
    /// Its labels.
    pub labels: Labels,
    /// Release of its program.
    pub release: String,
    /// Runtimes that it offers.
    pub runtimes: Vec<String>,
    /// Where it can be dialled; empty for a worker without listening port.
    pub addresses: Vec<ClusterUri>,
    /// The credential that it has used.
    pub credential: String,
    /// Number of the secret that it has used.
    #[serde(default)]
    pub secret: u32,
    /// Whether it is forgotten some time after it was lost.
    pub ephemeral: bool,
}

/// One secret of a credential, as far as the control side knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSecret {
    /// Its number; never used twice within a credential.
    pub number: u32,
    /// What checks it.
    pub verifier: Verifier,
    /// When it was added, in Unix milliseconds.
    pub created_ms: u64,
    /// When it was retired, in Unix milliseconds.
    pub retired_ms: Option<u64>,
}
