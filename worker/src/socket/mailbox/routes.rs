//! The routes through which a task receives requests and replies to them.

use super::{LONG_POLL_TIMEOUT, Mailbox, PendingRequest, RequestBody};
use crate::socket::AppState;
use axum::body::Body;
use axum::extract::State;
use bytes::Bytes;
use futures_util::StreamExt as _;
use longshore_api::kv::Encoding;
use longshore_api::socket::{self, CancellationQuery, IncomingRequest, ReplyQuery, RequestCancellation};
use longshore_api::{Json, Raw};
use longshore_http::{Input, Problem, Reply, Routes};
use longshore_wire::{Code, Failure, Outcome, RequestId};
use tokio::time::timeout;

/// A longer body is not part of the poll's response.
const MAX_INLINE_BYTES: usize = 1024 * 1024;
const MAX_ERROR_BYTES: usize = 1024 * 1024;

pub(in crate::socket) fn routes(routes: Routes<AppState>) -> Routes<AppState> {
    routes
        .add(socket::NEXT_REQUEST, poll_request)
        .add(socket::REQUEST_BODY, get_body)
        .add(socket::CANCELLATION, get_cancellation)
        .add_streamed(socket::REPLY, post_reply)
}

/// Fails a request whose task has hung up before the poll's response was complete.
struct Undelivered<'a>(Option<(&'a Mailbox, RequestId)>);

impl Drop for Undelivered<'_> {
    fn drop(&mut self) {
        if let Some((mailbox, id)) = self.0 {
            mailbox.remove(id);
        }
    }
}

async fn poll_request(
    State(app): State<AppState>,
    _: Input<0>,
) -> Result<Reply<Json<Option<IncomingRequest>>>, Problem> {
    // A connection left over from a finished run must not receive requests meant for its successor.
    let next = tokio::select! {
        biased;
        () = app.stop.cancelled() => None,
        next = app.mailbox.next_request(&app.spec.task) => next,
    };
    let Some((id, name, RequestBody { first, mut rest })) = next else { return Ok(Reply::none()) };
    let mut undelivered = Undelivered(Some((&app.mailbox, id)));
    let mut bytes = Vec::from(first);
    while let Some(chunks) = rest.as_mut().filter(|_| bytes.len() <= MAX_INLINE_BYTES) {
        match chunks.next().await {
            Some(Ok(chunk)) => bytes.extend_from_slice(&chunk),
            Some(Err(_)) => return Ok(Reply::none()),
            None => rest = None,
        }
    }
    undelivered.0 = None;
    let mut request =
        IncomingRequest { id: id.to_string(), name, body: None, body_base64: None, is_large: rest.is_some() };
    if request.is_large {
        let body = RequestBody { first: bytes.into(), rest };
        app.mailbox.with_request(id, &app.spec.task, |pending| pending.body = Some(body));
    } else {
        match Encoding::encode(bytes) {
            (text, Encoding::Utf8) => request.body = Some(text),
            (text, Encoding::Base64) => request.body_base64 = Some(text),
        }
    }
    Ok(Reply::json(&Some(request)))
}

async fn get_body(State(app): State<AppState>, input: Input<1>) -> Result<Reply<Raw>, Problem> {
    let body = app.mailbox.with_request(parse_id(&input.path[0])?, &app.spec.task, |pending| pending.body.take());
    Ok(Reply::stream(Body::from_stream(body.flatten().ok_or_else(not_found_failure)?.into_stream())))
}

async fn get_cancellation(
    State(app): State<AppState>,
    input: Input<1, CancellationQuery>,
) -> Result<RequestCancellation, Problem> {
    let token = |pending: &mut PendingRequest| pending.ended.token().clone();
    let Some(ended) = app.mailbox.with_request(parse_id(&input.path[0])?, &app.spec.task, token) else {
        return Ok(RequestCancellation { cancelled: true });
    };
    Ok(RequestCancellation {
        cancelled: input.query.wait && timeout(LONG_POLL_TIMEOUT, ended.cancelled()).await.is_ok(),
    })
}

/// Reads the whole reply even if nobody waits for it, because many clients read the response only afterwards.
async fn post_reply(State(app): State<AppState>, input: Input<1, ReplyQuery, Body>) -> Result<Reply<Raw>, Problem> {
    let Input { path: [id], query: ReplyQuery { failed }, body, .. } = input;
    let take = |pending: &mut PendingRequest| Some((pending.reply.take()?, pending.body.is_some()));
    let (caller, is_unread) = app.mailbox.with_request(parse_id(&id)?, &app.spec.task, take).flatten().unzip();
    let is_failure = failed || is_unread == Some(true);
    let (mut chunks, mut message) = (body.into_data_stream(), Vec::new());
    while let Some(chunk) = chunks.next().await {
        let chunk: Bytes = chunk.map_err(|error| Problem::invalid(format!("the reply is incomplete: {error}")))?;
        match &caller {
            Some(caller) if !is_failure => drop(caller.send(Ok(Some(chunk))).await),
            _ if message.len() < MAX_ERROR_BYTES => message.extend_from_slice(&chunk),
            _ => {}
        }
    }
    let done = |code, message| Err(Failure { code, message, outcome: Outcome::Done });
    let end = if failed {
        done(Code::Internal, String::from_utf8_lossy(&message).into_owned())
    } else if is_failure {
        let message = "the task replied without reading the body, which is over 1 MiB; it must use a client of 0.10.0, or GET /v1/requests/ID/body";
        done(Code::TooLarge, message.to_owned())
    } else {
        Ok(None)
    };
    caller.ok_or_else(not_found_failure)?.send(end).await.map_err(|_| not_found_failure())?;
    Ok(Reply::stream(()))
}

fn parse_id(text: &str) -> Result<RequestId, Problem> {
    text.parse().map_err(|error| Problem::invalid(format!("invalid request id: {error}")))
}

fn not_found_failure() -> Failure {
    Failure::new(Code::NotFound, "request not found for this task; its caller is no longer waiting for a reply")
}
