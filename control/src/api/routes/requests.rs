//! Requests to workers: `/v1/nodes/N/request` addresses one worker; `/v1/requests`, `/v1/exec`, `/v1/files` and
//! `/v1/upgrades` address many.
//!
//! Responses from many workers are streamed as JSON lines as they arrive. Forwarding a request needs no quorum.

mod data;
mod data_transfer;
mod exec;
mod files;
mod map;
mod outcome;
mod queue;
mod upgrade;

use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::lines::{LinesResponse, node_error, stream_lines};
use crate::api::views::read::parse_field;
use crate::api::views::targets::{self, Targets, find_worker};
use crate::api::{Api, Routes};
use crate::workers::{FanOutRequest, app_request};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::StreamExt as _;
use longshore_api::Outcome;
use longshore_api::requests::{self, FleetRequest, NodeRequest, RequestResult};
use longshore_http::{Input, Problem, convert};
use longshore_state::State;
use longshore_wire::job::{AppRequest, MAX_BODY_BYTES, handler};
use longshore_wire::json::ExactJson;
use longshore_wire::{Code, Failure, NodeId, RequestId, TaskId, encode};
use serde_json::value::RawValue;
use std::collections::HashMap;
use std::time::Duration;
use ulid::Ulid;

/// The name of the request handler that is used if the client names only the app.
const DEFAULT_REQUEST_NAME: &str = "main";
/// A body has six times its size as JSON, if it consists of control characters.
const MAX_JSON_BYTES: usize = 7 * MAX_BODY_BYTES;

pub(super) fn routes(routes: Routes) -> Routes {
    let routes = data_transfer::routes(routes);
    routes
        .add_limited(requests::SEND_ONE, MAX_JSON_BYTES, send_one)
        .add_limited(requests::SEND, MAX_JSON_BYTES, send)
        .add(requests::MAP, map::open)
        .add(requests::OUTCOME, outcome::outcome)
        .add(requests::EXEC, exec::exec)
        .add(longshore_api::data::LIST, data::list)
        .add(longshore_api::data::REMOVE, data::remove)
        .add(longshore_api::data::RESTORE, data::restore)
        .add(longshore_api::files::UPLOAD, files::upload)
        .add(longshore_api::files::SEND, files::send)
        .add(longshore_api::upgrades::UPGRADE, upgrade::upgrade)
        .with(queue::routes)
}

/// Sends a request to one worker, and returns its reply.
async fn send_one(api: Api, input: Input<1, (), NodeRequest>) -> Result<RequestResult, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let Input { path: [node], body: NodeRequest { class, body, timeout_ms, id }, .. } = input;
    let timeout = targets::parse_timeout(timeout_ms)?;
    let id: RequestId = id.map_or_else(|| Ok(Ulid::generate().into()), |id| parse_field("id", &id))?;
    let state = site.view(api.read_best_effort().await);
    let worker = find_worker(&state, &node)?;
    let (app, name) = class.split_once('/').unwrap_or((class.as_str(), DEFAULT_REQUEST_NAME));
    let call = WorkerCall { app, name, task: None, body: decode_body(body, None)? };
    let request = call.into_request((&state, &site), vec![worker.id], timeout)?;
    let responses = api.fan_out.with_id(id).collect_responses(FanOutRequest { caller, ..request })?;
    let (_, reply) = std::pin::pin!(responses).next().await.ok_or_else(missing_response)?;
    let reply = reply.map_err(|failure| outcome::add_outcome_hint(failure, Some(worker), id))?;
    Ok(request_result((worker.id, Some(&worker.name)), &class, id, Ok(&reply)))
}

/// Sends a request to many workers, and streams one result line per worker.
async fn send(api: Api, input: Input<0, (), FleetRequest>) -> LinesResponse<RequestResult> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let FleetRequest { selector, nodes, batch, timeout, app, name, task, body, body_base64 } = input.body;
    let timeout = targets::parse_timeout(timeout)?;
    let state = site.view(api.read_best_effort().await);
    let task = task.map(|task| state.nodes().resolve_task(&task)).transpose()?;
    let targets = Targets { selector, nodes, task: task.as_ref() }.resolve(&state)?;
    let batch = targets::parse_batch(batch, targets.len())?;
    let call = WorkerCall {
        app: &app,
        name: name.as_deref().unwrap_or(DEFAULT_REQUEST_NAME),
        task,
        body: decode_body(body, body_base64)?,
    };
    let class = match &name {
        Some(name) => format!("{app}/{name}"),
        None => app.clone(),
    };
    let request = call.into_request((&state, &site), targets.iter().map(|(id, _)| *id).collect(), timeout)?;
    let id = RequestId::from(Ulid::generate());
    // Add the per-worker hint only for a single worker. It would prevent the CLI from grouping identical errors.
    let only_worker = match targets.as_slice() {
        [(worker, _)] => state.nodes().node(*worker).cloned(),
        _ => None,
    };
    let responses =
        api.fan_out.with_id(id).collect_responses(FanOutRequest { caller, max_concurrency: batch, ..request })?;
    let count = targets.len();
    let names = targets.into_iter().collect::<HashMap<NodeId, String>>();
    let lines = responses.map(move |(worker, reply)| {
        let reply = reply.map_err(|failure| outcome::add_outcome_hint(failure, only_worker.as_ref(), id));
        [request_result((worker, names.get(&worker)), &class, id, reply.as_deref())]
    });
    Ok(stream_lines(&api, count, lines))
}

/// Converts a worker's reply or failure to the API's result. `class` names the handler, as `APP` or `APP/NAME`.
fn request_result(
    (node, name): (NodeId, Option<&String>),
    class: &str,
    id: RequestId,
    result: Result<&[u8], &Failure>,
) -> RequestResult {
    let (reply, reply_base64) = result.map(encode_reply).unwrap_or_default();
    RequestResult {
        node: node.to_string(),
        node_name: name.cloned(),
        class: class.to_owned(),
        id: Some(id.to_string()),
        outcome: Some(result.err().map_or(Outcome::Done, |failure| convert::outcome(failure.outcome))),
        error: result.err().map(node_error),
        reply,
        reply_base64,
    }
}

/// A call to one of the worker's built-in request handlers or to an app.
struct WorkerCall<'a> {
    /// The name of the app, or of a built-in handler.
    app: &'a str,
    /// The name of the app's request handler.
    name: &'a str,
    /// The task that must handle the call, if the client named one.
    task: Option<TaskId>,
    body: Vec<u8>,
}

impl WorkerCall<'_> {
    /// Builds the fan-out request. For an app, it selects the version that handles the call. The caller's name is left
    /// empty.
    fn into_request(
        self,
        (state, site): (&State, &Site),
        workers: Vec<NodeId>,
        timeout: Duration,
    ) -> Result<FanOutRequest, Failure> {
        let Self { app, name, task, body } = self;
        if body.len() > MAX_BODY_BYTES {
            let message = format!(
                "the body exceeds the limit of {MAX_BODY_BYTES} bytes for a request that names its workers; `request --any`, `map` and the clients take any size"
            );
            return Err(Failure::new(Code::TooLarge, message));
        }
        let build = |service, body, timeout| FanOutRequest {
            workers,
            handler: service,
            body,
            caller: String::new(),
            timeout,
            max_concurrency: None,
            disconnect_timeout: None,
        };
        match app {
            handler::ECHO => return Ok(build(handler::ECHO, body, timeout)),
            handler::NODE => return Ok(build(handler::NODE, body, timeout)),
            _ => {}
        }
        let app_version = state.flows().catalog().version_for_request(app, name).ok_or_else(|| {
            let message = match site.selector() {
                Some(site) => {
                    format!("no app '{app}' has a task on the nodes that match `{site}`; see `longshore flow list`")
                }
                None => format!(
                    "there is no app '{app}', nor a built-in handler (echo, node) of that name; see `longshore app list`"
                ),
            };
            Failure::new(Code::NotFound, message)
        })?;
        let handler = app_version.manifest.requests.get(name);
        let handler_timeout = handler.and_then(|handler| handler.timeout_ms).map_or(timeout, Duration::from_millis);
        let request = AppRequest { task, body, ..app_request(state, app, app_version, name) };
        Ok(build(handler::APP, encode(&request), timeout.min(handler_timeout)))
    }
}

/// Converts a request body to bytes: a JSON string becomes its contents, and any other JSON value stays JSON.
fn decode_body(body: Option<Box<RawValue>>, base64: Option<String>) -> Result<Vec<u8>, Problem> {
    match (body, base64) {
        (None, Some(text)) => {
            BASE64_STANDARD.decode(text).map_err(|error| Problem::invalid(format!("body_base64: {error}")))
        }
        (_, Some(_)) => Err(Problem::invalid("send either body or body_base64, not both")),
        (None, None) => Ok(Vec::new()),
        (Some(body), None) => serde_json::from_str(body.get())
            .or_else(|_| serde_json::to_string(&ExactJson::parse(body.get().as_bytes())?))
            .map(String::into_bytes)
            .map_err(|error| Problem::invalid(format!("body: {error}"))),
    }
}

/// Returns the fields `reply` and `reply_base64`. JSON is passed through, other text becomes a JSON string, and binary
/// data is base64-encoded.
fn encode_reply(reply: &[u8]) -> (Option<Box<RawValue>>, Option<String>) {
    longshore_wire::json::embed(reply)
        .map_or_else(|| (None, Some(BASE64_STANDARD.encode(reply))), |json| (Some(json), None))
}

/// Returns the error for a fan-out that ended without a response from the worker.
fn missing_response() -> Failure {
    Failure::unknown(Code::Internal, "internal error: this control node lost the worker's response")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_and_replies_preserve_json_text_and_binary() {
        let body = |text| serde_json::from_str(text).unwrap();
        let precise_numbers = "[89014103211118510720123,4.20]";
        for (text, bytes) in
            [("\"a text\"", "a text"), ("{\"a\": 1}", "{\"a\":1}"), ("null", ""), (precise_numbers, precise_numbers)]
        {
            assert_eq!(decode_body(body(text), None).unwrap(), bytes.as_bytes());
        }
        assert_eq!(decode_body(None, Some("AP8=".to_owned())).unwrap(), [0, 255]);
        assert!(decode_body(body("1"), Some("AP8=".to_owned())).is_err());
        let reply = |bytes: &[u8]| serde_json::to_string(&encode_reply(bytes)).unwrap();
        assert_eq!(reply(precise_numbers.as_bytes()), format!("[{precise_numbers},null]"));
        assert_eq!(reply(b"{\"a\":\n1}\n"), r#"[{"a":1},null]"#);
        assert_eq!(reply(b"up 3 days\n"), r#"["up 3 days\n",null]"#);
        assert_eq!(reply(&[0, 255]), r#"[null,"AP8="]"#);
    }
}
