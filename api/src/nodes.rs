//! Control nodes and workers: listing, labels, drain and removal.

mod node;

pub use node::{CloneAlarm, MachineSummary, Node, NodeState, OtherRole, Role, Stranded, WantedState, WorkerSettings};

use crate::instances::InstancePlan;
use crate::{Consistency, ReadQuery, Summary};
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;

routes! {
    /// Lists nodes, ordered by name and short id.
    LIST: GET "/v1/nodes", Read, (NodeQuery, ()) -> Json<Vec<Node>>, site(), paged();
    /// Counts nodes by state, role, version or the value of a label.
    SUMMARY: GET "/v1/summary/nodes", Read, (NodeSummaryQuery, ()) -> Json<Summary>, site();
    /// Sets the desired state or labels of all nodes that match a selector.
    UPDATE_ALL: PATCH "/v1/nodes", Operate, (NodeSelector, Json<NodeUpdate>) -> Json<Vec<Node>>, site();
    /// Shows what a change of labels would do to tasks, without changing anything.
    PLAN_LABELS: POST "/v1/plans/labels", Operate, (LabelTarget, Json<NodeUpdate>) -> Json<LabelPlan>;
    /// Connects to a worker that listens for incoming connections.
    CONNECT: POST "/v1/nodes/connect", Admin, ((), Json<Connect>) -> Json<Connected>;
    /// Shows a node by name, id or short id.
    SHOW: GET "/v1/nodes/{node}", Read, (ReadQuery, ()) -> Json<Node>, site();
    /// Asks a worker for its settings. For a disconnected worker, returns the cluster's copy of its overlay.
    SETTINGS: GET "/v1/nodes/{node}/settings", Read, ((), ()) -> Json<WorkerSettings>, site();
    /// Sets the desired state or labels of a node.
    UPDATE: PATCH "/v1/nodes/{node}", Operate, ((), Json<NodeUpdate>) -> Json<Node>, site();
    /// Removes a disconnected node.
    REMOVE: DELETE "/v1/nodes/{node}", Admin, (RemoveNodeQuery, ()) -> Json<RemovedNode>;
    /// Upgrades the connection to a session for port forwarding and file transfers with a worker.
    ///
    /// A token with the scope `forward` may only forward ports.
    STREAMS: POST "/v1/nodes/{node}/streams", Forward, ((), ()) -> Raw, site(), status(101),
        headers(&[("Upgrade", "`longshore/1`, with `Connection: upgrade`")]);
    /// Upgrades the connection to a session for one shell on a worker.
    SHELL: POST "/v1/nodes/{node}/shell", Admin, ((), ()) -> Raw, site(), status(101),
        headers(&[("Upgrade", "`longshore/1`, with `Connection: upgrade`")]);
    /// Shows the worker that serves this socket.
    WORKER: GET "/v1/worker", Worker, ((), ()) -> Json<LocalWorker>;
    /// Drains the worker that serves this socket.
    DRAIN: POST "/v1/worker/drain", Worker, (DrainQuery, ()) -> Json<DrainProgress>;
    /// Shows the progress of the local worker's drain.
    DRAIN_PROGRESS: GET "/v1/worker/drain", Worker, ((), ()) -> Json<DrainProgress>;
}

requests! {
    /// Selects the nodes to list.
    pub struct NodeQuery {
        /// Only nodes that match this selector, such as `dc=eu && !gpu`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Whether to include the load, memory and disk use of connected workers.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub machines: bool,
        /// Whether to include each node's worst problem.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub problems: bool,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
        /// The maximum number of items in the response.
        pub limit: Option<u32>,
        /// The pagination cursor: the `X-Longshore-Next` header of the previous page.
        pub after: Option<String>,
    }

    /// Selects the nodes to count.
    pub struct NodeSummaryQuery {
        /// Only nodes that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The field to group by: `state` (the default), `role`, `version`, `label:NAME` or `labels`. A missing label
        /// counts as `""`, and a label without a value as `true`. `labels` groups by label name, so a node is counted
        /// once for each of its labels.
        pub by: Option<String>,
        /// Whether to also count the nodes in each state within each group.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub states: bool,
        /// Whether to also count those that have a problem.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub problems: bool,
        /// Whether to also list the app versions that each group's tasks run.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub versions: bool,
        /// The maximum number of groups. Those with the most failed or unreachable items are kept first, then the
        /// largest.
        pub limit: Option<u32>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Selects the nodes to update.
    pub struct NodeSelector {
        /// Only nodes that match this selector; empty for all nodes.
        #[serde(rename = "where")]
        pub selector: String,
    }

    /// Selects the nodes whose labels would change. Set exactly one field.
    pub struct LabelTarget {
        /// One node, by name or id.
        pub node: Option<String>,
        /// All nodes that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
    }

    /// An update of one or more nodes. Absent fields are left unchanged.
    pub struct NodeUpdate {
        /// The desired state. Applies to workers only.
        pub state: Option<WantedState>,
        /// How long the tasks of a drained worker may take to stop, in milliseconds; by default each task's stop
        /// timeout.
        pub deadline_ms: Option<u64>,
        /// With the state `ready`: tasks are meant to start without their earlier data, so that is not a loss.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub empty: bool,
        /// With a new value of a label that an instance has as its `per`: the site is only renamed, so its tasks keep
        /// their data.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub keep_data: bool,
        /// The labels to change. A string or number sets a label, `true` sets it without a value, and `null` removes
        /// it.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Object))]
        pub labels: BTreeMap<String, Box<RawValue>>,
    }

    /// A request to connect to a listening worker.
    pub struct Connect {
        /// The worker's `longshore://` URI.
        pub uri: String,
    }

    /// Options for removing a node.
    pub struct RemoveNodeQuery {
        /// Whether to remove a worker even if tasks without a lease may still be running on it.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub force: bool,
        /// Whether to lock a stolen worker out, connected or not, and list its secrets. Implies `force`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub revoke: bool,
    }

    /// Options for draining a worker.
    pub struct DrainQuery {
        /// How long tasks may take to stop, in milliseconds; by default each task's stop timeout.
        pub deadline_ms: Option<u64>,
    }
}

responses! {
    /// The worker that the control node connected to.
    pub struct Connected {
        /// The worker's node id.
        pub node: String,
        /// The worker's IP address and port.
        pub address: Option<String>,
        /// The session's transport.
        pub transport: String,
        /// The Longshore release that the worker runs.
        pub version: String,
    }

    /// What a change of labels would do.
    pub struct LabelPlan {
        /// The names of the selected nodes, sorted.
        pub nodes: Vec<String>,
        /// The instances in which a task would restart, end or start.
        pub plan: Vec<InstancePlan>,
    }

    /// The result of removing a node.
    pub struct RemovedNode {
        /// The id of the removed node.
        pub id: String,
        /// The name of the removed node.
        pub name: String,
        /// True, unless `pending` or `dangers` is set.
        pub removed: bool,
        /// Only with `revoke`: the dangers that keep the worker listed, although it is locked out.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub dangers: Vec<crate::Danger>,
        /// Only with `revoke`: why the worker, which is locked out, cannot be removed yet. Repeat the request.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub pending: Option<String>,
        /// Only with `revoke`: the instances whose pinned data keeps the worker listed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub pinned: Vec<String>,
        /// Tasks that may keep running until the machine shuts down or reconnects.
        pub may_still_run: Vec<String>,
        /// A warning about undelivered records in the worker's outbox.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outbox_warning: Option<String>,
        /// The node's own credentials, if it can return with them and needs no admission.
        #[serde(default)]
        pub valid_credentials: Vec<String>,
        /// The worker's own credentials that were revoked, because of `revoke` or strict mode.
        #[serde(default)]
        pub revoked_credentials: Vec<String>,
        /// Only with `revoke`: the secrets that may be on the worker's disk.
        #[serde(default)]
        pub secrets: Vec<ExposedSecret>,
    }

    /// A secret value that a removed worker may have.
    pub struct ExposedSecret {
        /// The secret, as `APP/NAME`.
        pub secret: String,
        /// The selector of a site's value; `null` for the app-wide value.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// True if one of the worker's tasks uses the value, and false if only an earlier task may have.
        pub in_use: bool,
        /// The command that replaces the value.
        pub command: String,
    }

    /// The local worker's status, as reported by the worker itself.
    pub struct LocalWorker {
        /// The worker's node id.
        pub id: String,
        /// The worker's name.
        pub name: String,
        /// The worker's current state.
        pub state: NodeState,
        /// Whether the worker has a session with a control node.
        pub connected: bool,
        /// The tasks that have not exited.
        pub tasks: Vec<String>,
    }

    /// The progress of a drain that was requested on the worker's own socket.
    pub struct DrainProgress {
        /// The worker's status.
        #[serde(flatten)]
        pub worker: LocalWorker,
        /// Whether the cluster has recorded that all of the worker's tasks have exited.
        pub committed: Option<bool>,
        /// The instances that are short of a worker because of the drain.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stranded: Option<Vec<Stranded>>,
        /// The tasks that had failed under the restart policy `never`, which the drain has stopped so that they do not
        /// run again. Only in the response that starts the drain.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub failed_jobs: Vec<String>,
        /// The longest `stop.timeout` of any task since the worker started, in milliseconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stop_timeout_ms: Option<u64>,
    }
}

impl NodeUpdate {
    /// Sets a label, with or without a value.
    pub fn set_label(&mut self, name: &str, value: Option<&str>) {
        let value = value.map_or_else(|| to_raw_value(&true), to_raw_value).expect("strings and booleans serialize");
        self.labels.insert(name.to_owned(), value);
    }

    /// Removes a label.
    pub fn remove_label(&mut self, name: &str) {
        self.labels.insert(name.to_owned(), RawValue::NULL.to_owned());
    }
}
