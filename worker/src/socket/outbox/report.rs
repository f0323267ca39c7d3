//! Reports backlogs to the owner. Each change costs a Raft entry, so an outbox that keeps up reports nothing.

use super::{Outbox, unix_ms};
use crate::socket::uplink::is_live;
use longshore_util::sort::DynSort as _;
use longshore_wire::outbox::{MAX_REPORTED_BACKLOGS, OutboxBacklog};
use longshore_wire::{Code, class, encode};
use std::cmp::Reverse;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Younger records are on their way, and no backlog.
const MIN_BACKLOG_AGE_MS: u64 = 5000;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between reports doubles up to this while backlogs keep changing.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) async fn run(outbox: &Outbox) {
    let mut sessions = outbox.uplink.sessions();
    while sessions.wait_for(is_live).await.is_ok() {
        tokio::select! {
            _ = sessions.changed() => (),
            () = report_in_session(outbox) => (),
        }
    }
    // The worker is stopping.
    std::future::pending().await
}

/// The first report is sent even if it is empty: the cluster may have one from before a restore or a change of disk.
async fn report_in_session(outbox: &Outbox) {
    let mut reported: Option<Vec<OutboxBacklog>> = None;
    let mut sent_at = Instant::now();
    let mut interval = Duration::ZERO;
    loop {
        let current = backlogs(outbox);
        let has_recovered = |old: &OutboxBacklog| !current.iter().any(|new| new.is_same_queue(old));
        if reported.as_ref() == Some(&current) {
            if sent_at.elapsed() > 2 * interval {
                interval = Duration::ZERO;
            }
            // Most workers never buffer anything, and need no polling.
            let _ = outbox.queues.subscribe().wait_for(|queues| !queues.is_empty()).await;
        } else if sent_at.elapsed() >= interval || reported.iter().flatten().any(has_recovered) {
            reported = match outbox.uplink.transfer_once(class::OUTBOX_REPORT, encode(&current)).await {
                Ok(()) => Some(current),
                // An owner of an earlier release has no report that would need clearing.
                Err(failure) if current.is_empty() && failure.code == Code::Unsupported => Some(current),
                Err(failure) => {
                    tracing::debug!(%failure, "cannot report the outbox");
                    None
                }
            };
            sent_at = Instant::now();
            interval = (2 * interval).clamp(POLL_INTERVAL, MAX_REPORT_INTERVAL);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn backlogs(outbox: &Outbox) -> Vec<OutboxBacklog> {
    let is_old = |oldest_ms: u64| unix_ms().abs_diff(oldest_ms) >= MIN_BACKLOG_AGE_MS;
    let mut backlogs = outbox.backlogs();
    backlogs.retain(|backlog| backlog.blocked.is_some() || backlog.oldest_ms.is_some_and(is_old));
    backlogs.dyn_sort_by_key(|backlog| Reverse(backlog.blocked.is_some()));
    backlogs.truncate(MAX_REPORTED_BACKLOGS);
    backlogs
}
