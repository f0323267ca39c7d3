//! Delivers one queue, a batch at a time. It repeats a batch until the cluster has committed it, and never skips one.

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
/// After this long without records, the files with the last delivered ones are deleted.
const IDLE_TIMEOUT: Duration = Duration::from_hours(24);

pub(super) async fn run(outbox: Arc<Outbox>, queue: Arc<Queue>) {
    let max_delay = if outbox.options.metered { METERED_RETRY_BACKOFF_MAX } else { RETRY_BACKOFF_MAX };
    let mut backoff = Backoff::new(RETRY_BACKOFF_INITIAL, max_delay);
    let mut status = queue.status.subscribe();
    let mut max_bytes = INITIAL_BATCH_BYTES;
    let mut rejected_at = Instant::now();
    let mut blocked_since = None;
    loop {
        while timeout(IDLE_TIMEOUT, status.wait_for(|status| status.is_pending)).await.is_err() {
            if let Err(error) = queue.delete_if_delivered().await {
                tracing::warn!(%error, app = queue.app, "cannot delete delivered records of the outbox");
            }
        }
        // This fails only while the worker stops, and then so does sending.
        let _ = outbox.uplink.sessions().wait_for(is_live).await;
        let started_at = Instant::now();
        match send_batch(&outbox, &queue, max_bytes).await {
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

/// Sends the oldest records, and releases them once they are committed. Returns `None` if there are none.
async fn send_batch(outbox: &Outbox, queue: &Arc<Queue>, max_bytes: u64) -> Result<Option<Receipt>, Failure> {
    let disk_failure = |error| Failure::new(Code::Internal, format!("cannot use the worker's disk: {error}"));
    let _permit = outbox.batch_permits.acquire().await;
    let Some((batch, receipt)) = queue.with_log(move |log| log.peek(max_bytes)).await.map_err(disk_failure)? else {
        return Ok(None);
    };
    let body = encode(&OutboxBatch { app: queue.app.clone(), topic: queue.topic.clone(), ..batch });
    outbox.uplink.transfer_once(class::OUTBOX, body).await?;
    let acknowledged = queue.with_log(move |log| {
        log.acknowledge(receipt);
        Ok(Some(receipt))
    });
    acknowledged.await.map_err(disk_failure)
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
