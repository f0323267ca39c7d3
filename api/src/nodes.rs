//! Control nodes and workers: listing, labels, drain and removal.

mod node;

pub use node::{CloneAlarm, MachineSummary, Node, NodeState, OtherRole, Role, Stranded, WantedState};

use crate::{Consistency, ReadQuery, Summary};
use serde_json::value::{RawValue, to_raw_value};
use std::collections::BTreeMap;

routes! {
    /// Lists nodes, ordered by name and short id.
    LIST: GET "/v1/nodes", Read, (NodeQuery, ()) -> Json<Vec<Node>>, site(), paged();
    /// Counts nodes by state, role, version or the value of a label.
    SUMMARY: GET "/v1/summary/nodes", Read, (NodeSummaryQuery, ()) -> Json<Summary>, site();
    /// Sets the wanted state or labels of all nodes that match a selector.
    UPDATE_ALL: PATCH "/v1/nodes", Operate, (NodeSelector, Json<NodeUpdate>) -> Json<Vec<Node>>, site();
    /// Dials a worker that listens.
    CONNECT: POST "/v1/nodes/connect", Admin, ((), Json<Connect>) -> Json<Connected>;
    /// Shows a node, given by name, id or short id.
    SHOW: GET "/v1/nodes/{node}", Read, (ReadQuery, ()) -> Json<Node>, site();
    /// Sets the wanted state or labels of a node.
    UPDATE: PATCH "/v1/nodes/{node}", Operate, ((), Json<NodeUpdate>) -> Json<Node>, site();
    /// Removes a disconnected node.
    REMOVE: DELETE "/v1/nodes/{node}", Admin, (RemoveNodeQuery, ()) -> Json<RemovedNode>;
    /// Upgrades the connection to a session whose streams reach a worker's ports and files.
    STREAMS: POST "/v1/nodes/{node}/streams", Admin, ((), ()) -> Raw, site(), status(101),
        headers(&[("Upgrade", "`longshore/1`, with `Connection: upgrade`")]);
    /// Shows the worker that serves this socket.
    WORKER: GET "/v1/worker", Worker, ((), ()) -> Json<LocalWorker>;
    /// Drains the worker that serves this socket.
    DRAIN: POST "/v1/worker/drain", Worker, (DrainQuery, ()) -> Json<DrainProgress>;
    /// Shows the progress of that drain.
    DRAIN_PROGRESS: GET "/v1/worker/drain", Worker, ((), ()) -> Json<DrainProgress>;
}

requests! {
    /// Selects the nodes to list.
    pub struct NodeQuery {
        /// A selector, such as `dc=eu && !gpu`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Whether to include the load, memory and disk use of connected workers.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub machines: bool,
        /// How fresh the list must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
        /// The page size.
        pub limit: Option<u32>,
        /// `X-Longshore-Next` of the previous page.
        pub after: Option<String>,
    }

    /// Selects the nodes to count.
    pub struct NodeSummaryQuery {
        /// A selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// `state` (default), `role`, `version` or `label:NAME`. A missing label counts as `""`, one without a value as `true`.
        /// `labels` counts the names of labels, so a node counts once for each of its labels.
        pub by: Option<String>,
        /// Whether to count the states within each value.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub states: bool,
        /// The most values: those with the most failed or unreachable items, then the largest.
        pub limit: Option<u32>,
        /// How fresh the counts must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Selects the nodes to update.
    pub struct NodeSelector {
        /// A selector; empty for all nodes.
        #[serde(rename = "where")]
        pub selector: String,
    }

    /// An update of nodes. What is absent stays unchanged.
    pub struct NodeUpdate {
        /// The wanted state; for workers only.
        pub state: Option<WantedState>,
        /// How long the tasks of a drained worker may take to stop; by default each one's stop timeout.
        pub deadline_ms: Option<u64>,
        /// A string or number sets a label, `true` sets it without a value, and `null` removes it.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        #[schema(value_type = Object)]
        pub labels: BTreeMap<String, Box<RawValue>>,
    }

    /// The worker to dial.
    pub struct Connect {
        /// Its `longshore://` URI.
        pub uri: String,
    }

    /// Options of a removal.
    pub struct RemoveNodeQuery {
        /// Whether to remove a worker that has pinned data, or whose tasks without a lease may still run.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub force: bool,
    }

    /// Options of a drain.
    pub struct DrainQuery {
        /// How long tasks may take to stop; by default each one's stop timeout.
        pub deadline_ms: Option<u64>,
    }
}

responses! {
    /// A worker that was dialled.
    pub struct Connected {
        /// Its id.
        pub node: String,
        /// Its IP address and port.
        pub address: Option<String>,
        /// The session's transport.
        pub transport: String,
        /// Its release.
        pub version: String,
    }

    /// A removed node.
    pub struct RemovedNode {
        /// Its id.
        pub id: String,
        /// Its name.
        pub name: String,
        /// Always true.
        pub removed: bool,
        /// Tasks that may run until the machine is off or reconnects.
        pub may_still_run: Vec<String>,
    }

    /// A worker's view of itself.
    pub struct LocalWorker {
        /// Its id.
        pub id: String,
        /// Its name.
        pub name: String,
        /// Its state.
        pub state: NodeState,
        /// Whether it has a session with a control node.
        pub connected: bool,
        /// The tasks that have not ended.
        pub tasks: Vec<String>,
    }

    /// A worker that drains itself.
    pub struct DrainProgress {
        /// The worker.
        #[serde(flatten)]
        pub worker: LocalWorker,
        /// Whether the cluster has recorded the end of all its tasks; null if a release is too old to tell.
        pub committed: Option<bool>,
        /// Instances that lack a worker without this one. Release 0.1.0 omits it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stranded: Option<Vec<Stranded>>,
        /// The longest `stop.timeout` that a task has set since the worker started.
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
