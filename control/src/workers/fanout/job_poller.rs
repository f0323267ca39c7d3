//! Starts a job on one worker, and polls its response part by part.
//!
//! If the worker moves to another control node, the same part is requested again through that node. The request itself
//! is sent a second time only if the worker confirms that the first one never arrived.

use super::{MAX_COLLECTED_BYTES, ResponseEvent, WorkerResponse};
use crate::lifecycle::Lifecycle;
use crate::workers::requests::{WorkerRequest, WorkerRequests};
use crate::workers::route::Hop;
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use longshore_transport::Account;
use longshore_wire::job::{PartRequest, ResponsePart};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use ulid::Ulid;

/// The worker enforces the timeout itself. Its response gets this much additional time.
const RESPONSE_MARGIN: Duration = Duration::from_secs(2);
/// The delay before a request that was rejected as busy is sent again.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The delay between polls while a worker is disconnected during a long job.
const DISCONNECTED_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time to send the cancellation of a job to its worker.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all pollers of one fan-out share.
#[derive(Debug)]
pub(super) struct FanOutContext {
    pub(super) requests: WorkerRequests,
    pub(super) lifecycle: Lifecycle,
    /// The encoded [`JobRequest`](longshore_wire::job::JobRequest).
    pub(super) body: Bytes,
    /// Whether the job may go to a worker below the floor, as an upgrade and a ping may.
    pub(super) ignores_floor: bool,
    pub(super) max_part_bytes: u32,
    pub(super) timeout: Duration,
    /// How long a worker may be disconnected after its job has started.
    pub(super) disconnect_timeout: Duration,
    /// The fan-out's share of the memory budget, which is released on drop.
    pub(super) _memory: Account,
}

/// Polls the job on one worker. Dropping it before the last part cancels the job.
#[derive(Debug)]
pub(super) struct JobPoller {
    context: Arc<FanOutContext>,
    worker: NodeId,
    /// The job's id, once the request has been sent.
    job: Option<RequestId>,
    /// The number of the next part, or `None` after the last one.
    next_part: Option<u32>,
    deadline: Instant,
}

impl JobPoller {
    pub(super) fn new(context: Arc<FanOutContext>, worker: NodeId) -> Self {
        Self { context, worker, job: None, next_part: Some(0), deadline: Instant::now() }
    }

    /// Yields all parts of the response.
    pub(super) fn into_stream(self) -> impl Stream<Item = WorkerResponse> + Send {
        stream::unfold(self, |mut poller| async move {
            let event = poller.next_event().await?;
            Some((WorkerResponse { worker: poller.worker, event }, poller))
        })
    }

    /// Collects the complete response. A multi-part response needs one of `permits`, which limits how many are in
    /// memory.
    pub(super) async fn collect(mut self, permits: Arc<Semaphore>) -> (NodeId, Result<Bytes, Failure>) {
        let mut buffer = BytesMut::new();
        let mut permit = None;
        loop {
            let result = match self.next_event().await {
                Some(ResponseEvent::Part(bytes)) if buffer.len() + bytes.len() <= MAX_COLLECTED_BYTES => {
                    buffer.extend_from_slice(&bytes);
                    if permit.is_none() {
                        permit = Arc::clone(&permits).acquire_owned().await.ok();
                    }
                    continue;
                }
                Some(ResponseEvent::End(Ok(bytes))) if buffer.is_empty() => Ok(bytes),
                Some(ResponseEvent::End(Ok(bytes))) if buffer.len() + bytes.len() <= MAX_COLLECTED_BYTES => {
                    buffer.extend_from_slice(&bytes);
                    Ok(buffer.freeze())
                }
                Some(ResponseEvent::End(Err(failure))) => Err(failure),
                _ => {
                    let message = format!("response dropped: it has more than {MAX_COLLECTED_BYTES} bytes");
                    Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::TooLarge, message) })
                }
            };
            return (self.worker, result);
        }
    }

    async fn next_event(&mut self) -> Option<ResponseEvent> {
        let number = self.next_part?;
        let part = match number {
            0 => self.start_job().await,
            _ => self.poll_part(number, None).await,
        };
        self.next_part = None;
        Some(match part {
            Ok(ResponsePart::More(bytes) | ResponsePart::Last(bytes)) if bytes.len() > self.max_response_bytes() => {
                let message = "the worker sent more data than requested; its response was dropped";
                ResponseEvent::End(Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::TooLarge, message) }))
            }
            Ok(ResponsePart::More(bytes)) => {
                self.next_part = Some(number + 1);
                ResponseEvent::Part(bytes.into())
            }
            Ok(ResponsePart::Last(bytes)) => ResponseEvent::End(Ok(bytes.into())),
            Ok(ResponsePart::Failed(failure)) => ResponseEvent::End(Err(failure)),
            Ok(ResponsePart::NeverReceived | ResponsePart::Forgotten) => {
                let message = "the worker no longer has this job: it has restarted, or was disconnected for too long";
                ResponseEvent::End(Err(Failure::unknown(Code::Unavailable, message)))
            }
            Err(failure) => ResponseEvent::End(Err(self.with_timeout_message(failure))),
        })
    }

    /// The size limit of a received part: the part size plus the size of the request, which some handlers echo in one
    /// piece.
    fn max_response_bytes(&self) -> usize {
        usize::try_from(self.context.max_part_bytes).unwrap_or(usize::MAX).saturating_add(self.context.body.len())
    }

    /// Sends the request, and returns the first part.
    async fn start_job(&mut self) -> Result<ResponsePart, Failure> {
        if !self.context.ignores_floor {
            self.context.requests.check_floor(self.worker)?;
        }
        self.deadline = Instant::now() + self.context.timeout + RESPONSE_MARGIN;
        loop {
            let job = RequestId::from(Ulid::generate());
            let boot = self.context.requests.boot_id(self.worker);
            self.job = Some(job);
            let failure = match self.send(class::ASK, job, self.context.body.clone()).await {
                Err(failure) if failure.outcome != Outcome::NotDone => failure,
                result => return result,
            };
            // The request may have arrived, with only its response lost.
            match self.poll_part(0, boot).await {
                Ok(ResponsePart::NeverReceived) => {
                    tracing::debug!(worker = %self.worker, "a request to a worker was lost in transit; retrying")
                }
                Ok(ResponsePart::Forgotten) | Err(_) => return Err(failure),
                part => return part,
            }
        }
    }

    /// Requests part `number` of the job's response. `boot` is the worker's boot id when the job was sent.
    async fn poll_part(&self, number: u32, boot: Option<RequestId>) -> Result<ResponsePart, Failure> {
        let more = PartRequest {
            job: self.job.unwrap_or_default(),
            number,
            max_part_bytes: self.context.max_part_bytes,
            boot,
        };
        let part = self.send(class::MORE, RequestId::default(), encode(&more).into()).await;
        // The outcome of a failed poll says nothing about the job.
        part.map_err(|failure| Failure { outcome: Outcome::Unknown, ..failure })
    }

    async fn send(&self, class: &str, id: RequestId, body: Bytes) -> Result<ResponsePart, Failure> {
        let worker = self.worker;
        let deadline = self.deadline;
        let request = WorkerRequest { worker, id, class: class.to_owned(), body, hop: Hop::Allowed, deadline };
        let mut disconnected_since = None;
        let reply = loop {
            match self.context.requests.send(&request).await {
                Err(Failure { code: Code::Busy, outcome, .. })
                    if (outcome == Outcome::NotDone || class == class::MORE)
                        && Instant::now() + BUSY_RETRY_DELAY < deadline =>
                {
                    sleep(BUSY_RETRY_DELAY).await;
                }
                Err(failure) if class == class::MORE && is_unreachable(failure.code) => {
                    let since = *disconnected_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= self.context.disconnect_timeout
                        || Instant::now() + 2 * DISCONNECTED_RETRY_DELAY >= deadline
                    {
                        return Err(failure);
                    }
                    sleep(DISCONNECTED_RETRY_DELAY).await;
                }
                reply => break reply?,
            }
        };
        decode(&reply)
            .map_err(|error| Failure::unknown(Code::Internal, format!("cannot decode the worker's response: {error}")))
    }

    /// Replaces the message of a timeout with one that states the fan-out's timeout.
    fn with_timeout_message(&self, failure: Failure) -> Failure {
        match failure.code {
            Code::Timeout => {
                let message = format!("no response within {} s", self.context.timeout.as_secs_f32());
                Failure { message, ..failure }
            }
            _ => failure,
        }
    }
}

/// Whether the code means that there is currently no route to the worker.
const fn is_unreachable(code: Code) -> bool {
    matches!(code, Code::NotConnected | Code::NotOwner | Code::Unavailable)
}

impl Drop for JobPoller {
    fn drop(&mut self) {
        let (Some(job), Some(_)) = (self.job, self.next_part) else { return };
        let context = Arc::clone(&self.context);
        let worker = self.worker;
        self.context.lifecycle.spawn_task(async move {
            let class = class::STOP.to_owned();
            let body = encode(&job).into();
            let deadline = Instant::now() + CANCEL_TIMEOUT;
            let stop = WorkerRequest { worker, id: RequestId::default(), class, body, hop: Hop::Allowed, deadline };
            if let Err(failure) = context.requests.send(&stop).await {
                tracing::debug!(%worker, %failure, "failed to cancel a job; the worker will cancel it when polling stops");
            }
        });
    }
}
