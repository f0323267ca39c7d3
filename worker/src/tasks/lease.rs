//! Asks the owner for leases, while this worker has exclusive tasks.

use super::Message;
use super::clock::boot_ms;
use crate::socket::Uplink;
use longshore_wire::TaskId;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

/// From one question to the next: a task outlives five that fail.
const RENEW: Duration = Duration::from_secs(5);
/// The same after a failure, or when the answer lacks a task.
const RETRY: Duration = Duration::from_secs(1);

/// `needed` has the exclusive tasks with their revisions; each change is asked for at once.
pub(super) async fn renew(
    uplink: Uplink,
    mut needed: watch::Receiver<Vec<(TaskId, u64)>>,
    actor: mpsc::Sender<Message>,
) {
    while needed.wait_for(|tasks| !tasks.is_empty()).await.is_ok() {
        uplink.connected().await;
        // A lease counts from before the question, however late its answer is read.
        let (asked, begun) = (boot_ms(), Instant::now());
        let pause = match uplink.lease(RENEW * 2).await {
            Ok(tasks) => {
                let covers_all = needed.borrow().iter().all(|task| tasks.contains(task));
                // Fails only when the worker stops.
                let _ = actor.send(Message::Lease { asked, tasks }).await;
                if covers_all { RENEW } else { RETRY }
            }
            Err(failure) => {
                tracing::debug!(%failure, "the leases were not renewed");
                RETRY
            }
        };
        let _ = timeout_at(begun + pause, needed.changed()).await;
    }
}
