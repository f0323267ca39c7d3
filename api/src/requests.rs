//! Requests to workers: to apps, to the built-in services `echo` and `node`, and `exec`.
//!
//! Routes that address many workers stream a line of JSON for each result. Closing the connection cancels the work.

mod exec;
mod fan_out;
mod machine;

pub use exec::{Exec, ExecLine};
pub(crate) use fan_out::FAN_OUT_HEADERS;
pub use fan_out::{Batch, NodeError, NodeResult, Timeout, WORKERS};
pub use machine::{DiskSpace, MachineInfo, Space};

use crate::Outcome;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

routes! {
    /// Sends a request to one worker.
    SEND_ONE: POST "/v1/nodes/{node}/request", Operate, ((), Json<NodeRequest>) -> Json<RequestResult>, site();
    /// Sends a request to many workers.
    SEND: POST "/v1/requests", Operate, ((), Json<FleetRequest>) -> Lines<RequestResult>, site(), reply_headers(FAN_OUT_HEADERS);
    /// Asks a worker for the outcome of a request whose reply was lost.
    OUTCOME: GET "/v1/nodes/{node}/requests/{id}", Read, (OutcomeQuery, ()) -> Json<RequestOutcome>, site();
    /// Runs a program on workers.
    EXEC: POST "/v1/exec", Admin, ((), Json<Exec>) -> Lines<ExecLine>, site(), reply_headers(FAN_OUT_HEADERS);
}

requests! {
    /// A request to one worker.
    pub struct NodeRequest {
        /// `echo`, `node`, `APP` or `APP/NAME`.
        pub class: String,
        /// A string is passed on as text, anything else as JSON.
        #[schema(value_type = Option<Value>)]
        pub body: Option<Box<RawValue>>,
        /// How long the worker may take.
        pub timeout_ms: Option<Timeout>,
        /// A ULID, for retries and for asking about the outcome later.
        pub id: Option<String>,
    }

    /// A request to many workers.
    pub struct FleetRequest {
        /// A selector; empty for all workers. Excludes `nodes`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Names, ids or short ids of workers.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// How many workers at a time.
        pub batch: Option<Batch>,
        /// How long each worker may take.
        #[serde(alias = "timeout_ms")]
        pub timeout: Option<Timeout>,
        /// `echo`, `node` or an app.
        pub app: String,
        /// Which of the app's requests; `main` by default.
        pub name: Option<String>,
        /// The task that must answer. It selects the worker if nothing else does.
        pub task: Option<String>,
        /// A string is passed on as text, anything else as JSON.
        #[schema(value_type = Option<Value>)]
        pub body: Option<Box<RawValue>>,
        /// Binary data in place of `body`.
        pub body_base64: Option<String>,
    }

    /// Identifies the worker's process that got a request.
    pub struct OutcomeQuery {
        /// Its boot id. Without it, a request that never arrived is `unknown`.
        pub boot: Option<String>,
    }
}

responses! {
    /// One worker's reply or error.
    pub struct RequestResult {
        /// The worker's id.
        pub node: String,
        /// Its name.
        pub node_name: Option<String>,
        /// What was asked: `APP` or `APP/NAME`.
        pub class: String,
        /// The request's id. Release 0.1.0 omits it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub id: Option<String>,
        /// Whether the request was carried out.
        pub outcome: Option<Outcome>,
        /// Why it failed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub error: Option<NodeError>,
        /// The reply: JSON unchanged, other text as a string.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<Value>)]
        pub reply: Option<Box<RawValue>>,
        /// A reply that is not UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reply_base64: Option<String>,
    }

    /// What a worker remembers of a request.
    pub struct RequestOutcome {
        /// The worker's id.
        pub node: String,
        /// Its name.
        pub node_name: String,
        /// The request's id.
        pub id: String,
        /// What became of it.
        pub outcome: RequestState,
        /// Why it failed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub error: Option<NodeError>,
        /// The reply: JSON unchanged, other text as a string.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<Value>)]
        pub reply: Option<Box<RawValue>>,
        /// A reply that is not UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reply_base64: Option<String>,
    }
}

/// What became of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(rename_all = "snake_case")]
pub enum RequestState {
    /// The worker is still working on it.
    Running,
    /// It was carried out.
    Done,
    /// It was not carried out, and will not be.
    NotDone,
    /// It may have been carried out.
    #[default]
    #[serde(other)]
    Unknown,
}

impl RequestResult {
    /// The fields that all routes for many workers share.
    pub fn result(&self) -> NodeResult {
        let (node, node_name) = (self.node.clone(), self.node_name.clone());
        NodeResult { node, node_name, outcome: self.outcome, error: self.error.clone() }
    }
}

/// Tells the reply `null` from no reply.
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
