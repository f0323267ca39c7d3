//! Takes one queued request to one worker, and commits the outcome.
//!
//! Unlike a fan-out, a runner has no caller whose loss cancels the job: the worker's next owner adopts it.
//!
//! **Invariant:** only the runner that has committed a job's start sends it, once, to the process that the start
//! names. A target is requeued only if its job can never have an effect.

mod maintenance;
mod upgrade;

use super::QueueContext;
use super::messages::{self, DISCONNECT_GRACE_MS, PART_BYTES};
use crate::workers::AttachedSession;
use bytes::Bytes;
use longshore_state::Command;
use longshore_state::gate::awaits_exit;
use longshore_state::queue::{
    Action, Attempt, Clearance, End, Entry, Job, Machine, OutputTail, QueueCommand, Request, Target,
};
use longshore_transport::{Head, Session};
use longshore_wire::job::{PartRequest, ResponsePart};
use longshore_wire::level::FLOOR;
use longshore_wire::{Code, Epoch, Failure, NodeId, Outcome, RequestId, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use ulid::Ulid;

/// Time for a worker to respond to a ping or a stop.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);
/// A poll of a silent job is repeated after this time.
const POLL_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delay before a requeued target is started again. Each attempt costs two log entries.
const REQUEUE_DELAY: Duration = Duration::from_secs(3);
/// How often a runner checks whether it must stop its job or leave it to another owner.
const STATE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// This many first parts of a command's output get a checkpoint each, so a short output survives a change of owner.
const EARLY_CHECKPOINTS: u32 = 8;
/// The maximum number of parts between checkpoints, and so the number that the next owner has to try.
const CHECKPOINT_PARTS: u32 = 32;
/// A worker's error message or path is truncated to this length, so that it always fits into a proposal.
const MAX_TEXT_BYTES: usize = 4096;

/// How a runner ends.
enum Verdict {
    Finish(End),
    Requeue,
    /// The job is no longer this node's concern.
    Leave,
}

pub(super) struct JobRunner {
    context: Arc<QueueContext>,
    proposal_permits: Arc<Semaphore>,
    request: Arc<Request>,
    job: Job,
    /// The boot id of the worker process that the job is sent to.
    boot: RequestId,
    /// Whether the job downloads a file or a binary, which takes effect only once its release is committed.
    needs_release: bool,
    next_part: u32,
    output: OutputTail,
    /// The machine before its reboot or its change of settings.
    machine: Option<Arc<Machine>>,
}

impl JobRunner {
    pub(super) fn new(
        context: Arc<QueueContext>,
        proposal_permits: Arc<Semaphore>,
        entry: &Entry,
        worker: NodeId,
    ) -> Self {
        Self {
            context,
            proposal_permits,
            request: Arc::clone(&entry.request),
            job: Job { seq: entry.seq, worker, id: Ulid::generate().into() },
            boot: RequestId::default(),
            needs_release: false,
            next_part: 0,
            output: OutputTail::default(),
            machine: None,
        }
    }

    /// Starts a waiting target, and follows its job. Returns the time for which the worker has deferred it, if any.
    pub(super) async fn start(
        mut self,
        attached: AttachedSession,
        epoch: Epoch,
        clearance: Option<Clearance>,
    ) -> Option<Duration> {
        // The session of a machine that was just switched off still looks alive. A job sent there would end unknown.
        if self.send(&attached.session, class::ECHO, Vec::new(), ACK_TIMEOUT).await.is_err() {
            return Some(RETRY_DELAY);
        }
        if let Action::Reboot { options, .. } = &Arc::clone(&self.request).action
            && let Err(delay) = self.check_reboot(&attached, options, clearance.is_some()).await
        {
            return Some(delay);
        }
        if let Err(delay) = self.record_health().await {
            return Some(delay);
        }
        let report = clearance.as_ref().and_then(|_| self.context.proxies.report(self.job.worker));
        if report.is_some_and(|report| awaits_exit(&self.request.action, &report.tasks)) {
            return Some(RETRY_DELAY);
        }
        let Ok(clearance) = self.renew_clearance(clearance) else { return Some(RETRY_DELAY) };
        self.boot = attached.boot;
        self.needs_release = matches!(self.request.action, Action::File { .. } | Action::Upgrade);
        let start = QueueCommand::Start {
            job: self.job,
            boot: self.boot,
            owner: self.context.me,
            epoch,
            needs_release: self.needs_release,
            machine: self.machine.clone(),
            clearance,
        };
        match self.propose(start).await {
            Ok(()) if self.context.group.state().queue().current(self.job).is_some() => {
                self.supervise(Some(attached.session)).await;
            }
            Ok(()) => {}
            Err(failure) if failure.outcome == Outcome::NotDone => return Some(RETRY_DELAY),
            // If the start was committed, another owner may already have sent the request.
            Err(_) if self.request.action.is_maintenance() => return Some(RETRY_DELAY),
            Err(_) => self.commit(QueueCommand::Requeue { job: self.job }).await,
        }
        None
    }

    /// Follows a job that an earlier owner, or an earlier process of this node, has started.
    pub(super) async fn adopt(mut self, attempt: Attempt, target: Target) -> Option<Duration> {
        self.job.id = attempt.job;
        self.boot = attempt.boot;
        self.next_part = attempt.next_part;
        self.needs_release = attempt.needs_release;
        self.output = target.output;
        self.machine = target.machine;
        self.supervise(None).await;
        None
    }

    /// Follows the job, after sending it over `session` if there is one, and commits the result.
    async fn supervise(&mut self, session: Option<Session>) {
        let job = self.job;
        let context = Arc::clone(&self.context);
        let follow = async {
            if self.request.action == Action::Upgrade {
                return self.upgrade(session).await;
            }
            if self.request.action.is_maintenance() {
                return self.maintain().await;
            }
            let verdict = timeout(messages::outcome_timeout(&self.request.action), self.follow(session)).await;
            verdict.unwrap_or_else(|_| unknown(Code::Timeout, "the worker has reported no outcome within the timeout"))
        };
        let verdict = tokio::select! {
            biased;
            verdict = follow => verdict,
            verdict = interruption(&context, job) => verdict,
        };
        match verdict {
            Verdict::Finish(mut end) => {
                end.shorten(MAX_TEXT_BYTES);
                self.commit(QueueCommand::Finish { job, end, output: self.output.clone() }).await;
            }
            Verdict::Requeue => {
                self.commit(QueueCommand::Requeue { job }).await;
                sleep(REQUEUE_DELAY).await;
            }
            Verdict::Leave => {}
        }
    }

    /// Reads the job's response to its end.
    async fn follow(&mut self, session: Option<Session>) -> Verdict {
        let mut part = match session {
            Some(session) => self.ask(&session).await,
            None => self.find_next_part().await,
        };
        loop {
            let (bytes, is_last) = match part {
                ResponsePart::More(bytes) => (bytes, false),
                ResponsePart::Last(bytes) => (bytes, true),
                ResponsePart::Failed(failure) if is_worth_retrying(&failure) => return Verdict::Requeue,
                ResponsePart::Failed(failure) => return Verdict::Finish(End::Failed(failure)),
                ResponsePart::NeverReceived => return Verdict::Requeue,
                ResponsePart::Forgotten => {
                    let message =
                        "the worker restarted, or was disconnected for too long, before it reported an outcome";
                    return unknown(Code::Unavailable, message);
                }
            };
            if let Some(end) = messages::read_part(&self.request.action, &bytes, &mut self.output) {
                return Verdict::Finish(end);
            }
            if is_last {
                return unknown(Code::Internal, "the worker's response has no outcome");
            }
            if matches!(self.request.action, Action::File { .. }) && messages::awaits_release(&bytes) {
                self.commit(QueueCommand::Release { job: self.job }).await;
                // The next poll lets the worker rename the file, which a requeued job must never do.
                if self.context.group.state().queue().current(self.job).is_none() {
                    return Verdict::Leave;
                }
            }
            self.next_part += 1;
            if (self.is_exec() && self.next_part <= EARLY_CHECKPOINTS)
                || self.next_part.is_multiple_of(CHECKPOINT_PARTS)
            {
                let output = self.output.clone();
                self.commit(QueueCommand::Checkpoint { job: self.job, next_part: self.next_part, output }).await;
            }
            part = self.find_next_part().await;
        }
    }

    /// Sends the job, and returns the first part of its response.
    async fn ask(&mut self, session: &Session) -> ResponsePart {
        let body = encode(&messages::job_request(&self.request, self.context.me));
        match self.send(session, class::ASK, body, POLL_TIMEOUT).await {
            Ok(reply) => decode_part(&reply),
            Err(failure) if failure.outcome != Outcome::NotDone => self.find_next_part().await,
            Err(_) if session.is_closed() => ResponsePart::NeverReceived,
            Err(failure) => ResponsePart::Failed(failure),
        }
    }

    /// Returns the next part that the worker still has. Another owner may have read beyond the last checkpoint, and
    /// the worker responds to every number but its last and its next one as if it had forgotten the job.
    async fn find_next_part(&mut self) -> ResponsePart {
        for number in self.next_part..=self.next_part.saturating_add(CHECKPOINT_PARTS) {
            let part = self.poll(number).await;
            if part == ResponsePart::Forgotten {
                continue;
            }
            if number > self.next_part && self.is_exec() {
                self.output = OutputTail::DROPPED;
            }
            self.next_part = number;
            return part;
        }
        ResponsePart::Forgotten
    }

    /// Requests one part, over whichever session the worker has, until the worker responds or has abandoned the job.
    async fn poll(&self, number: u32) -> ResponsePart {
        let boot = (number == 0).then_some(self.boot);
        let body = encode(&PartRequest { job: self.job.id, number, max_part_bytes: PART_BYTES, boot });
        let mut connected_at = Instant::now();
        while connected_at.elapsed() < Duration::from_millis(DISCONNECT_GRACE_MS) {
            if let Some(attached) = self.context.proxies.attached(self.job.worker) {
                if let Ok(reply) = self.send(&attached.session, class::MORE, body.clone(), POLL_TIMEOUT).await {
                    // A worker below the floor may claim never to have received a job that it has forgotten.
                    let would_remember = number == 0 && attached.level >= FLOOR;
                    return match decode_part(&reply) {
                        ResponsePart::NeverReceived if !would_remember => ResponsePart::Forgotten,
                        part => part,
                    };
                }
                connected_at = Instant::now();
            }
            sleep(RETRY_DELAY).await;
        }
        let message = format!("no connection to the worker for {} s after the start", DISCONNECT_GRACE_MS / 1000);
        ResponsePart::Failed(Failure::unknown(Code::NotConnected, message))
    }

    async fn send(&self, session: &Session, class: &str, body: Vec<u8>, timeout: Duration) -> Result<Bytes, Failure> {
        let id = if class == class::ASK { self.job.id } else { RequestId::default() };
        session.request(Head { class, worker: Some(self.job.worker), id }, body, timeout).await
    }

    /// Commits a report about the job, however long the cluster has no quorum: only this node may know the outcome.
    /// Apply ignores a report that is repeated or outdated.
    async fn commit(&self, report: QueueCommand) {
        while let Err(failure) = self.propose(report.clone()).await {
            tracing::debug!(worker = %self.job.worker, %failure, "failed to commit a queued job's progress; retrying");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Commits a command, and waits until this node has applied it.
    async fn propose(&self, command: QueueCommand) -> Result<(), Failure> {
        let group = &self.context.group;
        let _permit = self.proposal_permits.acquire().await;
        // Boxed, because thousands of runners may exist, and few of them are proposing.
        Box::pin(group.propose_one(Command::Queue(command))).await?;
        group.read_index().await.map_err(|failure| Failure { outcome: Outcome::Done, ..failure })
    }

    fn is_exec(&self) -> bool {
        matches!(self.request.action, Action::Exec { .. })
    }
}

/// Resolves when the job is no longer this node's, or has been stopped after a cancellation.
async fn interruption(context: &QueueContext, job: Job) -> Verdict {
    loop {
        sleep(STATE_CHECK_INTERVAL).await;
        let must_stop = context.group.state().queue().current(job).map(|(entry, attempt)| entry.must_stop_job(attempt));
        if must_stop.is_none() || context.proxies.owned_epoch(job.worker).is_none() {
            return Verdict::Leave;
        }
        if must_stop == Some(true)
            && let Some(attached) = context.proxies.attached(job.worker)
        {
            let head = Head { worker: Some(job.worker), ..class::STOP.into() };
            if attached.session.request(head, encode(&job.id), ACK_TIMEOUT).await.is_ok() {
                return unknown(Code::Unavailable, "the job was stopped");
            }
        }
    }
}

/// Whether a job had no effect, for a reason that passes by itself.
fn is_worth_retrying(failure: &Failure) -> bool {
    failure.outcome == Outcome::NotDone
        && matches!(
            failure.code,
            Code::Busy | Code::NotConnected | Code::NotOwner | Code::NotReady | Code::Timeout | Code::Unavailable
        )
}

fn decode_part(reply: &[u8]) -> ResponsePart {
    decode(reply).unwrap_or_else(|error| {
        ResponsePart::Failed(Failure::unknown(Code::Internal, format!("cannot decode the worker's response: {error}")))
    })
}

fn unknown(code: Code, message: &str) -> Verdict {
    Verdict::Finish(End::Failed(Failure::unknown(code, message)))
}
