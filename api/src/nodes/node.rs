//! A node as the API describes it.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

responses! {
    /// A control node or a worker. A machine with both roles is two nodes.
    pub struct Node {
        /// Its id, a ULID.
        pub id: String,
        /// Its name, which need not be unique.
        pub name: String,
        /// A small number that is unique in the cluster.
        pub short_id: u32,
        /// Rises with every start.
        pub generation: u64,
        /// Its roles.
        pub roles: Vec<Role>,
        /// Its reported state.
        pub state: NodeState,
        /// The state that an operator has set for a worker.
        pub wanted: Option<WantedState>,
        /// Why it is disconnected, if that is known.
        pub reason: Option<String>,
        /// The last contact, in Unix milliseconds.
        pub last_seen: Option<u64>,
        /// Whether a control node is connected to the leader.
        pub alive: Option<bool>,
        /// Its effective labels, such as `dc=eu, gpu`.
        pub labels: String,
        /// The labels that operators have set.
        pub labels_set: String,
        /// The labels in its configuration.
        pub labels_configured: String,
        /// A worker's `arch` and `os`, which selectors use unless it has labels of these names.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        pub platform: String,
        /// The short ids of up to 10 other nodes with this name.
        pub same_name: Vec<u32>,
        /// The other node of a machine with both roles.
        pub other_role: Option<OtherRole>,
        /// The id of the control node that owns a worker.
        pub owner: Option<String>,
        /// The owner's name.
        pub owner_name: Option<String>,
        /// Rises with every change of owner.
        pub epoch: Option<u64>,
        /// The transport of a worker's session.
        pub transport: Option<String>,
        /// Where it connects from, or else its first advertised URI.
        pub address: Option<String>,
        /// Its advertised URIs.
        pub addresses: Vec<String>,
        /// A second live process with this node id.
        pub clone: Option<CloneAlarm>,
        /// The round-trip time, if the answering control node has a session with it.
        pub rtt_ms: Option<f64>,
        /// How many of its tasks have not ended.
        pub tasks: usize,
        /// The runtimes that a worker offers.
        pub runtimes: Vec<String>,
        /// Its release.
        pub version: String,
        /// What its binary was built from.
        pub build: Option<String>,
        /// The highest feature level that it supports. Release 0.1.0 omits it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub feature_level: Option<u32>,
        /// When its state last changed, in Unix milliseconds.
        pub since: u64,
        /// In lists, for a drained worker: the instances that lack a worker without it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stranded: Option<Vec<Stranded>>,
        /// In lists, for a drained worker: the longest `stop.timeout` that one of its tasks sets.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stop_timeout_ms: Option<u64>,
        /// In lists with `machines=true`, for a connected worker.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub machine: Option<MachineSummary>,
    }

    /// The other node of a machine with both roles.
    pub struct OtherRole {
        /// Its role.
        pub role: Role,
        /// Its id.
        pub id: String,
        /// Its short id.
        pub short_id: u32,
        /// Its state.
        pub state: NodeState,
    }

    /// A second live process with a worker's node id.
    pub struct CloneAlarm {
        /// Its boot id.
        pub boot: String,
        /// Where it connects from.
        pub address: Option<String>,
    }

    /// An instance that lacks a worker.
    pub struct Stranded {
        /// Its name.
        pub instance: String,
        /// Its live tasks on other connected workers.
        pub remaining: usize,
        /// Why no other worker takes the task.
        pub reason: String,
    }

    /// A worker's machine, as last reported.
    pub struct MachineSummary {
        /// The operating system.
        pub system: String,
        /// The number of CPUs.
        pub cpus: u32,
        /// The load average over one minute; null if the worker reports no finite number.
        pub load: Option<f64>,
        /// The used fraction of memory.
        pub memory_used: f64,
        /// The used fraction of the disk with the data directory.
        pub disk_used: f64,
    }
}

impl Node {
    /// Whether it runs tasks.
    pub fn is_worker(&self) -> bool {
        self.roles.contains(&Role::Worker)
    }

    /// Whether it belongs to the Raft group.
    pub fn is_control(&self) -> bool {
        self.roles.contains(&Role::Control)
    }
}

/// What a node does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Belongs to the Raft group.
    Control,
    /// Runs tasks.
    #[default]
    Worker,
    /// A role of a later release.
    #[serde(other)]
    Other,
}

/// The reported state of a node. A control node is `ready`, `not_connected` or `unknown`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Registered, but never seen.
    Launching,
    /// Its session is being set up.
    Connecting,
    /// Takes tasks.
    Ready,
    /// Keeps its tasks and takes no new ones.
    Standby,
    /// Is being drained.
    Stopping,
    /// Is drained.
    Stopped,
    /// Has no session.
    NotConnected,
    /// The answering control node is cut off and cannot tell, or this is a state of a later release.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The state that an operator sets for a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum WantedState {
    /// Take tasks.
    Ready,
    /// Keep the tasks and take no new ones.
    Standby,
    /// Stop the tasks and take no new ones.
    Drained,
    /// A state of a later release. It cannot be set.
    #[serde(other)]
    Other,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for WantedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
