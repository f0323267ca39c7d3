//! Routes that are served only on the app socket. A task finds its socket in `$LONGSHORE_SOCKET`.

use serde_json::Value;
use std::collections::BTreeMap;

/// Header with the value `P` or `P:FENCE`: the write succeeds only while the task holds partition `P`.
pub const PARTITION: &str = "x-longshore-partition";

routes! {
    /// Describes the calling task.
    SELF: GET "/v1/self", Task, ((), ()) -> Json<TaskIdentity>;
    /// Streams changes of the worker's state.
    STATUS: GET "/v1/status", Task, ((), ()) -> Events<StatusEvent>;
    /// Reports that the task is ready.
    READY: POST "/v1/ready", Task, ((), ()) -> Raw, status(204);
    /// Returns the time left until the task receives SIGKILL.
    DEADLINE: GET "/v1/deadline", Task, ((), ()) -> Json<KillDeadline>;
    /// Reports how many events this run of the task has lost. The counts appear in the task's status.
    LOSSES: PUT "/v1/losses", Task, ((), Json<Losses>) -> Raw, status(204);
    /// Reports whether the task is blocked, its backlog and its losses.
    ///
    /// Each report replaces the previous one. Workers before 0.5 do not have this route.
    DELIVERY: PUT "/v1/delivery", Task, ((), Json<DeliveryReport>) -> Raw, status(204);
    /// Streams changes of the task's partitions.
    PARTITIONS: GET "/v1/partitions", Task, ((), ()) -> Events<PartitionsEvent>;
    /// Releases a partition.
    RELEASE: DELETE "/v1/partitions/{number}", Task, ((), ()) -> Raw, status(204);
    /// Waits for the next request to the app.
    ///
    /// The status is 204 (`None` in Rust) if none arrives within 30 s.
    NEXT_REQUEST: GET "/v1/requests", Task, ((), ()) -> Json<Option<IncomingRequest>>, also_status(204);
    /// Streams the body of a request that `is_large`. It can be read once.
    REQUEST_BODY: GET "/v1/requests/{id}/body", Task, ((), ()) -> Raw;
    /// Tells whether the caller of a request has stopped waiting.
    CANCELLATION: GET "/v1/requests/{id}/cancellation", Task, (CancellationQuery, ()) -> Json<RequestCancellation>;
    /// Replies to a request. The reply may have any size.
    REPLY: POST "/v1/requests/{id}/reply", Task, (ReplyQuery, Raw) -> Raw, status(204);
    /// Lists the providers of a service that the task's flow declares under `uses`.
    PROVIDERS: GET "/v1/services/{name}", Task, ((), ()) -> Json<UpstreamProviders>;
    /// Upgrades the connection to a byte stream to a provider of a service that the task's flow uses.
    CONNECT: GET "/v1/services/{name}/connect", Task, (ConnectQuery, ()) -> Raw, status(101),
        headers(&[("Upgrade", "`tcp`, with `Connection: upgrade`")]);
}

requests! {
    /// Counts of lost events since the task's process started.
    #[derive(Copy, PartialEq, Eq)]
    pub struct Losses {
        /// The number of events that were not delivered. A task that has dropped any ends as `failed`, never as
        /// `complete`.
        #[serde(default)]
        pub dropped: u64,
        /// The number of events that could not be decoded or processed.
        #[serde(default)]
        pub invalid: u64,
    }

    /// How well the task's process delivers its events.
    #[derive(PartialEq, Eq)]
    pub struct DeliveryReport {
        /// Why the process makes no progress although it has work; unset if it is not blocked. It must not contain
        /// secrets.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub blocked: Option<String>,
        /// When a blocked process last made progress, in Unix milliseconds; by default the time of the report.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub blocked_since: Option<u64>,
        /// The size of the undelivered events that the task stores on its worker, in bytes.
        #[serde(default)]
        pub backlog_bytes: u64,
        /// The number of records that the task has yet to process from topics and streams.
        #[serde(default)]
        pub lag: u64,
        /// The events that the process has lost.
        #[serde(default)]
        pub losses: Losses,
        /// Why the process last dropped an event. It must not contain secrets.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub drop_cause: Option<String>,
    }

    /// Selects the provider of a connection.
    pub struct ConnectQuery {
        /// The name or id of the provider's worker, which must be within the reach. By default, the nearest provider.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub node: Option<String>,
    }

    /// Options of a query for a cancellation.
    pub struct CancellationQuery {
        /// Whether to wait up to 30 s for the cancellation.
        #[serde(default)]
        pub wait: bool,
    }

    /// Options of a reply.
    pub struct ReplyQuery {
        /// Whether the request failed. If so, the body is the error message.
        #[serde(default)]
        pub failed: bool,
    }
}

responses! {
    /// When the task will be killed: at the stop deadline or the lease expiry, whichever comes first. Renewing the
    /// lease postpones the expiry.
    pub struct KillDeadline {
        /// The time left in milliseconds; `null` if the task is not being stopped and has no lease.
        pub kill_in_ms: Option<u64>,
    }

    /// The identity of a task and its worker.
    pub struct TaskIdentity {
        /// The worker's name.
        pub node: String,
        /// The worker's id.
        pub node_id: String,
        /// The worker's short id.
        pub short_id: Option<u32>,
        /// The app's name.
        pub app: String,
        /// The app's version.
        pub version: u32,
        /// The name of the flow that the task runs.
        pub flow: String,
        /// The name of the task's instance.
        pub instance: String,
        /// The task's id.
        pub task: String,
        /// The instance's arguments.
        pub args: BTreeMap<String, Value>,
        /// The task's fencing number.
        pub lease: u64,
        /// The task's partitions, with their fencing numbers.
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = BTreeMap<String, u64>))]
        pub partitions: BTreeMap<u32, u64>,
        /// The topic's name, if the instance was started with `--on partitions:TOPIC`.
        pub topic: Option<String>,
        /// Whether the worker is connected to the cluster.
        pub connected: bool,
        /// The worker's last known labels, such as `gpu, site=berlin`.
        #[serde(default)]
        pub labels: String,
    }

    /// A service that the task uses, and its providers within the reach.
    pub struct UpstreamProviders {
        /// The service's full name, `APP/NAME`.
        pub service: String,
        /// The loopback address at which the task reaches the nearest provider.
        pub address: String,
        /// Whether the cluster was out of reach. If so, the list has only the providers of this worker and its site,
        /// and those of the site may not be ready.
        pub offline: bool,
        /// The ready providers.
        pub providers: Vec<UpstreamProvider>,
    }

    /// A task that serves a service.
    pub struct UpstreamProvider {
        /// The name of the task's worker.
        pub node: String,
        /// The id of the task's worker.
        pub node_id: String,
        /// The site of the task's worker, if it has one.
        pub site: Option<String>,
        /// The name of the task's instance.
        pub instance: String,
    }

    /// The data of a `status` event.
    pub struct StatusEvent {
        /// The worker's state. `stopping` means that the task will be stopped.
        pub state: String,
    }

    /// The data of a `partitions` event.
    #[derive(PartialEq, Eq)]
    pub struct PartitionsEvent {
        /// The partitions that the task holds and may keep, with their fencing numbers.
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = BTreeMap<String, u64>))]
        pub partitions: BTreeMap<u32, u64>,
        /// The partitions that the task must release.
        pub release: Vec<u32>,
    }

    /// A request that the task must reply to.
    pub struct IncomingRequest {
        /// The request id to use in the reply.
        pub id: String,
        /// The request's name.
        pub name: String,
        /// The body, if it is valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub body: Option<String>,
        /// The body in base64, if it is not valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub body_base64: Option<String>,
        /// Whether the body is over 1 MiB, and must be read from `/v1/requests/{id}/body`.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub is_large: bool,
    }

    /// Whether a request is still worth working on.
    pub struct RequestCancellation {
        /// True if the caller has left, has timed out, or has its reply.
        pub cancelled: bool,
    }
}
