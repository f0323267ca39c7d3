//! Idempotent writes: runs a request with a request id at most once, and replays its response to retries
//! (docs/internals/decisions/0020).
//!
//! ```text
//! commit a claim on the id ──▶ run the handler ──▶ commit the response ──▶ respond
//! ```
//!
//! These steps continue if the client disconnects, because that is exactly when it will retry.

mod recording;

use super::audit;
use crate::api::Context;
use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use longshore_api::route::Spec;
use longshore_api::{instances, tasks, topics};
use longshore_http::kv::write_id;
use longshore_http::{BufferedRequest, Endpoint, Problem};
use longshore_state::{Command, ResponseCommand};
use longshore_wire::kv::WriteId;
use longshore_wire::{Code, Failure, Outcome};
use recording::{Recording, RequestIdentity};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// How long a retry waits for the first attempt to finish. Also the idle timeout while draining a retry's upload.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a response is delayed while it is being stored. After that, the client gets it without the guarantee that a
/// retry can replay it.
const MAX_RESPONSE_DELAY: Duration = Duration::from_secs(3);
/// How long a node without a quorum retries storing a response or releasing a claim.
const PERSIST_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay before an idempotent write retries a failed step.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Limits concurrent idempotent writes. They outlive their connections, so the connection limit does not bound them.
static IN_FLIGHT_PERMITS: Semaphore = Semaphore::const_new(256);

/// Serves an authorized request, at most once if it has a request id and its handler does not deduplicate by itself.
pub(crate) async fn serve(context: &Arc<Context>, endpoint: Endpoint, request: Request) -> Result<Response, Problem> {
    let received = endpoint.receive(request).await?;
    let spec = endpoint.spec;
    let headers = received.request.headers();
    if !spec.dedup
        && spec.takes_request_id()
        && headers.contains_key(longshore_api::header::REQUEST_ID)
        && let Some(id) = write_id(headers)?
    {
        // Boxed to keep the future of all other requests small.
        return Box::pin(serve_idempotent(context, endpoint, received, id)).await;
    }
    Ok(audit::run_audited(&context.group, &endpoint, received).await)
}

/// Runs a request at most once for its id, in a background task that continues if the client disconnects.
async fn serve_idempotent(
    context: &Arc<Context>,
    endpoint: Endpoint,
    received: BufferedRequest,
    id: WriteId,
) -> Result<Response, Problem> {
    let attempt =
        Attempt { context: Arc::clone(context), identity: RequestIdentity::new(id.id, &received), since: id.since };
    // The outcome is unknown: an earlier attempt may have run, and the id has not been looked up yet.
    let busy = |_| Failure::unknown(Code::Busy, "too many writes with a request id are in progress; try again later");
    let permit = IN_FLIGHT_PERMITS.try_acquire().map_err(busy)?;
    let (response_tx, response) = oneshot::channel();
    context.lifecycle.spawn_task(async move {
        attempt.run(endpoint, received, response_tx).await;
        drop(permit);
    });
    Ok(response.await.map_err(|_| Failure::unknown(Code::Unavailable, "this control node is stopping"))?)
}

/// Whether a route frees space on the control nodes, or must precede one that does.
fn frees_space(route: &Spec) -> bool {
    let paths = [
        topics::SET_RETENTION.spec().path,
        topics::SET_QUOTA.spec().path,
        instances::STOP.spec().path,
        tasks::STOP.spec().path,
    ];
    route.method == Method::DELETE || paths.contains(&route.path)
}

/// One attempt to execute a request with a request id.
struct Attempt {
    context: Arc<Context>,
    /// The key under which the response is stored, and the cipher that encrypts it.
    identity: RequestIdentity,
    /// A log index that was committed before the client's first attempt.
    since: u64,
}

impl Attempt {
    /// Claims the request id and runs the handler, or replays the response of an earlier attempt.
    async fn run(self, endpoint: Endpoint, received: BufferedRequest, response_tx: oneshot::Sender<Response>) {
        let deadline = Instant::now() + FIRST_ATTEMPT_TIMEOUT;
        let result = loop {
            if let Some(stored) = self.stored_response(deadline).await.transpose() {
                break stored;
            }
            let id = self.new_proposal_id();
            match self.context.group.propose_with_id(Some(id), self.claim_command()).await {
                Ok(_) => {
                    return self
                        .forward_and_store(
                            audit::run_audited(&self.context.group, &endpoint, received).await,
                            response_tx,
                        )
                        .await;
                }
                Err(failure) if failure.code == Code::Conflict && Instant::now() < deadline => sleep(RETRY_DELAY).await,
                // A full disk has no space for the claim. Repeating a removal is harmless, so it runs without one.
                Err(failure) if failure.code == Code::NoSpace && frees_space(endpoint.spec) => {
                    let _ = response_tx.send(audit::run_audited(&self.context.group, &endpoint, received).await);
                    return;
                }
                Err(failure) if failure.outcome == Outcome::NotDone => break Err(failure),
                Err(failure) => {
                    let _ = response_tx.send(Problem::from(failure).into_response());
                    // The claim may still commit and would then block every retry, so settle it and release it.
                    if self.propose_with_retries(id, self.claim_command()).await {
                        self.commit(ResponseCommand::Release { key: self.identity.key }).await;
                    }
                    return;
                }
            }
        };
        // Drain the upload: many clients read the response only after they have sent the whole body.
        let mut upload = received.request.into_body().into_data_stream();
        while let Ok(Some(Ok(_))) = timeout(FIRST_ATTEMPT_TIMEOUT, upload.next()).await {}
        let _ = response_tx.send(result.map_err(Problem::from).into_response());
    }

    /// Returns the stored response of the first attempt, waiting until `deadline` while that is still running. Returns
    /// `None` if the id is unclaimed.
    async fn stored_response(&self, deadline: Instant) -> Result<Option<Response>, Failure> {
        self.context.group.read_index().await.map_err(|failure| Failure { outcome: Outcome::Unknown, ..failure })?;
        loop {
            match self.context.group.state().response(&self.identity.key).map(|entry| &entry.response) {
                None => return Ok(None),
                Some(Some(sealed)) => return self.identity.replay(sealed).map(Some),
                Some(None) if Instant::now() < deadline => (),
                Some(None) => {
                    let reason = "the first request with this id is still running, or its control node has failed; \
                               retry, or check the state and use a new id";
                    return Err(Failure::unknown(Code::Timeout, reason));
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Forwards the response to the client and stores it. The client receives the end of the response only once a retry
    /// could replay it, or after [`MAX_RESPONSE_DELAY`].
    async fn forward_and_store(&self, response: Response, response_tx: oneshot::Sender<Response>) {
        let (head, body) = response.into_parts();
        let mut recording = Recording::new(&head);
        if body.size_hint().exact().is_some() {
            // The body is already in memory.
            let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
            recording.push(&bytes);
            let respond = async { drop(response_tx.send(Response::from_parts(head, bytes.into()))) };
            return self.store(recording, respond).await;
        }
        // `None` marks the regular end. Without it the body is aborted, so that the client cannot mistake it for
        // complete.
        let (chunk_tx, forwarded) = mpsc::channel(1);
        let forwarded = stream::try_unfold(forwarded, |mut forwarded| async move {
            let chunk: Option<Bytes> = forwarded.recv().await.ok_or(std::io::ErrorKind::UnexpectedEof)?;
            Ok::<_, std::io::Error>(chunk.map(|chunk| (chunk, forwarded)))
        });
        let _ = response_tx.send(Response::from_parts(head, Body::from_stream(forwarded)));
        let mut body = body.into_data_stream();
        loop {
            let next = tokio::select! {
                next = body.next() => next,
                () = chunk_tx.closed() => break,
            };
            let Some(chunk) = next else {
                return self.store(recording, async { drop(chunk_tx.send(None).await) }).await;
            };
            let Ok(chunk) = chunk else { break };
            recording.push(&chunk);
            let _ = chunk_tx.send(Some(chunk)).await;
        }
        // Dropping the body cancels the jobs on the workers, as for a request without an id.
        drop((body, chunk_tx));
        self.store(recording.into_incomplete(), async {}).await;
    }

    /// Stores the recording. Runs `respond` once it is stored, or after [`MAX_RESPONSE_DELAY`] at the latest.
    async fn store(&self, recording: Recording, respond: impl Future<Output = ()>) {
        let mut storing = std::pin::pin!(self.commit(self.identity.finish_command(recording)));
        match timeout(MAX_RESPONSE_DELAY, &mut storing).await {
            Ok(()) => respond.await,
            Err(_) => tokio::join!(respond, storing).0,
        }
    }

    /// Returns the Raft command that claims the request id for this attempt.
    fn claim_command(&self) -> Command {
        Command::Response(ResponseCommand::Claim { key: self.identity.key, since: self.since })
    }

    /// Generates a unique id for one Raft proposal of this attempt.
    fn new_proposal_id(&self) -> WriteId {
        WriteId { id: ulid::Ulid::generate().into(), since: self.context.group.committed_index() }
    }

    /// Commits a command that stores the response or releases the claim, with retries. Logs a failure.
    async fn commit(&self, command: ResponseCommand) {
        if !self.propose_with_retries(self.new_proposal_id(), Command::Response(command)).await {
            tracing::warn!("failed to store a response; a retry of the request will get the outcome `unknown`");
        }
    }

    /// Retries a proposal until its result is certain or [`PERSIST_TIMEOUT`] has elapsed. Returns whether the command
    /// succeeded.
    async fn propose_with_retries(&self, id: WriteId, command: Command) -> bool {
        let deadline = Instant::now() + PERSIST_TIMEOUT;
        while let Err(failure) = self.context.group.propose_with_id(Some(id), command.clone()).await {
            if matches!(failure.code, Code::Conflict | Code::Forgotten) || Instant::now() >= deadline {
                return false;
            }
            sleep(RETRY_DELAY).await;
        }
        true
    }
}
