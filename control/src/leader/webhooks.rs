//! Sends events to webhooks. Each webhook has its own task, so that an unreachable receiver does not delay others.
//!
//! Events are sent at least once: a cursor is committed only after the receiver has accepted the events before it.
//! The next leader resumes from that cursor, and may resend a message.
//!
//! A refused message is split until one event is left. That event is skipped only if the receiver accepts a notice
//! about it, and then refuses it again. A receiver that refuses everything is treated as unavailable, and loses nothing.
//! A server error needs better evidence than a notice; see [`probe`].

mod heartbeat;
mod pace;
mod probe;
mod response;
pub(super) mod seal;

use super::{LeaderContext, Tenure};
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::secret_keys::SecretKeys;
use crate::webhooks::{Batch, Message, post};
use longshore_spawn::TaskTracker;
use longshore_state::{CLUSTER_ACTOR, Category, Command, Event, NewEvent, Webhook, WebhookCommand};
use longshore_transport::DialOptions;
use pace::Pacer;
use response::{AMBIGUOUS_FAILURE_BACKOFF, Verdict};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// Interval between reads of the event history, and the initial retry backoff. It also limits full batches to one per
/// second, which is the rate limit of chat tools.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the cursor is committed while it only skips filtered events. If the committed cursor fell behind the
/// retained history, the next leader would report a gap.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// A critical problem waits at most this long for the pacer. It has been damped before it was announced.
const MAX_URGENT_WAIT: Duration = Duration::from_secs(20);
/// Maximum backoff between attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Upper bound for the delay that a receiver can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);
/// The kind of the event that reports a skipped event.
const REFUSED_KIND: &str = "webhook.refused";

/// Runs the leader loop that maintains one sender task per webhook.
pub(super) async fn run(mut leader: LeaderContext, dial: DialOptions, keys: SecretKeys, scans: watch::Receiver<()>) {
    let tracker = TaskTracker::new();
    let mut senders = HashMap::<(u64, u64), AbortOnDropHandle<()>>::new();
    loop {
        leader.pause().await;
        // Senders that are not moved back into `senders` are aborted at the end of this iteration.
        let mut running = std::mem::take(&mut senders);
        let Some(tenure) = leader.check_leadership().await else { continue };
        for webhook in leader.group.state().webhooks().iter() {
            let key = (tenure.term, webhook.id);
            let task = running.remove(&key).filter(|task| !task.is_finished()).unwrap_or_else(|| {
                let group = leader.group.clone();
                let dial = dial.clone();
                let keys = keys.clone();
                let webhook = webhook.clone();
                let sender = WebhookSender {
                    group,
                    tenure,
                    dial,
                    keys,
                    webhook,
                    pacer: Pacer::default(),
                    backoff: POLL_INTERVAL,
                    sent_early: BTreeSet::new(),
                };
                if sender.webhook.is_heartbeat() {
                    AbortOnDropHandle::new(tracker.spawn(sender.send_heartbeats(scans.clone())))
                } else {
                    AbortOnDropHandle::new(tracker.spawn(sender.run()))
                }
            });
            senders.insert(key, task);
        }
    }
}

/// Sends to one webhook during one Raft term.
struct WebhookSender {
    group: Group,
    /// The period of leadership in which this sender commits its progress.
    tenure: Tenure,
    /// The options for connecting to the webhook's receiver.
    dial: DialOptions,
    /// The keys that decrypt the stored webhook.
    keys: SecretKeys,
    /// A local copy of the webhook, whose `progress` is ahead of the replicated state until it is committed.
    webhook: Webhook,
    /// Decides when the next message may be sent.
    pacer: Pacer,
    /// The delay after the next failure. Only an accepted message resets it.
    backoff: Duration,
    /// The ids of the events after the cursor that were accepted as probes. The next leader sends them again.
    sent_early: BTreeSet<u64>,
}

/// Why a message was not accepted, and will not be sent again as it is.
enum SendError {
    /// The receiver may accept other messages. Has the reason.
    Refused(String),
    /// The receiver keeps failing, because of this message or because of an outage. Has the reason.
    Suspected(String),
    /// The receiver has answered with status 410.
    Gone,
}

/// What became of a refused event.
#[derive(PartialEq, Eq)]
enum Retried {
    Sent,
    Skipped,
}

impl WebhookSender {
    async fn run(mut self) {
        loop {
            self.wait_while_stopped().await;
            let batch = self.collect().await;
            match self.send_batch(batch).await {
                Ok(()) => {}
                Err(SendError::Refused(_)) => self.back_off(Duration::ZERO).await,
                // This delay does not grow, because it is also how long a later alert waits.
                Err(SendError::Suspected(_)) => sleep(AMBIGUOUS_FAILURE_BACKOFF).await,
                Err(SendError::Gone) => self.stop().await,
            }
        }
    }

    /// Collects events until a message is due.
    async fn collect(&mut self) -> Batch {
        let mut batch = Batch::new(self.webhook.progress.cursor);
        let mut first_event_at = None;
        let mut last_checkpoint_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            batch = self.fill(batch).await;
            let now = Instant::now();
            if batch.is_empty() {
                self.webhook.progress.cursor = batch.cursor;
            } else {
                let first_event_at = *first_event_at.get_or_insert(now);
                let is_overdue = batch.is_urgent() && now - first_event_at >= MAX_URGENT_WAIT;
                if batch.is_full() || is_overdue || self.pacer.due_at(first_event_at, batch.subjects()) <= now {
                    return batch;
                }
            }
            if now - last_checkpoint_at >= CHECKPOINT_INTERVAL {
                last_checkpoint_at = now;
                self.commit_progress().await;
            }
        }
    }

    /// Adds new events to the batch. Runs on a blocking thread, so that decoding a long backlog does not delay Raft
    /// heartbeats.
    async fn fill(&self, mut batch: Batch) -> Batch {
        let state = self.group.state();
        let kinds = self.webhook.kinds.clone();
        if state.last_event_id() == batch.cursor {
            return batch;
        }
        let task = longshore_spawn::spawn_blocking(move || {
            batch.fill(&kinds, state.events_after(batch.cursor), state.last_event_id());
            batch
        });
        task.await.unwrap_or_else(|_| Batch::new(self.webhook.progress.cursor))
    }

    /// Sends a batch, in parts if the receiver refuses it. After an error, the cursor is before the unsent part.
    async fn send_batch(&mut self, batch: Batch) -> Result<(), SendError> {
        let subjects: Vec<u64> = batch.subjects().collect();
        let cluster = self.group.state().cluster().map(|cluster| cluster.name.clone()).unwrap_or_default();
        let mut parts = vec![batch];
        while let Some(mut part) = parts.pop() {
            part.events.retain(|event| !self.sent_early.contains(&event.id));
            if part.is_empty() {
                self.record_sent(&part).await;
                continue;
            }
            let message = Message::from_batch(&cluster, &self.webhook.name, &part);
            match (self.send(&message).await, part.events.as_slice()) {
                (Err(SendError::Refused(_) | SendError::Suspected(_)), [_, _, ..]) => {
                    parts.extend(part.split().into_iter().rev());
                    continue;
                }
                (Err(SendError::Refused(reason)), [event]) => {
                    let notice = Message::refusal_notice(&cluster, &self.webhook.name, event.id, part.gap, &reason);
                    self.send(&notice).await?;
                    self.retry_or_skip(&message, event).await?;
                }
                (Err(SendError::Suspected(reason)), [event]) => {
                    if !self.probe_after(event.id, &cluster).await {
                        return Err(SendError::Suspected(reason));
                    }
                    if self.retry_or_skip(&message, event).await? == Retried::Skipped {
                        // One attempt, because this receiver may also fail on a message without events.
                        let notice = Message::refusal_notice(&cluster, &self.webhook.name, event.id, part.gap, &reason);
                        let _ = post(&self.dial, &self.keys, &self.webhook.target, &notice).await;
                    }
                }
                (result, _) => result?,
            }
            self.record_sent(&part).await;
        }
        self.pacer.record_sent(Instant::now(), subjects.into_iter());
        Ok(())
    }

    /// Sends a refused event once more after the receiver has accepted another message, because an outage may just
    /// have ended. Skips the event if it is refused again.
    async fn retry_or_skip(&mut self, message: &Message, event: &Event) -> Result<Retried, SendError> {
        let reason = match self.send(message).await {
            Err(SendError::Refused(reason) | SendError::Suspected(reason)) => reason,
            result => return result.map(|()| Retried::Sent),
        };
        self.backoff = POLL_INTERVAL;
        self.webhook.progress.gap_ms = Some(now_ms());
        let name = &self.webhook.name;
        tracing::warn!(webhook = name, event = event.id, reason, "skipping an event that the receiver refuses");
        // Otherwise a receiver that refuses these reports too would cause an endless series of them.
        if event.kind != REFUSED_KIND {
            let text = format!("webhook {name} skipped event {}, which its receiver refuses: {reason}", event.id);
            let report = NewEvent::new(Category::Cluster, REFUSED_KIND, text).with("webhook", name);
            self.group.record(CLUSTER_ACTOR, report.with("event", event.id).with("reason", reason));
        }
        Ok(Retried::Skipped)
    }

    /// Posts a message, and retries for as long as the receiver is unavailable.
    async fn send(&mut self, message: &Message) -> Result<(), SendError> {
        while let Err(error) = post(&self.dial, &self.keys, &self.webhook.target, message).await {
            self.record_failure(error.reason.clone()).await;
            match Verdict::of(&error, message.size(), self.backoff) {
                Verdict::Unavailable => self.back_off(error.retry_after.unwrap_or_default()).await,
                Verdict::Refused => return Err(SendError::Refused(error.reason)),
                Verdict::Suspected => return Err(SendError::Suspected(error.reason)),
                Verdict::Gone => return Err(SendError::Gone),
            }
        }
        self.backoff = POLL_INTERVAL;
        Ok(())
    }

    /// Waits for the backoff or the delay that the receiver has requested, whichever is longer.
    async fn back_off(&mut self, retry_after: Duration) {
        sleep(self.backoff.max(retry_after.min(MAX_RETRY_AFTER))).await;
        self.backoff = MAX_BACKOFF.min(self.backoff * 2);
    }

    /// Stops sending after status 410. The pending events stay.
    async fn stop(&mut self) {
        self.webhook.progress.stopped_ms = Some(now_ms());
        while self.stored_stop().is_none() {
            self.commit_progress().await;
            if self.stored_stop().is_none() {
                sleep(POLL_INTERVAL).await;
            }
        }
        let name = &self.webhook.name;
        let text = format!(
            "webhook {name} has stopped, because its receiver answered HTTP 410 Gone; remove it, or resume it with \
             `longshore webhook test {name}`"
        );
        tracing::warn!("{text}");
        let report = NewEvent::new(Category::Cluster, "webhook.stopped", text);
        self.group.record(CLUSTER_ACTOR, report.with("webhook", name));
    }

    /// Waits until an accepted test message has ended the stop, if there is one.
    async fn wait_while_stopped(&mut self) {
        while self.stored_stop().is_some() {
            sleep(POLL_INTERVAL).await;
        }
        if self.webhook.progress.stopped_ms.is_some() {
            self.webhook.progress = self.webhook.progress.resumed();
        }
    }

    /// When the webhook stopped, according to the replicated state.
    fn stored_stop(&self) -> Option<u64> {
        self.group.state().webhooks().find(&self.webhook.name).ok()?.progress.stopped_ms
    }

    /// Advances the cursor past a batch.
    async fn record_sent(&mut self, batch: &Batch) {
        self.sent_early.retain(|id| *id > batch.cursor);
        let progress = &mut self.webhook.progress;
        if progress.failing_ms.take().is_some() {
            tracing::info!(webhook = self.webhook.name, "the webhook works again");
        }
        progress.cursor = batch.cursor;
        progress.sent_ms = Some(now_ms());
        progress.error = None;
        if batch.gap.is_some() {
            progress.gap_ms = progress.sent_ms;
        }
        self.commit_progress().await;
    }

    async fn record_failure(&mut self, reason: String) {
        let progress = &mut self.webhook.progress;
        if progress.error.as_ref() != Some(&reason) {
            tracing::warn!(webhook = self.webhook.name, reason, "failed to send to the webhook; retrying");
        }
        progress.failing_ms.get_or_insert_with(now_ms);
        progress.error = Some(reason);
        self.commit_progress().await;
    }

    /// Commits the progress if it has changed. A failure does not stop sending; the next call commits it
    /// instead.
    async fn commit_progress(&self) {
        let Webhook { name, id, progress, .. } = &self.webhook;
        if self.group.state().webhooks().find(name).is_ok_and(|stored| stored.progress != *progress) {
            let command = Command::Webhook(WebhookCommand::Progress { id: *id, progress: progress.clone() });
            if let Err(failure) = self.tenure.propose_one(&self.group, command).await {
                tracing::debug!(webhook = name, %failure, "failed to commit webhook progress");
            }
        }
    }
}
