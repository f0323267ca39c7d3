//! Idempotent writes: runs a request with a request id at most once, and replays its response to retries
//! (docs/decisions/0020).
//!
//! ```text
//! commit a claim on the id ──▶ run the handler ──▶ commit the response ──▶ respond
//! ```
//!
//! These steps continue if the client disconnects, because that is exactly when it will retry.

mod recording;

use super::{Context, audit};
use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use longshore_http::kv::write_id;
use longshore_http::{Endpoint, Problem, Received};
use longshore_state::{Command, ResponseCommand};
use longshore_wire::kv::WriteId;
use longshore_wire::{Code, Failure, Outcome};
use recording::{Identity, Recording};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// How long a retry waits for the first attempt to finish. Also the idle timeout while draining a retry's upload.
const WAIT: Duration = Duration::from_secs(10);
/// How long a response is delayed while it is being stored. After that, the client gets it without the guarantee that a
/// retry can replay it.
const HOLD: Duration = Duration::from_secs(3);
/// How long a node without a quorum retries storing a response or releasing a claim.
const PERSIST: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_millis(200);

/// Limits concurrent idempotent writes. They outlive their connections, so the connection limit does not bound them.
static RUNNING: Semaphore = Semaphore::const_new(256);

/// Serves an authorized request, at most once if it has a request id and its handler does not deduplicate by itself.
pub(super) async fn serve(context: &Arc<Context>, endpoint: Endpoint, request: Request) -> Result<Response, Problem> {
    let received = endpoint.receive(request).await?;
    let spec = endpoint.spec;
    let headers = received.request.headers();
    if !spec.dedup
        && spec.takes_request_id()
        && headers.contains_key(longshore_api::header::REQUEST_ID)
        && let Some(id) = write_id(headers)?
    {
        // Boxed to keep the future of all other requests small.
        return Box::pin(serve_once(context, endpoint, received, id)).await;
    }
    Ok(audit::run(&context.group, &endpoint, received).await)
}

async fn serve_once(
    context: &Arc<Context>,
    endpoint: Endpoint,
    received: Received,
    id: WriteId,
) -> Result<Response, Problem> {
    let attempt = Attempt { context: Arc::clone(context), identity: Identity::new(id.id, &received), since: id.since };
    let supported = context.read_newest().await.check_command(&attempt.claim());
    if supported.is_err_and(|failure| failure.code == Code::Unsupported) {
        // The feature level is too low. Older control nodes ignore the id too.
        return Ok(audit::run(&context.group, &endpoint, received).await);
    }
    // The outcome is unknown: an earlier attempt may have run, and the id has not been looked up yet.
    let busy = |_| Failure::unknown(Code::Busy, "too many writes with a request id are in progress; try again later");
    let permit = RUNNING.try_acquire().map_err(busy)?;
    let (caller, response) = oneshot::channel();
    context.lifecycle.spawn_work(async move {
        attempt.run(endpoint, received, caller).await;
        drop(permit);
    });
    Ok(response.await.map_err(|_| Failure::unknown(Code::Unavailable, "this control node is stopping"))?)
}

/// One attempt to execute a request with a request id.
struct Attempt {
    context: Arc<Context>,
    identity: Identity,
    since: u64,
}

impl Attempt {
    async fn run(self, endpoint: Endpoint, received: Received, caller: oneshot::Sender<Response>) {
        let deadline = Instant::now() + WAIT;
        let result = loop {
            if let Some(first) = self.first_response(deadline).await.transpose() {
                break first;
            }
            let id = self.proposal_id();
            match self.context.group.propose_as(Some(id), self.claim()).await {
                Ok(_) => return self.record(audit::run(&self.context.group, &endpoint, received).await, caller).await,
                Err(failure) if failure.code == Code::Conflict && Instant::now() < deadline => sleep(PAUSE).await,
                Err(failure) if failure.outcome == Outcome::NotDone => break Err(failure),
                Err(failure) => {
                    let _ = caller.send(Problem::from(failure).into_response());
                    // The claim may still commit and would then block every retry, so settle it and release it.
                    if self.persist(id, self.claim()).await {
                        self.commit(ResponseCommand::Release { key: self.identity.key }).await;
                    }
                    return;
                }
            }
        };
        // Drain the upload: many clients read the response only after they have sent the whole body.
        let mut upload = received.request.into_body().into_data_stream();
        while let Ok(Some(Ok(_))) = timeout(WAIT, upload.next()).await {}
        let _ = caller.send(result.map_err(Problem::from).into_response());
    }

    /// Returns the stored response of the first attempt, waiting until `deadline` while that is still running. Returns
    /// `None` if the id is unclaimed.
    async fn first_response(&self, deadline: Instant) -> Result<Option<Response>, Failure> {
        self.context.group.read_index().await.map_err(|failure| Failure { outcome: Outcome::Unknown, ..failure })?;
        loop {
            match self.context.group.state().response(&self.identity.key).map(|entry| &entry.response) {
                None => return Ok(None),
                Some(Some(sealed)) => return self.identity.replay(sealed).map(Some),
                Some(None) if Instant::now() < deadline => (),
                Some(None) => {
                    let why = "the first request with this id is still running, or its control node has failed; \
                               retry, or check the state and use a new id";
                    return Err(Failure::unknown(Code::Timeout, why));
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Forwards the response to the client and stores it. The client receives the end of the response only once a retry
    /// could replay it, or after [`HOLD`].
    async fn record(&self, response: Response, caller: oneshot::Sender<Response>) {
        let (head, body) = response.into_parts();
        let mut recording = Recording::new(&head);
        if body.size_hint().exact().is_some() {
            // The body is already in memory.
            let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
            recording.push(&bytes);
            let answer = async { drop(caller.send(Response::from_parts(head, bytes.into()))) };
            return self.store(recording, answer).await;
        }
        // `None` marks the regular end. Without it the body is aborted, so that the client cannot mistake it for
        // complete.
        let (chunks, passed) = mpsc::channel(1);
        let passed = stream::try_unfold(passed, |mut passed| async move {
            let chunk: Option<Bytes> = passed.recv().await.ok_or(std::io::ErrorKind::UnexpectedEof)?;
            Ok::<_, std::io::Error>(chunk.map(|chunk| (chunk, passed)))
        });
        let _ = caller.send(Response::from_parts(head, Body::from_stream(passed)));
        let mut body = body.into_data_stream();
        loop {
            let next = tokio::select! {
                next = body.next() => next,
                () = chunks.closed() => break,
            };
            let Some(chunk) = next else { return self.store(recording, async { drop(chunks.send(None).await) }).await };
            let Ok(chunk) = chunk else { break };
            recording.push(&chunk);
            let _ = chunks.send(Some(chunk)).await;
        }
        // Dropping the body cancels the jobs on the workers, as for a request without an id.
        drop((body, chunks));
        self.store(recording.incomplete(), async {}).await;
    }

    /// Stores the recording. Runs `respond` once it is stored, or after [`HOLD`] at the latest.
    async fn store(&self, recording: Recording, answer: impl Future<Output = ()>) {
        let mut storing = std::pin::pin!(self.commit(self.identity.finish(recording)));
        match timeout(HOLD, &mut storing).await {
            Ok(()) => answer.await,
            Err(_) => tokio::join!(answer, storing).0,
        }
    }

    fn claim(&self) -> Command {
        Command::Response(ResponseCommand::Claim { key: self.identity.key, since: self.since })
    }

    fn proposal_id(&self) -> WriteId {
        WriteId { id: ulid::Ulid::generate().into(), since: self.context.group.index() }
    }

    async fn commit(&self, command: ResponseCommand) {
        if !self.persist(self.proposal_id(), Command::Response(command)).await {
            tracing::warn!("failed to store a response; a retry of the request will get the outcome `unknown`");
        }
    }

    /// Retries a proposal until its result is certain or [`PERSIST`] has elapsed. Returns whether the command
    /// succeeded.
    async fn persist(&self, id: WriteId, command: Command) -> bool {
        let deadline = Instant::now() + PERSIST;
        while let Err(failure) = self.context.group.propose_as(Some(id), command.clone()).await {
            if matches!(failure.code, Code::Conflict | Code::Forgotten) || Instant::now() >= deadline {
                return false;
            }
            sleep(PAUSE).await;
        }
        true
    }
}
