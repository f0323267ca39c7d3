//! The question to one worker, and its answer.
//!
//! A worker that has moved to another control node meanwhile is asked there for the same part again. It is asked the question itself
//! a second time only when it says that the first one has never arrived.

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

/// The worker keeps the time limit itself. Its answer has this much more time.
const MARGIN: Duration = Duration::from_secs(2);
/// Pause before a node that is busy is asked again.
const BUSY: Duration = Duration::from_millis(200);
/// Pause before a worker is asked again that is cut off in the middle of a long job.
const AWAY: Duration = Duration::from_millis(500);
/// Time to tell a worker that nobody waits any more.
const STOP: Duration = Duration::from_secs(5);

/// What all conversations of a question share.
#[derive(Debug)]
pub(super) struct Asking {
    pub(super) requests: WorkerRequests,
    pub(super) lifecycle: Lifecycle,
    /// The encoded [`Ask`](longshore_wire::ask::Ask).
    pub(super) body: Bytes,
    /// Most bytes of a part.
    pub(super) part: u32,
    pub(super) timeout: Duration,
    /// How long a worker may be cut off once it has begun.
    pub(super) away: Duration,
    pub(super) _memory: Account,
}

/// The question to one worker. Dropped before its end, it ends the job there.
#[derive(Debug)]
pub(super) struct Conversation {
    asking: Arc<Asking>,
    worker: NodeId,
    /// The job at the worker, once it was asked.
    job: Option<RequestId>,
    /// The part that comes next; none after the end.
    next: Option<u32>,
    deadline: Instant,
}

impl Conversation {
    pub(super) fn new(asking: Arc<Asking>, worker: NodeId) -> Self {
        Self { asking, worker, job: None, next: Some(0), deadline: Instant::now() }
    }

    /// All parts of the answer.
    pub(super) fn answers(self) -> impl Stream<Item = Answer> + Send {
        stream::unfold(self, |mut conversation| async move {
            let event = conversation.next().await?;
            Some((Answer { worker: conversation.worker, event }, conversation))
        })
    }

    /// The whole answer. One of several parts takes a place of `long`, so that only few of them are in memory.
    pub(super) async fn whole(mut self, long: Arc<Semaphore>) -> (NodeId, Result<Bytes, Failure>) {
        let (mut whole, mut place) = (BytesMut::new(), None);
        loop {
            let end = match self.next().await {
                Some(Event::Part(bytes)) if whole.len() + bytes.len() <= MAX_WHOLE => {
                    whole.extend_from_slice(&bytes);
                    if place.is_none() {
                        place = Arc::clone(&long).acquire_owned().await.ok();
                    }
                    continue;
                }
                Some(Event::End(Ok(bytes))) if whole.is_empty() => Ok(bytes),
                Some(Event::End(Ok(bytes))) if whole.len() + bytes.len() <= MAX_WHOLE => {
                    whole.extend_from_slice(&bytes);
                    Ok(whole.freeze())
                }
                Some(Event::End(Err(failure))) => Err(failure),
                _ => {
                    let message = format!("the answer has more than {MAX_WHOLE} bytes; it was dropped");
                    Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::TooLarge, message) })
                }
            };
            return (self.worker, end);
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
                let message = "the worker has sent more than it was asked for; its answer was dropped";
                Event::End(Err(Failure { outcome: Outcome::Done, ..Failure::new(Code::TooLarge, message) }))
            }
            Ok(Part::More(bytes)) => {
                self.next = Some(number + 1);
                Event::Part(bytes.into())
            }
            Ok(Part::Last(bytes)) => Event::End(Ok(bytes.into())),
            Ok(Part::Failed(failure)) => Event::End(Err(or_too_old(failure))),
            Ok(Part::NeverAsked | Part::Forgotten) => {
                let message = "the worker has restarted meanwhile, or the way to it was gone for too long";
                Event::End(Err(Failure::unknown(Code::Unavailable, message)))
            }
            Err(failure) => Event::End(Err(self.explain(failure))),
        })
    }

    /// Bytes that are counted for each worker: a part, and the question, which some give back as a whole.
    fn room(&self) -> usize {
        usize::try_from(self.asking.part).unwrap_or(usize::MAX).saturating_add(self.asking.body.len())
    }

    /// Asks the question, and takes the first part.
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
            // It may have arrived, and only the answer was lost.
            match self.part(0, boot).await {
                Ok(Part::NeverAsked) => {
                    tracing::debug!(worker = %self.worker, "a question was lost; it is asked again")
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
        let (worker, deadline) = (self.worker, self.deadline);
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
        decode(&reply).map_err(|error| Failure::unknown(Code::Internal, format!("the worker's answer: {error}")))
    }

    fn explain(&self, failure: Failure) -> Failure {
        match failure.code {
            Code::Timeout => {
                let message = format!("no answer within {} s", self.asking.timeout.as_secs_f32());
                Failure { message, ..failure }
            }
            _ => failure,
        }
    }
}

/// Workers refuse an unknown service as `not_found`, which callers would take for a missing file or instance.
fn or_too_old(failure: Failure) -> Failure {
    if legacy::is_unknown_service(&failure) {
        return Failure::new(
            Code::Unsupported,
            "upgrade this worker: it runs an older release that lacks this feature",
        );
    }
    failure
}

/// Whether there is no way to the worker now.
const fn is_cut_off(code: Code) -> bool {
    matches!(code, Code::NotConnected | Code::NotOwner | Code::Unavailable)
}

impl Drop for Conversation {
    fn drop(&mut self) {
        let (Some(job), Some(_)) = (self.job, self.next) else { return };
        let (asking, worker) = (Arc::clone(&self.asking), self.worker);
        self.asking.lifecycle.spawn_work(async move {
            let (class, body) = (class::STOP.to_owned(), encode(&job).into());
            let deadline = Instant::now() + STOP;
            let stop = WorkerRequest { worker, id: RequestId::default(), class, body, hop: Hop::Allowed, deadline };
            if let Err(failure) = asking.requests.send(&stop).await {
                tracing::debug!(%worker, %failure, "a worker was not told that nobody waits for its answer; it finds out");
            }
        });
    }
}
