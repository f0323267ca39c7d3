//! Batches pending proposals into one log entry, or into one request to the leader.
//!
//! ```text
//! submissions ─▶ queue ─▶ batch ─▶ forward::commit ─▶ outcomes
//!                  ▲        one at a time: while one batch commits, the next fills up
//! ```
//!
//! A log entry costs about as much as 20 proposals, so under load a few large entries give more throughput than many
//! small ones.

use super::disk_guard::space_priority;
use super::engine::{Engine, stopping_failure};
use super::forward;
use bytes::Bytes;
use longshore_state::{Outcome, decode_proposals, pack_proposals};
use longshore_wire::{Code, Failure};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};

/// Maximum number of proposals in one log entry.
pub(super) const MAX_BATCH_PROPOSALS: u32 = 1024;
/// Maximum size of one log entry, unless a single submission is larger. Larger entries slow the log down.
const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// Maximum size of one submission, which must fit in one message.
pub(super) const MAX_SUBMISSION_BYTES: usize = 1536 * 1024;
/// Maximum number of queued submissions. Further ones are rejected as `Busy`.
pub(super) const QUEUE_CAPACITY: usize = 8192;
/// Queue capacity that users' writes cannot take, so that membership, ownership and lease updates proceed under
/// overload.
pub(super) const RESERVED_CAPACITY: usize = QUEUE_CAPACITY / 8;
/// A local submission of at least this size counts as large.
pub(super) const LARGE_SUBMISSION_BYTES: usize = 16 * 1024;
/// Maximum total size of queued large submissions. Further ones wait outside the queue, so that they do not delay small
/// ones.
pub(super) const MAX_QUEUED_LARGE_BYTES: usize = 4 * 1024 * 1024;
/// A batch waits for the clients of the previous batch, most of which send their next write immediately. It waits as
/// long as that batch took to commit, within these limits.
const MIN_LINGER: Duration = Duration::from_millis(1);
const MAX_LINGER: Duration = Duration::from_millis(3);

/// Encoded proposals from one caller, which are committed together in one log entry.
pub(super) struct Submission {
    /// Number of proposals.
    pub(super) count: u32,
    /// The encoded proposals, concatenated.
    pub(super) proposals: Bytes,
    /// When the sender stops waiting.
    pub(super) deadline: Instant,
    /// Receives the outcomes of the proposals.
    pub(super) reply: oneshot::Sender<SubmissionResult>,
}

/// One outcome for each proposal of a submission.
pub(super) type SubmissionResult = Result<Vec<Outcome>, Failure>;

/// Unpacks proposals forwarded by another node. Each is validated, because an undecodable entry would stop every node.
pub(super) fn unpack(body: &[u8]) -> Result<(u32, Bytes), Failure> {
    /// The format byte, array marker and length that precede the proposals.
    const HEADER_BYTES: usize = 6;
    let invalid =
        |reason: String| Failure::new(Code::Unsupported, format!("rejected proposals from another node: {reason}"));
    let proposals = decode_proposals(body).map_err(invalid)?;
    let count = u32::try_from(proposals.len()).unwrap_or(u32::MAX);
    if body.len() > MAX_SUBMISSION_BYTES
        || count > MAX_BATCH_PROPOSALS
        || body.get(2..HEADER_BYTES) != Some(&count.to_be_bytes())
    {
        return Err(invalid(format!("invalid or oversized batch of {count} proposals in {} bytes", body.len())));
    }
    Ok((count, Bytes::copy_from_slice(&body[HEADER_BYTES..])))
}

/// Commits batches, one at a time, until the group stops.
pub(super) async fn run(engine: Arc<Engine>, queue: mpsc::Receiver<Submission>) {
    let stop = engine.stop.clone();
    let mut batches = Batcher { queue, overflow: None, expected: 0, linger: MIN_LINGER };
    while let Some(Some(mut batch)) = stop.run_until_cancelled(batches.next()).await {
        // Skip submissions whose senders have given up: they may have written a newer value since.
        batch.retain(|submission| !submission.reply.is_closed());
        if batch.is_empty() {
            continue;
        }
        let started = Instant::now();
        let committed = stop.run_until_cancelled(commit(&engine, &mut batch)).await;
        // The outcome is unknown, because the leader may still commit the batch.
        let stopping = || Err(Failure::unknown(Code::Unavailable, "this control node is stopping"));
        batches.predict_next(&batch, started.elapsed());
        send_outcomes(batch, committed.unwrap_or_else(stopping));
    }
    batches.queue.close();
    while let Some(submission) = batches.overflow.take().or_else(|| batches.queue.try_recv().ok()) {
        let _ = submission.reply.send(Err(stopping_failure()));
    }
}

/// Commits a batch. If the disks are too full for it, rejects and removes the submissions with the lowest
/// [`SpacePriority`](longshore_state::SpacePriority), and retries the others, which free space.
async fn commit(engine: &Engine, batch: &mut Vec<Submission>) -> SubmissionResult {
    loop {
        let (packed, deadline) = pack(batch);
        let failure = match forward::commit(engine, packed.clone(), deadline).await {
            Err(failure) if failure.code == Code::NoSpace => failure,
            result => return result,
        };
        let lowest = space_priority(&packed);
        let is_rejected =
            |submission: &mut Submission| space_priority(&pack(std::slice::from_ref(submission)).0) == lowest;
        let rejected: Vec<_> = batch.extract_if(.., is_rejected).collect();
        if rejected.is_empty() {
            return Err(failure);
        }
        send_outcomes(rejected, Err(failure.clone()));
        // After an unknown outcome the batch may be in the log, so a later rejection must not report "not done".
        if batch.is_empty() || failure.outcome != longshore_wire::Outcome::NotDone {
            return Err(failure);
        }
    }
}

/// Splits the queue into batches.
struct Batcher {
    queue: mpsc::Receiver<Submission>,
    /// The submission that did not fit in the previous batch.
    overflow: Option<Submission>,
    /// Number of submissions that the next batch waits for.
    expected: usize,
    /// How long it waits for them.
    linger: Duration,
}

impl Batcher {
    /// Returns the next batch, or `None` once the queue is closed and empty.
    async fn next(&mut self) -> Option<Vec<Submission>> {
        let first = match self.overflow.take() {
            Some(submission) => submission,
            None => self.queue.recv().await?,
        };
        // One timer for the whole batch: each new one that is due so soon wakes the thread that waits for I/O.
        let mut linger = pin!(sleep(self.linger));
        let mut count = first.count;
        let mut bytes = first.proposals.len();
        let mut batch = vec![first];
        loop {
            let next = match self.queue.try_recv() {
                Ok(next) => next,
                Err(_) if batch.len() >= self.expected => break,
                Err(_) => tokio::select! {
                    biased;
                    Some(next) = self.queue.recv() => next,
                    () = &mut linger => break,
                },
            };
            count += next.count;
            bytes += next.proposals.len();
            if count > MAX_BATCH_PROPOSALS || bytes > MAX_BATCH_BYTES {
                self.overflow = Some(next);
                break;
            }
            batch.push(next);
        }
        Some(batch)
    }

    /// Predicts the size of the next batch: the senders of `last` plus those already queued. Call this before replying
    /// to `last`.
    fn predict_next(&mut self, last: &[Submission], commit_time: Duration) {
        self.expected = last.len() + self.queue.len();
        self.linger = commit_time.clamp(MIN_LINGER, MAX_LINGER);
    }
}

/// Packs a batch into one entry, and returns it with the batch's latest deadline.
fn pack(batch: &[Submission]) -> (Bytes, Instant) {
    let bytes = batch.iter().map(|submission| submission.proposals.len()).sum();
    let count = batch.iter().map(|submission| submission.count).sum();
    let packed = pack_proposals(count, batch.iter().map(|submission| &*submission.proposals), bytes);
    let deadline = batch.iter().map(|submission| submission.deadline).max().unwrap_or_else(Instant::now);
    (packed.into(), deadline)
}

/// Sends each submission its share of the outcomes.
fn send_outcomes(batch: Vec<Submission>, result: SubmissionResult) {
    let mut result = result.map(Vec::into_iter);
    for submission in batch {
        let share = match &mut result {
            Ok(outcomes) => Ok(outcomes.take(submission.count as usize).collect()),
            Err(failure) => Err(failure.clone()),
        };
        let _ = submission.reply.send(share);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    fn new_batcher() -> (mpsc::Sender<Submission>, Batcher) {
        let (sender, queue) = mpsc::channel(4096);
        (sender, Batcher { queue, overflow: None, expected: 0, linger: MIN_LINGER })
    }

    /// Queues a submission of `count` proposals with a total size of `bytes`.
    fn send(sender: &mpsc::Sender<Submission>, count: u32, bytes: usize) {
        let reply = oneshot::channel().0;
        let proposals = Bytes::from(vec![0; bytes]);
        let submission = Submission { count, proposals, deadline: Instant::now(), reply };
        sender.try_send(submission).unwrap();
    }

    /// Returns the number of proposals in each submission of a batch.
    fn counts(batch: Option<Vec<Submission>>) -> Vec<u32> {
        batch.unwrap().iter().map(|submission| submission.count).collect()
    }

    #[tokio::test]
    async fn batch_lingers_for_previous_clients_but_not_for_a_lone_client() {
        let (sender, mut batches) = new_batcher();
        for _ in 0..3 {
            send(&sender, 1, 10);
            let batch = batches.next().now_or_never().expect("a single client does not wait").unwrap();
            batches.predict_next(&batch, Duration::ZERO);
        }
        send(&sender, 1, 10);
        batches.expected = 3;
        let (batch, ()) = tokio::join!(batches.next(), async { (0..2).for_each(|_| send(&sender, 1, 10)) });
        assert_eq!(counts(batch), [1, 1, 1]);
        send(&sender, 1, 10);
        assert_eq!(counts(batches.next().await), [1], "the other clients do not submit in time");
    }

    #[tokio::test]
    async fn submission_that_does_not_fit_goes_into_the_next_batch() {
        let (sender, mut batches) = new_batcher();
        for (count, bytes) in [(1, MAX_BATCH_BYTES + 1), (1000, 10), (25, 10), (1, 10), (1, MAX_BATCH_BYTES)] {
            send(&sender, count, bytes);
        }
        for batch in [vec![1], vec![1000], vec![25, 1], vec![1]] {
            assert_eq!(counts(batches.next().await), batch);
        }
        drop(sender);
        assert!(batches.next().await.is_none());
    }
}
