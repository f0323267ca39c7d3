//! `GET /v1/nodes/{node}/requests/{id}`: what became of a request whose reply was lost.

use super::{add_failure, no_answer, with_reply, worker_of};
use crate::api::access::CallerName;
use crate::api::{Answer, Api};
use crate::workers::Question;
use axum::Extension;
use axum::extract::{Path, Query};
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse as _;
use futures_util::StreamExt as _;
use longshore_state::Node;
use longshore_wire::ask::{OutcomeQuery, Part, service};
use longshore_wire::{Code, Failure, Outcome, RequestId, Role, decode, encode};
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;

/// The worker answers from memory.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::api) struct Boot {
    boot: Option<RequestId>,
}

pub(in crate::api) async fn outcome(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    Path((node, id)): Path<(String, RequestId)>,
    Query(Boot { boot }): Query<Boot>,
) -> Answer {
    let state = api.read_newest().await;
    let worker = worker_of(&state, &node)?;
    let (workers, body) = (vec![worker.id], encode(&OutcomeQuery { id, boot }));
    let question =
        Question { workers, service: service::OUTCOME, body, caller, timeout: TIMEOUT, batch: None, away: None };
    let answers = api.fan_out.ask_whole(question)?;
    let result = match std::pin::pin!(answers).next().await.ok_or_else(no_answer)?.1 {
        Ok(reply) => decode(&reply).unwrap_or(Part::Forgotten),
        // A worker without this service keeps no results.
        Err(Failure { code: Code::NotFound | Code::Unsupported, .. }) => Part::Forgotten,
        // "Not done" would be read as the outcome of the request.
        Err(failure) => return Err(Failure { outcome: Outcome::Unknown, ..failure }.into()),
    };
    let mut answer = json!({"node": worker.id, "node_name": worker.name, "id": id, "outcome": "done"});
    match result {
        Part::Last(reply) => {
            return Ok(([(CONTENT_TYPE, "application/json")], with_reply(answer, &reply)).into_response());
        }
        Part::Failed(failure) => {
            add_failure(&mut answer, &failure);
            answer["error"]["outcome"] = json!(failure.outcome);
        }
        Part::More(_) => answer["outcome"] = "running".into(),
        Part::NeverAsked => answer["outcome"] = "not_done".into(),
        Part::Forgotten => answer["outcome"] = "unknown".into(),
    }
    Ok(axum::Json(answer).into_response())
}

/// Adds how to resolve an unknown outcome. `worker` is its record from before the request.
pub(super) fn advise(mut failure: Failure, worker: Option<&Node>, id: RequestId) -> Failure {
    if let Some(worker) = worker.filter(|_| failure.outcome == Outcome::Unknown)
        && let Some(boot) = worker.boot(Role::Worker)
    {
        failure.message += &format!("; to ask later: `longshore outcome {} {id} --boot {boot}`", worker.name);
    }
    failure
}
