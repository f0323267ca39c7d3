//! Delivers events to webhooks. Each webhook has its own task, so that an unreachable receiver does not delay others.
//!
//! Delivery is at least once: a cursor is committed only after the receiver has accepted the events before it. The next
//! leader resumes from that cursor, and may resend a message.

mod pace;
pub(super) mod seal;

use super::{LeaderContext, RECONCILE_INTERVAL, Tenure};
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::secret_keys::SecretKeys;
use crate::webhooks::{Batch, DeliveryError, MAX_BATCH_BYTES, post};
use axum::http::StatusCode;
use longshore_state::{Command, Webhook, WebhookCommand};
use longshore_transport::DialOptions;
use pace::Pacer;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// Interval between reads of the event history, and the initial retry backoff. It also limits full batches to one per
/// second, which is the rate limit of chat tools.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the cursor is committed while it only skips filtered events. If the committed cursor fell behind the
/// retained history, the next leader would report a gap.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum backoff between delivery attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Upper bound for the delay that a receiver can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);
/// A message above this size that keeps failing is assumed to be too large even without status 413, because many
/// servers just close the connection.
const SAFE_MESSAGE_BYTES: usize = 64 * 1024;

/// Runs the leader loop that maintains one sender task per webhook.
pub(super) async fn run(mut leader: LeaderContext, dial: DialOptions, keys: SecretKeys) {
    let tracker = TaskTracker::new();
    let mut senders = HashMap::<(u64, u64), AbortOnDropHandle<()>>::new();
    loop {
        sleep(RECONCILE_INTERVAL).await;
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
                    max_bytes: MAX_BATCH_BYTES,
                };
                AbortOnDropHandle::new(tracker.spawn(sender.run()))
            });
            senders.insert(key, task);
        }
    }
}

/// Delivers to one webhook during one Raft term.
struct WebhookSender {
    group: Group,
    /// The period of leadership in which this sender commits its progress.
    tenure: Tenure,
    /// The options for connecting to the webhook's receiver.
    dial: DialOptions,
    /// The keys that decrypt the stored webhook.
    keys: SecretKeys,
    /// A local copy of the webhook, whose `delivery` is ahead of the replicated state until it is committed.
    webhook: Webhook,
    /// Decides when the next message may be sent.
    pacer: Pacer,
    /// The current batch size limit. It is halved when the receiver rejects a message as too large.
    max_bytes: usize,
}

impl WebhookSender {
    async fn run(mut self) {
        loop {
            let batch = self.collect().await;
            self.deliver(&batch).await;
        }
    }

    /// Collects events until a message is due.
    async fn collect(&mut self) -> Batch {
        let mut batch = Batch::new(self.webhook.delivery.cursor, self.max_bytes);
        let mut first_event_at = None;
        let mut last_checkpoint_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            batch = self.fill(batch).await;
            let now = Instant::now();
            if batch.is_empty() {
                self.webhook.delivery.cursor = batch.cursor;
            } else if batch.is_full() || self.pacer.due_at(*first_event_at.get_or_insert(now), batch.subjects()) <= now
            {
                return batch;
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
        let task = tokio::task::spawn_blocking(move || {
            batch.fill(&kinds, state.events_after(batch.cursor), state.last_event_id());
            batch
        });
        task.await.unwrap_or_else(|_| Batch::new(self.webhook.delivery.cursor, self.max_bytes))
    }

    /// Retries until the receiver accepts the batch. Returns early if the batch must be collected again in smaller
    /// parts.
    async fn deliver(&mut self, batch: &Batch) {
        let message = batch.to_message(self.group.state().cluster().map_or("", |cluster| &cluster.name), &self.webhook);
        let mut backoff = POLL_INTERVAL;
        while let Err(DeliveryError { reason, status, retry_after }) =
            post(&self.dial, &self.keys, &self.webhook.target, &message).await
        {
            self.record_failure(reason).await;
            sleep(backoff.max(retry_after.unwrap_or_default().min(MAX_RETRY_AFTER))).await;
            let may_be_too_large = message.body.len() > SAFE_MESSAGE_BYTES && backoff == MAX_BACKOFF;
            if batch.events.len() > 1 && (status == Some(StatusCode::PAYLOAD_TOO_LARGE) || may_be_too_large) {
                self.max_bytes = self.max_bytes.min(message.body.len()).div_ceil(2);
                return;
            }
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
        self.pacer.record_sent(Instant::now(), batch.subjects());
        let delivery = &mut self.webhook.delivery;
        if delivery.failing_ms.take().is_some() {
            tracing::info!(webhook = self.webhook.name, "webhook delivery has recovered");
        }
        delivery.cursor = batch.cursor;
        delivery.delivered_ms = Some(now_ms());
        delivery.error = None;
        if batch.gap.is_some() {
            delivery.gap_ms = delivery.delivered_ms;
        }
        if !batch.is_full() {
            self.max_bytes = MAX_BATCH_BYTES;
        }
        self.commit_progress().await;
    }

    async fn record_failure(&mut self, reason: String) {
        let delivery = &mut self.webhook.delivery;
        if delivery.error.as_ref() != Some(&reason) {
            tracing::warn!(webhook = self.webhook.name, reason, "webhook delivery failed; retrying");
        }
        delivery.failing_ms.get_or_insert_with(now_ms);
        delivery.error = Some(reason);
        self.commit_progress().await;
    }

    /// Commits the delivery state if it has changed. A failure does not stop deliveries; the next call commits it
    /// instead.
    async fn commit_progress(&self) {
        let Webhook { name, id, delivery, .. } = &self.webhook;
        if self.group.state().webhooks().find(name).is_ok_and(|stored| stored.delivery != *delivery) {
            let command = Command::Webhook(WebhookCommand::Progress { id: *id, delivery: delivery.clone() });
            if let Err(failure) = self.tenure.propose_one(&self.group, command).await {
                tracing::debug!(webhook = name, %failure, "failed to commit webhook progress");
            }
        }
    }
}
