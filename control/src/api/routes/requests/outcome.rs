//! `GET /v1/nodes/{node}/requests/{id}`: looks up the outcome of a request whose reply was lost.

use super::{encode_reply, missing_response};
use crate::api::Api;
use crate::api::middleware::access::CallerName;
use crate::api::middleware::site::Site;
use crate::api::views::lines::node_error;
use crate::api::views::read::parse_field;
use crate::api::views::targets::find_worker;
use crate::workers::FanOutRequest;
use futures_util::StreamExt as _;
use longshore_api::requests::{self, NodeError, RequestOutcome, RequestState};
use longshore_http::{Input, Problem, convert};
use longshore_state::Node;
use longshore_wire::job::{OutcomeQuery, ResponsePart, handler};
use longshore_wire::{Code, Failure, Outcome, RequestId, Role, decode, encode};
use std::time::Duration;

/// Timeout for the lookup. It is short because the worker responds from memory.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Queries a worker for the outcome of an earlier request.
pub(super) async fn outcome(api: Api, input: Input<2, requests::OutcomeQuery>) -> Result<RequestOutcome, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let Input { path: [node, id], query, .. } = input;
    let id = parse_field::<RequestId>("id", &id)?;
    let boot = query.boot.map(|boot| parse_field("boot", &boot)).transpose()?;
    let state = site.view(api.read_best_effort().await);
    let worker = find_worker(&state, &node)?;
    let workers = vec![worker.id];
    let body = encode(&OutcomeQuery { id, boot });
    let request = FanOutRequest {
        workers,
        handler: handler::OUTCOME,
        body,
        caller,
        timeout: LOOKUP_TIMEOUT,
        max_concurrency: None,
        disconnect_timeout: None,
    };
    let responses = api.fan_out.collect_responses(request)?;
    let result = match std::pin::pin!(responses).next().await.ok_or_else(missing_response)?.1 {
        Ok(reply) => decode(&reply).unwrap_or(ResponsePart::Forgotten),
        // A worker that lacks this handler stores no results.
        Err(Failure { code: Code::NotFound | Code::Unsupported, .. }) => ResponsePart::Forgotten,
        // The client would mistake the lookup's "not done" for the outcome of the original request.
        Err(failure) => return Err(Failure { outcome: Outcome::Unknown, ..failure }.into()),
    };
    let outcome = match &result {
        ResponsePart::Last(_) | ResponsePart::Failed(Failure { outcome: Outcome::Done, .. }) => RequestState::Done,
        ResponsePart::NeverReceived | ResponsePart::Failed(Failure { outcome: Outcome::NotDone, .. }) => {
            RequestState::NotDone
        }
        ResponsePart::Forgotten | ResponsePart::Failed(_) => RequestState::Unknown,
        ResponsePart::More(_) => RequestState::Running,
    };
    let node = worker.id.to_string();
    let node_name = worker.name.clone();
    let mut response = RequestOutcome { node, node_name, id: id.to_string(), outcome, ..RequestOutcome::default() };
    match result {
        ResponsePart::Last(reply) => (response.reply, response.reply_base64) = encode_reply(&reply),
        ResponsePart::Failed(failure) => {
            response.error =
                Some(NodeError { outcome: Some(convert::outcome(failure.outcome)), ..node_error(&failure) })
        }
        _ => {}
    }
    Ok(response)
}

/// If the outcome is unknown, appends the command that looks it up. `worker` is the worker's record from before the
/// request, so that the hint has the right boot id.
pub(super) fn add_outcome_hint(mut failure: Failure, worker: Option<&Node>, id: RequestId) -> Failure {
    if failure.outcome == Outcome::Unknown
        && let Some(worker) = worker
        && let Some(boot) = worker.boot(Role::Worker)
    {
        failure.message += &format!("; to check later: `longshore outcome {} {id} --boot {boot}`", worker.name);
    }
    failure
}
