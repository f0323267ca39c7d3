//! Delivers events to webhooks. Each webhook has its own task, so that an unreachable receiver does not delay others.
//!
//! Delivery is at least once: a cursor is committed only after the receiver has accepted the events before it. The next
//! leader resumes from that cursor, and may resend a message.

mod pace;
pub(super) mod seal;

use super::{EVERY, Leader, Leading};
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::secret_keys::SecretKeys;
use crate::webhooks::{Batch, MAX_BYTES, Undelivered, post};
use axum::http::StatusCode;
use longshore_state::{Command, Webhook, WebhookCommand};
use longshore_transport::DialOptions;
use pace::Pace;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// Interval between reads of the event history, and the initial retry backoff. It also limits full batches to one per
/// second, which is the rate limit of chat tools.
const POLL: Duration = Duration::from_secs(1);
/// How often the cursor is committed while it only skips filtered events. If the committed cursor fell behind the
/// retained history, the next leader would report a gap.
const CHECKPOINT: Duration = Duration::from_secs(10);
/// Maximum backoff between delivery attempts.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Upper bound for the delay that a receiver can request with `Retry-After`.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);
/// A message above this size that keeps failing is assumed to be too large even without status 413, because many
/// servers just close the connection.
const SMALL: usize = 64 * 1024;

pub(super) async fn run(mut leader: Leader, dial: DialOptions, keys: SecretKeys) {
    let tracker = TaskTracker::new();
    let mut senders = HashMap::<(u64, u64), AbortOnDropHandle<()>>::new();
    loop {
        sleep(EVERY).await;
        // Senders that are not moved back into `senders` are aborted at the end of this iteration.
        let mut running = std::mem::take(&mut senders);
        let Some(leading) = leader.leads().await else { continue };
        for webhook in leader.group.state().webhooks().iter() {
            let key = (leading.term, webhook.id);
            let task = running.remove(&key).filter(|task| !task.is_finished()).unwrap_or_else(|| {
                let group = leader.group.clone();
                let dial = dial.clone();
                let keys = keys.clone();
                let webhook = webhook.clone();
                let sender =
                    Sender { group, leading, dial, keys, webhook, pace: Pace::default(), max_bytes: MAX_BYTES };
                AbortOnDropHandle::new(tracker.spawn(sender.run()))
            });
            senders.insert(key, task);
        }
    }
}

/// Delivers to one webhook during one Raft term.
struct Sender {
    group: Group,
    leading: Leading,
    dial: DialOptions,
    keys: SecretKeys,
    /// A local copy. Its `delivery` is ahead of the replicated state until it is committed.
    webhook: Webhook,
    pace: Pace,
    /// The current batch size limit. It is halved when the receiver rejects a message as too large.
    max_bytes: usize,
}

impl Sender {
    async fn run(mut self) {
        loop {
            let batch = self.collect().await;
            self.deliver(&batch).await;
        }
    }

    /// Collects events until a message is due.
    async fn collect(&mut self) -> Batch {
        let mut batch = Batch::new(self.webhook.delivery.cursor, self.max_bytes);
        let mut opened = None;
        let mut committed = Instant::now();
        loop {
            sleep(POLL).await;
            batch = self.fill(batch).await;
            let now = Instant::now();
            if batch.is_empty() {
                self.webhook.delivery.cursor = batch.cursor;
            } else if batch.is_full() || self.pace.due(*opened.get_or_insert(now), batch.subjects()) <= now {
                return batch;
            }
            if now - committed >= CHECKPOINT {
                committed = now;
                self.commit().await;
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
        let filling = tokio::task::spawn_blocking(move || {
            batch.fill(&kinds, state.events_after(batch.cursor), state.last_event_id());
            batch
        });
        filling.await.unwrap_or_else(|_| Batch::new(self.webhook.delivery.cursor, self.max_bytes))
    }

    /// Retries until the receiver accepts the batch. Returns early if the batch must be collected again in smaller
    /// parts.
    async fn deliver(&mut self, batch: &Batch) {
        let message = batch.message(self.group.state().cluster().map_or("", |cluster| &cluster.name), &self.webhook);
        let mut backoff = POLL;
        while let Err(Undelivered { reason, status, retry_after }) =
            post(&self.dial, &self.keys, &self.webhook.target, &message).await
        {
            self.fail(reason).await;
            sleep(backoff.max(retry_after.unwrap_or_default().min(MAX_RETRY_AFTER))).await;
            let may_be_too_large = message.body.len() > SMALL && backoff == MAX_BACKOFF;
            if batch.events.len() > 1 && (status == Some(StatusCode::PAYLOAD_TOO_LARGE) || may_be_too_large) {
                self.max_bytes = self.max_bytes.min(message.body.len()).div_ceil(2);
                return;
            }
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
        self.pace.sent(Instant::now(), batch.subjects());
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
            self.max_bytes = MAX_BYTES;
        }
        self.commit().await;
    }

    async fn fail(&mut self, reason: String) {
        let delivery = &mut self.webhook.delivery;
        if delivery.error.as_ref() != Some(&reason) {
            tracing::warn!(webhook = self.webhook.name, reason, "webhook delivery failed; retrying");
        }
        delivery.failing_ms.get_or_insert_with(now_ms);
        delivery.error = Some(reason);
        self.commit().await;
    }

    /// Commits the delivery state if it has changed. A failure does not stop deliveries; the next call commits it
    /// instead.
    async fn commit(&self) {
        let Webhook { name, id, delivery, .. } = &self.webhook;
        if self.group.state().webhooks().find(name).is_ok_and(|stored| stored.delivery != *delivery) {
            let command = Command::Webhook(WebhookCommand::Progress { id: *id, delivery: delivery.clone() });
            if let Err(failure) = self.leading.propose_one(&self.group, command).await {
                tracing::debug!(webhook = name, %failure, "failed to commit webhook progress");
            }
        }
    }
}
