//! Starts a job on one worker, and polls its response part by part.
//!
//! If the worker moves to another control node, the same part is requested again through that node. The request itself
//! is sent a second time only if the worker confirms that the first one never arrived.

use super::{Answer, Event, MAX_WHOLE};
use crate::lifecycle::Lifecycle;
use crate::workers::requests::{WorkerRequest, WorkerRequests};
use crate::workers::route::Hop;
use bytes::{Bytes, BytesMut};
use futures_util::{Stream, stream};
use longshore_transport::Account;
use longshore_wire::ask::{More, Part};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId, class, decode, encode, legacy};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use ulid::Ulid;

/// The worker enforces the timeout itself. Its response gets this much additional time.
const MARGIN: Duration = Duration::from_secs(2);
const BUSY: Duration = Duration::from_millis(200);
/// The delay between polls while a worker is disconnected during a long job.
const AWAY: Duration = Duration::from_millis(500);
/// Time to deliver the cancellation of a job to its worker.
const STOP: Duration = Duration::from_secs(5);

/// The state that all pollers of one fan-out share.
#[derive(Debug)]
pub(super) struct Asking {
    pub(super) requests: WorkerRequests,
    pub(super) lifecycle: Lifecycle,
    /// The encoded [`Ask`](longshore_wire::ask::Ask).
    pub(super) body: Bytes,
    pub(super) part: u32,
    pub(super) timeout: Duration,
    /// How long a worker may be disconnected after its job has started.
    pub(super) away: Duration,
    pub(super) _memory: Account,
}

/// Polls the job on one worker. Dropping it before the last part cancels the job.
#[derive(Debug)]
pub(super) struct Conversation {
    asking: Arc<Asking>,
    worker: NodeId,
    /// The job's id, once the request has been sent.
    job: Option<RequestId>,
    /// The number of the next part, or `None` after the last one.
    next: Option<u32>,
    deadline: Instant,
}

impl Conversation {
    pub(super) fn new(asking: Arc<Asking>, worker: NodeId) -> Self {
        Self { asking, worker, job: None, next: Some(0), deadline: Instant::now() }
    }

    /// Yields all parts of the response.
    pub(super) fn answers(self) -> impl Stream<Item = Answer> + Send {
        stream::unfold(self, |mut conversation| async move {
            let event = conversation.next().await?;
            Some((Answer { worker: conversation.worker, event }, conversation))
        })
    }

    /// Collects the complete response. A multi-part response needs one of `permits`, which limits how many are in
    /// memory.
    pub(super) async fn whole(mut self, long: Arc<Semaphore>) -> (NodeId, Result<Bytes, Failure>) {
        let mut buffer = BytesMut::new();
        let mut permit = None;
        loop {
            let result = match self.next().await {
                Some(Event::Part(bytes)) if buffer.len() + bytes.len() <= MAX_WHOLE => {
                    buffer.extend_from_slice(&bytes);
                    if permit.is_none() {
                        permit = Arc::clone(&long).acquire_owned().await.ok();
                    }
                    continue;
                }
                Some(Event::End(Ok(bytes))) if buffer.is_empty() => Ok(bytes),
                Some(Event::End(Ok(bytes))) if buffer.len() + bytes.len() <= MAX_WHOLE => {
                    buffer.extend_from_slice(&bytes);
                    Ok(buffer.freeze())
                }
                Some(Event::End(Err(failure))) => Err(failure),
                _ => {
                    let message = format!("the response has more than {MAX_WHOLE} bytes; it was dropped");
                    Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::TooLarge, message) })
                }
            };
            return (self.worker, result);
        }
    }

    async fn next(&mut self) -> Option<Event> {
        let number = self.next?;
        let part = match number {
            0 => self.begin().await,
            _ => self.part(number, None).await,
        };
        self.next = None;
        Some(match part {
            Ok(Part::More(bytes) | Part::Last(bytes)) if bytes.len() > self.room() => {
                let message = "the worker sent more data than requested; its response was dropped";
                Event::End(Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::TooLarge, message) }))
            }
            Ok(Part::More(bytes)) => {
                self.next = Some(number + 1);
                Event::Part(bytes.into())
            }
            Ok(Part::Last(bytes)) => Event::End(Ok(bytes.into())),
            Ok(Part::Failed(failure)) => Event::End(Err(or_too_old(failure))),
            Ok(Part::NeverAsked | Part::Forgotten) => {
                let message = "the worker no longer has this job: it has restarted, or was disconnected for too long";
                Event::End(Err(Failure::unknown(Code::Unavailable, message)))
            }
            Err(failure) => Event::End(Err(self.explain(failure))),
        })
    }

    /// The size limit of a received part: the part size plus the size of the request, which some handlers echo in one
    /// piece.
    fn room(&self) -> usize {
        usize::try_from(self.asking.part).unwrap_or(usize::MAX).saturating_add(self.asking.body.len())
    }

    /// Sends the request, and returns the first part.
    async fn begin(&mut self) -> Result<Part, Failure> {
        self.deadline = Instant::now() + self.asking.timeout + MARGIN;
        loop {
            let job = RequestId::from(Ulid::generate());
            let boot = self.asking.requests.boot(self.worker);
            self.job = Some(job);
            let failure = match self.send(class::ASK, job, self.asking.body.clone()).await {
                Err(failure) if failure.outcome != Outcome::NotDone => failure,
                answer => return answer,
            };
            // The request may have arrived, with only its response lost.
            match self.part(0, boot).await {
                Ok(Part::NeverAsked) => {
                    tracing::debug!(worker = %self.worker, "a request was lost; sending it again")
                }
                Ok(Part::Forgotten) | Err(_) => return Err(failure),
                part => return part,
            }
        }
    }

    async fn part(&self, number: u32, boot: Option<RequestId>) -> Result<Part, Failure> {
        let more = More { job: self.job.unwrap_or_default(), number, part: self.asking.part, boot };
        let part = self.send(class::MORE, RequestId::default(), encode(&more).into()).await;
        // The outcome of a failed poll says nothing about the job.
        part.map_err(|failure| Failure { outcome: Outcome::Unknown, ..failure })
    }

    async fn send(&self, class: &str, id: RequestId, body: Bytes) -> Result<Part, Failure> {
        let worker = self.worker;
        let deadline = self.deadline;
        let request = WorkerRequest { worker, id, class: class.to_owned(), body, hop: Hop::Allowed, deadline };
        let mut lost_since = None;
        let reply = loop {
            match self.asking.requests.send(&request).await {
                Err(Failure { code: Code::Busy, outcome, .. })
                    if (outcome == Outcome::NotDone || class == class::MORE) && Instant::now() + BUSY < deadline =>
                {
                    sleep(BUSY).await;
                }
                Err(failure) if class == class::MORE && is_cut_off(failure.code) => {
                    let since = *lost_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= self.asking.away || Instant::now() + 2 * AWAY >= deadline {
                        return Err(failure);
                    }
                    sleep(AWAY).await;
                }
                reply => break reply?,
            }
        };
        decode(&reply)
            .map_err(|error| Failure::unknown(Code::Internal, format!("cannot decode the worker's response: {error}")))
    }

    fn explain(&self, failure: Failure) -> Failure {
        match failure.code {
            Code::Timeout => {
                let message = format!("no response within {} s", self.asking.timeout.as_secs_f32());
                Failure { message, ..failure }
            }
            _ => failure,
        }
    }
}

/// Workers reject an unknown handler with `not_found`, which callers would mistake for a missing file or instance.
fn or_too_old(failure: Failure) -> Failure {
    if legacy::is_unknown_service(&failure) {
        return Failure::new(
            Code::Unsupported,
            "upgrade this worker: it runs an older release that lacks this feature",
        );
    }
    failure
}

/// Whether the code means that there is currently no route to the worker.
const fn is_cut_off(code: Code) -> bool {
    matches!(code, Code::NotConnected | Code::NotOwner | Code::Unavailable)
}

impl Drop for Conversation {
    fn drop(&mut self) {
        let (Some(job), Some(_)) = (self.job, self.next) else { return };
        let asking = Arc::clone(&self.asking);
        let worker = self.worker;
        self.asking.lifecycle.spawn_work(async move {
            let class = class::STOP.to_owned();
            let body = encode(&job).into();
            let deadline = Instant::now() + STOP;
            let stop = WorkerRequest { worker, id: RequestId::default(), class, body, hop: Hop::Allowed, deadline };
            if let Err(failure) = asking.requests.send(&stop).await {
                tracing::debug!(%worker, %failure, "failed to cancel a job; the worker will cancel it when polling stops");
            }
        });
    }
}
