//! Reports backlogs to the owner. Each change costs a Raft entry, so an outbox that keeps up reports nothing.

use super::{Outbox, unix_ms};
use crate::socket::uplink::is_live;
use longshore_wire::outbox::{MAX_REPORTED_BACKLOGS, OutboxBacklog};
use longshore_wire::{class, encode};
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

/// Tells the owner not to expect the records of the selected backlogs. If that fails, their deletion shows as a loss.
pub(super) async fn retract(
    outbox: &Outbox,
    reported: &mut Option<Vec<OutboxBacklog>>,
    is_selected: impl Fn(&OutboxBacklog) -> bool,
) {
    let mut current = backlogs(outbox, reported.as_deref());
    if current.iter().any(&is_selected) && outbox.uplink.is_connected() {
        for backlog in current.iter_mut().filter(|backlog| is_selected(backlog)) {
            backlog.oldest = None;
        }
        *reported = send(outbox, current).await;
    }
}

/// The first report is sent even if it is empty: the cluster may have one from before a restore or a change of disk.
async fn report_in_session(outbox: &Outbox) {
    *outbox.reported.lock().await = None;
    let mut sent_at = Instant::now();
    let mut interval = Duration::ZERO;
    loop {
        let mut reported = outbox.reported.lock().await;
        let current = backlogs(outbox, reported.as_deref());
        let has_recovered = |old: &OutboxBacklog| !current.iter().any(|new| new.is_same_queue(old));
        let is_unchanged = reported.as_ref() == Some(&current);
        if !is_unchanged && (sent_at.elapsed() >= interval || reported.iter().flatten().any(has_recovered)) {
            *reported = send(outbox, current).await;
            sent_at = Instant::now();
            interval = (2 * interval).clamp(POLL_INTERVAL, MAX_REPORT_INTERVAL);
        }
        drop(reported);
        if is_unchanged {
            if sent_at.elapsed() > 2 * interval {
                interval = Duration::ZERO;
            }
            // Most workers never buffer anything, and need no polling.
            let _ = outbox.queues.subscribe().wait_for(|queues| !queues.is_empty()).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the backlogs if the owner now has them.
async fn send(outbox: &Outbox, backlogs: Vec<OutboxBacklog>) -> Option<Vec<OutboxBacklog>> {
    match outbox.uplink.transfer_once(class::OUTBOX_REPORT, encode(&backlogs)).await {
        Ok(()) => Some(backlogs),
        Err(failure) => {
            tracing::debug!(%failure, "cannot report the outbox");
            None
        }
    }
}

fn backlogs(outbox: &Outbox, reported: Option<&[OutboxBacklog]>) -> Vec<OutboxBacklog> {
    let is_old = |oldest_ms: u64| unix_ms().abs_diff(oldest_ms) >= MIN_BACKLOG_AGE_MS;
    // To the cluster, a record that leaves the reports before its delivery is lost.
    let may_be_expected = |backlog: &OutboxBacklog| {
        let is_not_older = |old: &OutboxBacklog| old.is_same_queue(backlog) && old.oldest_ms >= backlog.oldest_ms;
        backlog.oldest.is_some() && reported.is_none_or(|list| list.iter().any(is_not_older))
    };
    let mut backlogs = outbox.backlogs();
    backlogs.retain(|backlog| {
        backlog.blocked.is_some() || backlog.oldest_ms.is_some_and(is_old) || may_be_expected(backlog)
    });
    backlogs.sort_by_key(|backlog| Reverse(backlog.blocked.is_some()));
    backlogs.truncate(MAX_REPORTED_BACKLOGS);
    backlogs
}
