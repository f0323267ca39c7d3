//! Routes that only the app socket has. A task finds its socket in `$LONGSHORE_SOCKET`.

use serde_json::Value;
use std::collections::BTreeMap;

/// Header, `P` or `P:FENCE`: the write counts only while the task holds this partition.
pub const PARTITION: &str = "x-longshore-partition";

routes! {
    /// Describes the calling task.
    SELF: GET "/v1/self", Task, ((), ()) -> Json<TaskIdentity>;
    /// Follows the worker's state.
    STATUS: GET "/v1/status", Task, ((), ()) -> Events<StatusEvent>;
    /// Reports that the task is ready.
    READY: POST "/v1/ready", Task, ((), ()) -> Raw, status(204);
    /// Tells how long the task has until SIGKILL.
    DEADLINE: GET "/v1/deadline", Task, ((), ()) -> Json<KillDeadline>;
    /// Reports the events that this run of the task has lost. They show in its state.
    LOSSES: PUT "/v1/losses", Task, ((), Json<Losses>) -> Raw, status(204);
    /// Follows the task's partitions.
    PARTITIONS: GET "/v1/partitions", Task, ((), ()) -> Events<PartitionsEvent>;
    /// Releases a partition.
    RELEASE: DELETE "/v1/partitions/{number}", Task, ((), ()) -> Raw, status(204);
    /// Takes the next request to the app.
    ///
    /// The status is 204 (`None` in Rust) if none arrives within 30 s.
    NEXT_REQUEST: GET "/v1/requests", Task, ((), ()) -> Json<Option<IncomingRequest>>, also_status(204);
    /// Answers a request.
    REPLY: POST "/v1/requests/{id}/reply", Task, (ReplyQuery, Raw) -> Raw, status(204);
}

requests! {
    /// Totals since the process started.
    #[derive(Copy, PartialEq, Eq)]
    pub struct Losses {
        /// Events that were not delivered. A task that has dropped any ends as `failed`, never as `complete`.
        #[serde(default)]
        pub dropped: u64,
        /// Events that could not be decoded or processed.
        #[serde(default)]
        pub invalid: u64,
    }

    /// Options of a reply.
    pub struct ReplyQuery {
        /// The request failed, and the body says why.
        #[serde(default)]
        pub failed: bool,
    }
}

responses! {
    /// The end of a stop or of the lease, whichever comes first. A renewed lease moves it.
    pub struct KillDeadline {
        /// Milliseconds from now; `null` if there is neither.
        pub kill_in_ms: Option<u64>,
    }

    /// A task and its worker.
    pub struct TaskIdentity {
        /// The worker's name.
        pub node: String,
        /// The worker's id.
        pub node_id: String,
        /// The worker's short id.
        pub short_id: Option<u32>,
        /// The app.
        pub app: String,
        /// The app's version.
        pub version: u32,
        /// The flow.
        pub flow: String,
        /// The instance.
        pub instance: String,
        /// The task's id.
        pub task: String,
        /// The instance's arguments.
        pub args: BTreeMap<String, Value>,
        /// The task's fencing number.
        pub lease: u64,
        /// The task's partitions, with their fencing numbers.
        #[schema(value_type = BTreeMap<String, u64>)]
        pub partitions: BTreeMap<u32, u64>,
        /// The topic of `--on partitions:TOPIC`.
        pub topic: Option<String>,
        /// Whether the worker is connected to the cluster.
        pub connected: bool,
        /// The worker's labels as last known, such as `gpu, site=berlin`.
        #[serde(default)]
        pub labels: String,
    }

    /// The event `status`.
    pub struct StatusEvent {
        /// The worker's state. `stopping` means that the task will be stopped.
        pub state: String,
    }

    /// The event `partitions`.
    #[derive(PartialEq, Eq)]
    pub struct PartitionsEvent {
        /// The partitions that the task keeps, with their fencing numbers.
        #[schema(value_type = BTreeMap<String, u64>)]
        pub partitions: BTreeMap<u32, u64>,
        /// The partitions that it must release.
        pub release: Vec<u32>,
    }

    /// A request that the task must answer.
    pub struct IncomingRequest {
        /// The id for the reply.
        pub id: String,
        /// The request's name.
        pub name: String,
        /// The body, if it is UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub body: Option<String>,
        /// Any other body.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub body_base64: Option<String>,
    }
}
