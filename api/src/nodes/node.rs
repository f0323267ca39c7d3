//! The API representation of a node.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

responses! {
    /// A control node or a worker. A machine with both roles is two nodes.
    pub struct Node {
        /// The node id, a ULID.
        pub id: String,
        /// The node's name, which need not be unique.
        pub name: String,
        /// A small number that is unique in the cluster.
        pub short_id: u32,
        /// A counter that increases each time the node starts.
        pub generation: u64,
        /// Whether the node is a control node or a worker.
        pub roles: Vec<Role>,
        /// The node's reported state.
        pub state: NodeState,
        /// The desired state that an operator has set for a worker.
        pub wanted: Option<WantedState>,
        /// Why the node is disconnected, if known.
        pub reason: Option<String>,
        /// The time of the last contact, in Unix milliseconds.
        pub last_seen: Option<u64>,
        /// Whether a control node is connected to the leader.
        pub alive: Option<bool>,
        /// The node's effective labels, such as `dc=eu, gpu`.
        pub labels: String,
        /// The labels that operators have set.
        pub labels_set: String,
        /// The labels that the cluster has accepted from the node's configuration. Empty in strict mode.
        pub labels_configured: String,
        /// The labels in the node's configuration, if they differ from `labels_configured`. They have no effect.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        pub labels_ignored: String,
        /// The name in the worker's configuration, if the cluster has not accepted it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub name_ignored: Option<String>,
        /// A worker's site: the label `site`, if the cluster has set it and the worker has its own credential.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub site: Option<String>,
        /// A worker's `arch` and `os`. Selectors match these unless the worker has labels with the same names.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        pub platform: String,
        /// The short ids of up to 10 other nodes with this name.
        pub same_name: Vec<u32>,
        /// The other node of a machine with both roles.
        pub other_role: Option<OtherRole>,
        /// For a worker, the id of the control node that owns it.
        pub owner: Option<String>,
        /// The owner's name.
        pub owner_name: Option<String>,
        /// The epoch of the worker's slot, which increases with every change of owner.
        pub epoch: Option<u64>,
        /// The transport of a worker's session.
        pub transport: Option<String>,
        /// The address that the node connects from, or else its first advertised URI.
        pub address: Option<String>,
        /// The URIs that the node advertises.
        pub addresses: Vec<String>,
        /// Set if a second running process uses this node id.
        pub clone: Option<CloneAlarm>,
        /// The round-trip time in milliseconds, if the responding control node has a session with the node.
        pub rtt_ms: Option<f64>,
        /// The number of the node's tasks that have not exited.
        pub tasks: usize,
        /// The runtimes that a worker supports.
        pub runtimes: Vec<String>,
        /// The Longshore release that the node runs.
        pub version: String,
        /// The build identifier of the node's binary.
        pub build: Option<String>,
        /// The highest feature level that the node supports.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub feature_level: Option<u32>,
        /// When the node's state last changed, in Unix milliseconds.
        pub since: u64,
        /// The instances that are short of a worker because this one is drained. Present only in lists.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stranded: Option<Vec<Stranded>>,
        /// The tasks that have failed under the restart policy `never`, and that run again after a drain. The response
        /// to an update has those from before it.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub failed_jobs: Vec<String>,
        /// Only in the response to an update: the instances whose task on this worker ends because of its new labels.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub ended_instances: Vec<String>,
        /// What a drain interrupts. Present only when one node is shown, and in the response to a drain.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub interruptions: Vec<String>,
        /// If a task ends or loses its site directory: the arguments of `longshore node label` that undo the update.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub undo_labels: Vec<String>,
        /// The instances whose data this machine lacks since it replaced another one. The response to an update has
        /// those from before it.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub missing_data: Vec<String>,
        /// The longest `stop.timeout` among a drained worker's tasks, in milliseconds. Present only in lists.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stop_timeout_ms: Option<u64>,
        /// The resource usage of a connected worker. Present only in lists with `machines=true`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub machine: Option<MachineSummary>,
        /// The worst problem of the node or its tasks. Present only in lists with `problems=true`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub problem: Option<crate::status::WorstProblem>,
    }

    /// The other node of a machine with both roles.
    pub struct OtherRole {
        /// The other node's role.
        pub role: Role,
        /// The other node's id.
        pub id: String,
        /// The other node's short id.
        pub short_id: u32,
        /// The other node's reported state.
        pub state: NodeState,
    }

    /// A second running process that uses a worker's node id.
    pub struct CloneAlarm {
        /// The boot id of the second process.
        pub boot: String,
        /// The address that the second process connects from.
        pub address: Option<String>,
    }

    /// An instance that is short of a worker because of a drain.
    pub struct Stranded {
        /// The instance's name.
        pub instance: String,
        /// The number of the instance's live tasks on other connected workers.
        pub remaining: usize,
        /// Why no other worker can take over the task.
        pub reason: String,
    }

    /// The last reported resource usage of a worker's machine.
    pub struct MachineSummary {
        /// The operating system.
        pub system: String,
        /// The number of CPUs.
        pub cpus: u32,
        /// The one-minute load average; `null` if the worker did not report a finite number.
        pub load: Option<f64>,
        /// The fraction of memory in use, from 0 to 1.
        pub memory_used: f64,
        /// The fraction in use of the disk that holds the data directory, from 0 to 1.
        pub disk_used: f64,
        /// Whether installed updates take effect only after a reboot.
        #[serde(default)]
        pub reboot_required: bool,
    }

    /// A worker's settings by `section.key`, without passwords. Lists are comma-separated.
    pub struct WorkerSettings {
        /// The effective addresses, proxy, certificate checks and allowed access. Empty if the worker is not connected.
        pub settings: BTreeMap<String, String>,
        /// What `node configure` has set. It overrides the worker's files.
        pub overlay: BTreeMap<String, String>,
        /// The keys for which a replacement of the machine would get another value than `overlay` has, or none.
        #[serde(default)]
        pub replacement: BTreeMap<String, Option<String>>,
    }
}

impl Node {
    /// Whether the node has the worker role.
    pub fn is_worker(&self) -> bool {
        self.roles.contains(&Role::Worker)
    }

    /// Whether the node has the control role.
    pub fn is_control(&self) -> bool {
        self.roles.contains(&Role::Control)
    }
}

/// The role of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A member of the Raft group.
    Control,
    /// A node that runs tasks.
    #[default]
    Worker,
    /// A role from a later release.
    #[serde(other)]
    Other,
}

/// The reported state of a node. A control node is `ready`, `not_connected` or `unknown`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The worker is registered but has never connected.
    Launching,
    /// The worker's session is being established.
    Connecting,
    /// The node is connected. A worker accepts new tasks.
    Ready,
    /// The worker keeps its tasks but accepts no new ones.
    Standby,
    /// The worker is being drained.
    Stopping,
    /// The worker is drained.
    Stopped,
    /// The node has no session.
    NotConnected,
    /// The responding control node is partitioned and cannot determine the state, or the state is from a later release.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The desired state that an operator sets for a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum WantedState {
    /// Accept new tasks.
    Ready,
    /// Keep the current tasks but accept no new ones.
    Standby,
    /// Stop the current tasks and accept no new ones.
    Drained,
    /// A state from a later release. It cannot be set.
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
