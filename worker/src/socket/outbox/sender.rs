//! Delivers one queue, a batch at a time. It repeats a batch until the cluster has committed it, and never skips one.
//!
//! Every reply shows whether the cluster was restored, so an idle queue sends an empty batch in each new session.

use super::Outbox;
use super::log::Receipt;
use super::queue::Queue;
use crate::socket::uplink::{is_live, is_retryable};
use longshore_transport::Backoff;
use longshore_wire::outbox::OutboxBatch;
use longshore_wire::{Code, Failure, class, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const MAX_BATCH_BYTES: u64 = 512 * 1024;
const INITIAL_BATCH_BYTES: u64 = 16 * 1024;
/// Batches grow while they take less than this, so a thin link is neither held nor loses much when it breaks.
const TARGET_BATCH_TIME: Duration = Duration::from_secs(2);
/// The pause after catching up, so that a busy app costs few Raft entries.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_BACKOFF_INITIAL: Duration = Duration::from_millis(200);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(5);
const METERED_RETRY_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The delay between attempts grows to a tenth of the age of a blockage, up to this.
const BLOCKED_RETRY_MAX: Duration = Duration::from_secs(60);
/// How long a queue must advance before it counts as unblocked. A full topic with a slow consumer would flap.
const RECOVERY_TIME: Duration = Duration::from_secs(10);
/// How often an idle queue looks for delivered records that have expired.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);

pub(super) async fn run(outbox: Arc<Outbox>, queue: Arc<Queue>) {
    let max_delay = if outbox.options.metered { METERED_RETRY_BACKOFF_MAX } else { RETRY_BACKOFF_MAX };
    let mut backoff = Backoff::new(RETRY_BACKOFF_INITIAL, max_delay);
    let mut status = queue.status.subscribe();
    let mut max_bytes = INITIAL_BATCH_BYTES;
    let mut rejected_at = Instant::now();
    let mut blocked_since = None;
    let mut sessions = outbox.uplink.sessions();
    let mut is_confirmed = false;
    // The stored queues are still being opened. A failure to load shows again when the queue is used.
    let _ = outbox.load().await;
    loop {
        if is_confirmed {
            tokio::select! {
                _ = status.wait_for(|status| status.is_pending) => (),
                Ok(()) = sessions.changed() => (),
                () = sleep(IDLE_INTERVAL) => (),
            }
        }
        // This fails only while the worker stops, and then so does sending.
        let _ = sessions.wait_for(is_live).await;
        let started_at = Instant::now();
        let result = send_batch(&outbox, &queue, max_bytes).await;
        is_confirmed = result.is_ok();
        let is_idle = !status.borrow().is_pending;
        match result {
            Ok(None) => (),
            Ok(Some(receipt)) => {
                backoff.reset();
                blocked_since = None;
                max_bytes = next_batch_bytes(max_bytes, receipt.bytes, started_at.elapsed());
                if rejected_at.elapsed() >= RECOVERY_TIME {
                    queue.status.send_modify(|status| status.blocked = None);
                }
                if !receipt.has_more {
                    sleep(BATCH_INTERVAL).await;
                }
            }
            Err(failure) if is_transient(failure.code) => {
                max_bytes = INITIAL_BATCH_BYTES.min(max_bytes / 2);
                sleep(backoff.next()).await;
            }
            Err(_) if is_idle => sleep(backoff.next()).await,
            // A single append may still fit, and is the cheapest probe.
            Err(_) if max_bytes > 0 => max_bytes = 0,
            Err(failure) => {
                rejected_at = Instant::now();
                queue.set_blocked(failure.message);
                let age = blocked_since.get_or_insert(rejected_at).elapsed();
                let delay = backoff.next().max(BLOCKED_RETRY_MAX.min(age / 10));
                // Deleting the records ends the wait.
                if timeout(delay, status.wait_for(|status| status.blocked.is_none())).await.is_ok() {
                    blocked_since = None;
                }
            }
        }
    }
}

/// Sends the oldest records, and releases them once they are committed. Returns `None` if nothing was committed.
async fn send_batch(outbox: &Outbox, queue: &Arc<Queue>, max_bytes: u64) -> Result<Option<Receipt>, Failure> {
    let disk_failure = |error| Failure::new(Code::Internal, format!("cannot use the worker's disk: {error}"));
    if !queue.has_files() {
        return Ok(None);
    }
    let _permit = outbox.batch_permits.acquire().await;
    let (batch, receipt) = queue.with_log(move |log| log.peek(max_bytes)).await.map_err(disk_failure)?;
    let body = encode(&OutboxBatch { app: queue.app.clone(), topic: queue.topic.clone(), ..batch });
    let position = outbox.uplink.transfer_once(class::OUTBOX, body).await?;
    if !queue.with_log(move |log| log.acknowledge(receipt, position)).await.map_err(disk_failure)? {
        return Ok(None);
    }
    // Only now, so that nothing expires during the outage that ends in a restore.
    if let Err(error) = queue.trim(Arc::clone(&outbox.options.clock)).await {
        tracing::warn!(%error, app = queue.app, "cannot delete delivered records of the outbox");
    }
    Ok(Some(receipt))
}

/// Whether a failure says nothing about the request, so that it will pass by itself.
const fn is_transient(code: Code) -> bool {
    is_retryable(code) || matches!(code, Code::NotConnected | Code::Forgotten)
}

fn next_batch_bytes(max_bytes: u64, sent_bytes: u64, elapsed: Duration) -> u64 {
    // Twice the size of one append may still fit only one.
    let grown = max_bytes.max(2 * sent_bytes + 1024);
    // On a link with a long round trip even the smallest batch is slow, hence the floor.
    let limit = if elapsed < TARGET_BATCH_TIME { MAX_BATCH_BYTES } else { INITIAL_BATCH_BYTES.max(sent_bytes / 2) };
    grown.min(limit).min(MAX_BATCH_BYTES)
}
