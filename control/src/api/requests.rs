//! Questions to workers: `/v1/nodes/N/request` for one, `/v1/requests`, `/v1/exec`, `/v1/files` and `/v1/upgrades`
//! for many.
//!
//! The answers of many workers are lines of JSON, which leave as they come. None of this needs a majority.

pub(super) mod data;
mod exec;
mod files;
mod outcome;
mod targets;
mod upgrade;

pub(super) use exec::exec;
pub(super) use files::{send, upload};
pub(super) use outcome::outcome;
pub(super) use targets::worker_of;
pub(super) use upgrade::upgrade;

use super::access::CallerName;
use super::read::json;
use super::{Answer, Api, Context};
use crate::workers::Question;
use axum::body::Body;
use axum::extract::{Extension, Path};
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use longshore_http::Problem;
use longshore_state::State;
use longshore_wire::ask::{AppRequest, service};
use longshore_wire::json::ExactJson;
use longshore_wire::{Code, Failure, NodeId, RequestId, TaskId, encode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::io;
use std::time::Duration;
use targets::{Targets, Timeout};
use ulid::Ulid;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("POST /v1/nodes/{node}/request", longshore_api::Access::Operate, request)
        .untyped("GET /v1/nodes/{node}/requests/{id}", longshore_api::Access::Read, outcome)
        .untyped("POST /v1/requests", longshore_api::Access::Operate, requests)
        .untyped("GET /v1/data", longshore_api::Access::Read, data::list)
        .untyped("POST /v1/data/remove", longshore_api::Access::Operate, data::remove)
        .untyped("POST /v1/data/restore", longshore_api::Access::Operate, data::restore)
        .untyped("POST /v1/exec", longshore_api::Access::Admin, exec)
        .untyped("POST /v1/upgrades", longshore_api::Access::Admin, upgrade)
        .untyped("PUT /v1/files", longshore_api::Access::Admin, upload)
        .untyped("POST /v1/files", longshore_api::Access::Admin, send)
}

/// How many workers are asked.
const WORKERS: HeaderName = HeaderName::from_static("x-longshore-workers");
/// The request that an app's name alone means.
const MAIN: &str = "main";

/// Body of a request to one worker.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AskOne {
    /// `echo`, `node`, `APP` or `APP/NAME`.
    class: String,
    body: Option<Box<RawValue>>,
    #[serde(default)]
    timeout_ms: Timeout,
    /// For retries, and for asking about the outcome later.
    id: Option<RequestId>,
}

pub(super) async fn request(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    Path(node): Path<String>,
    body: Bytes,
) -> Answer {
    let AskOne { class, body, timeout_ms: Timeout(timeout), id } = json(&body)?;
    let id = id.unwrap_or_else(|| Ulid::generate().into());
    let state = api.read_newest().await;
    let worker = worker_of(&state, &node)?;
    let (app, name) = class.split_once('/').unwrap_or((class.as_str(), MAIN));
    let wish = Wish { app, name, task: None, body: bytes_of(body, None)? };
    let question = wish.question(&state, vec![worker.id], timeout)?;
    let answers = api.fan_out.with_id(id).ask_whole(Question { caller, ..question })?;
    let (_, reply) = std::pin::pin!(answers).next().await.ok_or_else(no_answer)?;
    let reply = reply.map_err(|failure| outcome::advise(failure, Some(worker), id));
    let answer = json!({"node": worker.id, "node_name": worker.name, "class": class, "id": id, "outcome": "done"});
    Ok(([(header::CONTENT_TYPE, "application/json")], with_reply(answer, &reply?)).into_response())
}

/// Body of a request to many workers.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AskMany {
    #[serde(rename = "where")]
    selector: Option<String>,
    #[serde(default)]
    nodes: Vec<String>,
    /// Most workers at a time: a number, or a part of all as `10%`.
    batch: Option<Value>,
    #[serde(default, alias = "timeout_ms")]
    timeout: Timeout,
    /// `echo`, `node`, or an app.
    app: String,
    /// Which of the app's requests.
    name: Option<String>,
    /// The task that shall answer.
    task: Option<TaskId>,
    body: Option<Box<RawValue>>,
    /// In place of `body`, for what is no text.
    body_base64: Option<String>,
}

pub(super) async fn requests(api: Api, Extension(CallerName(caller)): Extension<CallerName>, body: Bytes) -> Answer {
    let AskMany { selector, nodes, batch, timeout: Timeout(timeout), app, name, task, body, body_base64 } =
        json(&body)?;
    let state = api.read_newest().await;
    let targets = Targets { selector, nodes, task: task.as_ref() }.find(&state)?;
    let batch = targets::batch(batch, targets.len())?;
    let wish = Wish { app: &app, name: name.as_deref().unwrap_or(MAIN), task, body: bytes_of(body, body_base64)? };
    let class = match &name {
        Some(name) => format!("{app}/{name}"),
        None => app.clone(),
    };
    let question = wish.question(&state, targets.iter().map(|(id, _)| *id).collect(), timeout)?;
    let id = RequestId::from(Ulid::generate());
    // With many workers, advice would keep equal errors from being grouped.
    let single = targets.first().filter(|_| targets.len() == 1).and_then(|(worker, _)| state.node(*worker).cloned());
    let answers = api.fan_out.with_id(id).ask_whole(Question { caller, batch, ..question })?;
    let (count, names) = (targets.len(), targets.into_iter().collect::<HashMap<NodeId, String>>());
    let lines = answers.map(move |(worker, reply)| {
        let mut answer = json!({"node": worker, "node_name": names.get(&worker), "class": class, "id": id});
        match reply.map_err(|failure| outcome::advise(failure, single.as_ref(), id)) {
            Ok(reply) => {
                answer["outcome"] = "done".into();
                with_reply(answer, &reply) + "\n"
            }
            Err(failure) => {
                add_failure(&mut answer, &failure);
                format!("{answer}\n")
            }
        }
    });
    Ok(answer_lines(&api, count, lines))
}

/// A question to a built-in service or to an app.
struct Wish<'a> {
    app: &'a str,
    name: &'a str,
    task: Option<TaskId>,
    body: Vec<u8>,
}

impl Wish<'_> {
    fn question(self, state: &State, workers: Vec<NodeId>, timeout: Duration) -> Result<Question, Failure> {
        let Self { app, name, task, body } = self;
        let question = |service, body, timeout| {
            let (caller, batch, away) = (String::new(), None, None);
            Question { workers, service, body, caller, timeout, batch, away }
        };
        match app {
            service::ECHO => return Ok(question(service::ECHO, body, timeout)),
            service::NODE => return Ok(question(service::NODE, body, timeout)),
            _ => {}
        }
        let chosen = state.answering(app, name).ok_or_else(|| {
            let message =
                format!("there is no app '{app}', and no such built-in service (echo, node); see `longshore app list`");
            Failure::new(Code::NotFound, message)
        })?;
        let known = chosen.manifest.requests.get(name);
        let limit = known.and_then(|known| known.timeout_ms).map_or(timeout, Duration::from_millis);
        let request = AppRequest {
            app: app.to_owned(),
            version: chosen.version,
            digest: chosen.digest,
            size: Some(chosen.size),
            runtime: chosen.manifest.runtime.clone(),
            name: name.to_owned(),
            // Without a program, a running task may answer.
            entry: known.map(|known| known.entry.clone()).unwrap_or_default(),
            declared: known.is_some(),
            app_removed: state.last_removal(app),
            task,
            body,
        };
        Ok(question(service::APP, encode(&request), timeout.min(limit)))
    }
}

/// The bytes of a question: a text as it is, other JSON as JSON.
fn bytes_of(body: Option<Box<RawValue>>, base64: Option<String>) -> Result<Vec<u8>, Problem> {
    match (body, base64) {
        (None, Some(text)) => {
            BASE64_STANDARD.decode(text).map_err(|error| Problem::invalid(format!("body_base64: {error}")))
        }
        (_, Some(_)) => Err(Problem::invalid("there are a body and a body_base64; only one can be sent")),
        (None, None) => Ok(Vec::new()),
        (Some(body), None) => serde_json::from_str(body.get())
            .or_else(|_| serde_json::to_string(&ExactJson::parse(body.get().as_bytes())?))
            .map(String::into_bytes)
            .map_err(|error| Problem::invalid(format!("body: {error}"))),
    }
}

/// The answer with a worker's reply: JSON as it is, other text as a text, and other bytes in base64.
fn with_reply(mut answer: Value, reply: &[u8]) -> String {
    #[derive(Serialize)]
    struct Line<'a> {
        #[serde(flatten)]
        answer: &'a Value,
        reply: ExactJson<'a>,
    }
    if let Ok(line) = ExactJson::parse(reply).and_then(|reply| serde_json::to_string(&Line { answer: &answer, reply }))
    {
        return line;
    }
    match str::from_utf8(reply) {
        Ok(text) => answer["reply"] = text.into(),
        Err(_) => answer["reply_base64"] = BASE64_STANDARD.encode(reply).into(),
    }
    answer.to_string()
}

fn add_failure(answer: &mut Value, failure: &Failure) {
    answer["outcome"] = json!(failure.outcome);
    answer["error"] = json!({"code": failure.code, "detail": failure.message});
}

/// Answers with lines as they come. They are whole only if the body ends as it should.
fn answer_lines(api: &Context, workers: usize, lines: impl Stream<Item = String> + Send + 'static) -> Response {
    let stop = api.lifecycle.stop_token().clone();
    let body = stream::try_unfold((Box::pin(lines), stop), |(mut lines, stop)| async move {
        let next = tokio::select! {
            biased;
            () = stop.cancelled() => return Err(io::Error::other("this control node is stopping")),
            next = lines.next() => next,
        };
        Ok(next.map(|line| (Bytes::from(line), (lines, stop))))
    });
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson".to_owned()), (WORKERS, workers.to_string())];
    (headers, Body::from_stream(body)).into_response()
}

fn no_answer() -> Failure {
    Failure::unknown(Code::Internal, "the worker's answer was lost in this control node")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_and_replies_keep_their_kind() {
        let body = |text| serde_json::from_str(text).unwrap();
        let long = "[89014103211118510720123,4.20]";
        for (text, bytes) in [("\"a text\"", "a text"), ("{\"a\": 1}", "{\"a\":1}"), ("null", ""), (long, long)] {
            assert_eq!(bytes_of(body(text), None).unwrap(), bytes.as_bytes());
        }
        assert_eq!(bytes_of(None, Some("AP8=".to_owned())).unwrap(), [0, 255]);
        assert!(bytes_of(body("1"), Some("AP8=".to_owned())).is_err());
        assert_eq!(with_reply(json!({"n": 1}), long.as_bytes()), format!("{{\"n\":1,\"reply\":{long}}}"));
        let reply = |bytes: &[u8]| serde_json::from_str::<Value>(&with_reply(json!({}), bytes)).unwrap();
        assert_eq!(reply(b"{\"a\":1}\n"), json!({"reply": {"a": 1}}));
        assert_eq!(reply(b"up 3 days\n"), json!({"reply": "up 3 days\n"}));
        assert_eq!(reply(&[0, 255]), json!({"reply_base64": "AP8="}));
    }
}
