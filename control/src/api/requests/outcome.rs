//! `GET /v1/nodes/{node}/requests/{id}`: looks up the outcome of a request whose reply was lost.

use super::lines::node_error;
use super::{encode_reply, no_answer, parse, worker_of};
use crate::api::Api;
use crate::api::access::CallerName;
use crate::api::site::Site;
use crate::workers::Question;
use futures_util::StreamExt as _;
use longshore_api::requests::{self, NodeError, RequestOutcome, RequestState};
use longshore_http::{Input, Problem, convert};
use longshore_state::Node;
use longshore_wire::ask::{OutcomeQuery, Part, service};
use longshore_wire::{Code, Failure, Outcome, RequestId, Role, decode, encode};
use std::time::Duration;

/// Timeout for the lookup. It is short because the worker responds from memory.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn outcome(api: Api, input: Input<2, requests::OutcomeQuery>) -> Result<RequestOutcome, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let Input { path: [node, id], query, .. } = input;
    let id = parse::<RequestId>("id", &id)?;
    let boot = query.boot.map(|boot| parse("boot", &boot)).transpose()?;
    let state = site.view(api.read_newest().await);
    let worker = worker_of(&state, &node)?;
    let workers = vec![worker.id];
    let body = encode(&OutcomeQuery { id, boot });
    let question =
        Question { workers, service: service::OUTCOME, body, caller, timeout: TIMEOUT, batch: None, away: None };
    let answers = api.fan_out.ask_whole(question)?;
    let result = match std::pin::pin!(answers).next().await.ok_or_else(no_answer)?.1 {
        Ok(reply) => decode(&reply).unwrap_or(Part::Forgotten),
        // A worker that lacks this handler stores no results.
        Err(Failure { code: Code::NotFound | Code::Unsupported, .. }) => Part::Forgotten,
        // The client would mistake the lookup's "not done" for the outcome of the original request.
        Err(failure) => return Err(Failure { outcome: Outcome::Unknown, ..failure }.into()),
    };
    let outcome = match &result {
        Part::Last(_) | Part::Failed(Failure { outcome: Outcome::Done, .. }) => RequestState::Done,
        Part::NeverAsked | Part::Failed(Failure { outcome: Outcome::NotDone, .. }) => RequestState::NotDone,
        Part::Forgotten | Part::Failed(_) => RequestState::Unknown,
        Part::More(_) => RequestState::Running,
    };
    let node = worker.id.to_string();
    let node_name = worker.name.clone();
    let mut answer = RequestOutcome { node, node_name, id: id.to_string(), outcome, ..RequestOutcome::default() };
    match result {
        Part::Last(reply) => (answer.reply, answer.reply_base64) = encode_reply(&reply),
        Part::Failed(failure) => {
            answer.error = Some(NodeError { outcome: Some(convert::outcome(failure.outcome)), ..node_error(&failure) })
        }
        _ => {}
    }
    Ok(answer)
}

/// If the outcome is unknown, appends the command that looks it up. `worker` is the worker's record from before the
/// request, so that the hint has the right boot id.
pub(super) fn advise(mut failure: Failure, worker: Option<&Node>, id: RequestId) -> Failure {
    if failure.outcome == Outcome::Unknown
        && let Some(worker) = worker
        && let Some(boot) = worker.boot(Role::Worker)
    {
        failure.message += &format!("; to check later: `longshore outcome {} {id} --boot {boot}`", worker.name);
    }
    failure
}
