//! Requests to workers: to apps, to the built-in handlers `echo` and `node`, and `exec`.
//!
//! Routes that target many workers stream one line of JSON per result. Closing the connection cancels the work.

mod exec;
mod fan_out;
mod machine;
mod map;

pub use exec::{Exec, ExecLine};
pub(crate) use fan_out::FAN_OUT_HEADERS;
pub use fan_out::{Batch, NodeError, NodeResult, Timeout, WORKERS};
pub use machine::{DiskSpace, MachineInfo, Space};
pub use map::{JobError, MapQuery};

use crate::Outcome;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

routes! {
    /// Sends a request to one worker.
    SEND_ONE: POST "/v1/nodes/{node}/request", Operate, ((), Json<NodeRequest>) -> Json<RequestResult>, site();
    /// Sends a request to many workers.
    SEND: POST "/v1/requests", Operate, ((), Json<FleetRequest>) -> Lines<RequestResult>, site(), reply_headers(FAN_OUT_HEADERS);
    /// Upgrades the connection to a map, which hands requests to the workers that have free slots.
    MAP: POST "/v1/map", Operate, (MapQuery, ()) -> Raw, site(), status(101),
        headers(&[("Upgrade", "`longshore-map/1`, with `Connection: upgrade`")]);
    /// Queries a worker for the outcome of a request whose reply was lost.
    OUTCOME: GET "/v1/nodes/{node}/requests/{id}", Read, (OutcomeQuery, ()) -> Json<RequestOutcome>, site();
    /// Runs a command on workers.
    EXEC: POST "/v1/exec", Admin, ((), Json<Exec>) -> Lines<ExecLine>, site(), reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// A request to one worker.
    pub struct NodeRequest {
        /// The handler of the request: `echo`, `node`, `APP` or `APP/NAME`.
        pub class: String,
        /// The request body. A string is forwarded as text, and any other value as JSON.
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Option<Value>))]
        pub body: Option<Box<RawValue>>,
        /// The timeout for the worker's reply.
        pub timeout_ms: Option<Timeout>,
        /// The request id, a ULID. It deduplicates retries and is used to query the outcome later.
        pub id: Option<String>,
    }

    /// A request to many workers.
    pub struct FleetRequest {
        /// Selects the workers; empty for all. Mutually exclusive with `nodes`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The names, ids or short ids of the target workers.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// How many workers to process concurrently.
        pub batch: Option<Batch>,
        /// The timeout for each worker.
        #[serde(alias = "timeout_ms")]
        pub timeout: Option<Timeout>,
        /// The handler of the request: `echo`, `node` or the name of an app.
        pub app: String,
        /// The name of the app's request; `main` by default.
        pub name: Option<String>,
        /// The task that must handle the request. If no workers are selected, the request goes to this task's worker.
        pub task: Option<String>,
        /// The request body. A string is forwarded as text, and any other value as JSON.
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Option<Value>))]
        pub body: Option<Box<RawValue>>,
        /// A binary request body in base64, instead of `body`.
        pub body_base64: Option<String>,
    }

    /// Identifies the worker process that a request was sent to.
    pub struct OutcomeQuery {
        /// The worker's boot id. Without it, a request that never arrived is reported as `unknown`.
        pub boot: Option<String>,
    }
}

responses! {
    /// One worker's reply or error.
    pub struct RequestResult {
        /// The worker's id.
        pub node: String,
        /// The worker's name.
        pub node_name: Option<String>,
        /// The handler that the request was sent to: `APP` or `APP/NAME`.
        pub class: String,
        /// The request id.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub id: Option<String>,
        /// Whether the request took effect.
        pub outcome: Option<Outcome>,
        /// The error, if the request failed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub error: Option<NodeError>,
        /// The reply. JSON is embedded unchanged, and other text as a string.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Option<Value>))]
        pub reply: Option<Box<RawValue>>,
        /// The reply in base64, if it is not valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reply_base64: Option<String>,
    }

    /// The outcome that a worker has recorded for a request.
    pub struct RequestOutcome {
        /// The worker's id.
        pub node: String,
        /// The worker's name.
        pub node_name: String,
        /// The request's id.
        pub id: String,
        /// Whether the request is still running or took effect.
        pub outcome: RequestState,
        /// The error, if the request failed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub error: Option<NodeError>,
        /// The reply. JSON is embedded unchanged, and other text as a string.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Option<Value>))]
        pub reply: Option<Box<RawValue>>,
        /// The reply in base64, if it is not valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reply_base64: Option<String>,
    }
}

/// The state of a request on a worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum RequestState {
    /// The worker is still processing the request.
    Running,
    /// The request took effect.
    Done,
    /// The request did not take effect, and never will.
    NotDone,
    /// The request may have taken effect.
    #[default]
    #[serde(other)]
    Unknown,
}

impl RequestResult {
    /// Returns the fields that are common to all fan-out routes.
    pub fn result(&self) -> NodeResult {
        NodeResult {
            node: self.node.clone(),
            node_name: self.node_name.clone(),
            outcome: self.outcome,
            error: self.error.clone(),
        }
    }
}

/// Deserializes a present field as `Some`, which distinguishes the reply `null` from an absent reply.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_survives_a_round_trip_unchanged() {
        for reply in [r#""reply":null"#, r#""reply":[89014103211118510720123,4.20]"#, r#""reply_base64":"AP8=""#] {
            let line = format!(r#"{{"node":"N","node_name":"w1","class":"echo","outcome":"done",{reply}}}"#);
            let result: RequestResult = serde_json::from_str(&line).unwrap();
            assert_eq!(serde_json::to_string(&result).unwrap(), line);
        }
    }
}
