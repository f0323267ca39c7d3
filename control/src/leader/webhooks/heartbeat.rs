//! Sends heartbeats, so that a receiver notices the faults that keep the cluster from sending an alert.

use super::WebhookSender;
use crate::clock::now_ms;
use crate::webhooks::{Batch, Message, post};
use longshore_state::{Command, WebhookCommand};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// With the wait for a scan, this leaves time for another attempt within a minute.
const INTERVAL: Duration = Duration::from_secs(20);

/// A receiver of alerts that fails for longer has more than a short outage.
const MAX_ALERT_FAILURE_MS: u64 = 600_000;

impl WebhookSender {
    /// `scans` is signalled after each scan whose announcements have been committed.
    pub(super) async fn send_heartbeats(mut self, mut scans: watch::Receiver<()>) {
        scans.mark_unchanged();
        while scans.changed().await.is_ok() {
            let next_at = Instant::now() + INTERVAL;
            let failing_ms = self.group.state().webhooks().alerts_failing_since_ms();
            if failing_ms.is_some_and(|since_ms| now_ms().saturating_sub(since_ms) >= MAX_ALERT_FAILURE_MS) {
                continue;
            }
            // A scan that finds nothing commits nothing, so it does not show that the cluster can commit.
            let probe = WebhookCommand::Progress { id: self.webhook.id, progress: self.webhook.progress.clone() };
            if self.tenure.propose_one(&self.group, Command::Webhook(probe)).await.is_err() {
                continue;
            }
            let state = self.group.state();
            let cluster = state.cluster().map_or("", |cluster| &cluster.name);
            let message = Message::heartbeat(cluster, &self.webhook.name);
            match post(&self.dial, &self.keys, &self.webhook.target, &message).await {
                Ok(_) => self.record_sent(&Batch::new(state.last_event_id())).await,
                Err(error) => self.record_failure(error.reason).await,
            }
            drop(state);
            sleep_until(next_at).await;
            scans.mark_unchanged();
        }
    }
}
