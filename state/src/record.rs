//! The records of the state, as readers see them.

use crate::credentials::StoredSecret;
use crate::data::AppRemoval;
use crate::restore::LostHistory;
use crate::rollout::{Rollout, VersionWarning};
use crate::spec::{On, WhenLost};
use longshore_wire::app::Manifest;
use longshore_wire::task::{NodeState, WantedState};
use longshore_wire::{
    ClusterId, ClusterUri, Digest, Epoch, Generation, Labels, NodeId, RequestId, Role, ShortId, Slot,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The cluster itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Its id.
    pub id: ClusterId,
    /// Its name.
    pub name: String,
    /// How many voters it should have.
    pub voters_wanted: u32,
    /// When it was founded, in Unix milliseconds.
    pub founded_ms: u64,
    /// How many bytes of keys and values the key-value store may hold; `None` for the default.
    pub kv_quota: Option<u64>,
    /// How many writes to it the whole cluster accepts in a second; `None` for no limit.
    pub kv_write_limit: Option<u32>,
    /// How many workers may register with one credential; `None` for the default.
    pub worker_limit: Option<u32>,
    /// The feature level in force: no command in the log needs a higher one.
    pub level: u32,
    /// A release that knows this level.
    pub level_release: String,
    /// The control nodes from before a recovery. Their log could overwrite what was written since.
    pub replaced: BTreeSet<NodeId>,
    /// Set from a restore until the leases of the old control group have expired.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lease_wait: bool,
    /// Set by a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_history: Option<LostHistory>,
    /// The apps that were removed last, the newest first.
    pub removed_apps: Vec<String>,
    /// The last removals of apps, oldest first, with the fate of their data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removals: Vec<AppRemoval>,
}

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
    /// State as a worker, as last reported; [`NodeState::Launching`] until its owner reports one. [`State::node_state`] is what may
    /// be shown.
    ///
    /// [`State::node_state`]: crate::State::node_state
    pub state: NodeState,
    /// Epoch of the owner that reported `state` and `via` (workers). A newer owner has not reported yet.
    pub reported_epoch: Epoch,
    /// The labels in its configuration (workers).
    pub labels: Arc<Labels>,
    /// The labels that operators have given it. They win over those in its configuration.
    pub set_labels: Arc<Labels>,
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
        self.set_labels.get(name).or_else(|| self.labels.get(name))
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

/// An app with all its versions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct App {
    /// Its name.
    pub name: String,
    /// The versions by number. Never empty.
    pub versions: BTreeMap<u32, AppVersion>,
}

impl App {
    /// The newest version.
    pub fn newest(&self) -> Option<&AppVersion> {
        self.versions.values().next_back()
    }
}

/// One version of an app.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppVersion {
    /// Its number, from 1.
    pub version: u32,
    /// What the archive says of itself.
    pub manifest: Arc<Manifest>,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// Bytes of the archive.
    pub size: u64,
    /// When it was installed, in Unix milliseconds.
    pub installed_ms: u64,
    /// Set when it has failed in an upgrade or was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<VersionWarning>,
}

/// What an operator wants of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Wanted {
    /// Its tasks run.
    Running,
    /// Its tasks are held.
    Paused,
    /// It has no tasks.
    Stopped,
}

impl Wanted {
    /// The name that scripts see.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }
}

/// A flow started with arguments.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Instance {
    /// Its name.
    pub name: String,
    /// Log index at which it was started; another start under the same name gets a higher one.
    pub revision: u64,
    /// The app.
    pub app: String,
    /// The app's version, which new tasks get. It changes when an upgrade has succeeded.
    pub version: u32,
    /// The version before that.
    pub previous: Option<u32>,
    /// The last upgrade.
    pub rollout: Option<Rollout>,
    /// The flow.
    pub flow: String,
    /// The arguments that were given.
    pub args: BTreeMap<String, Value>,
    /// What happens to a task whose worker is lost.
    pub when_lost: WhenLost,
    /// Tasks that were complete when their workers were removed. They do not run again.
    pub completed: usize,
    /// Partitions whose work is complete, and that no task holds any more.
    pub completed_partitions: BTreeSet<u32>,
    /// On how many workers.
    pub on: On,
    /// Which workers, as written.
    pub selector: String,
    /// What the operator wants.
    pub wanted: Wanted,
    /// When it was started, in Unix milliseconds.
    pub started_ms: u64,
    /// Set after a restore while its tasks may run on workers that have not reported: the last revision that the snapshot knew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopt_after: Option<u64>,
}
