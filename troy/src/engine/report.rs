//! Reports to the worker whether the flow is blocked, its backlog and its losses.

use crate::hub::{Backlog, ConnectorStatus, Hub};
use crate::socket::{AppSocket, DeliveryReport, Losses};
use std::cell::RefCell;
use std::future::pending;
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::time::{sleep, timeout};

/// How often the hub's status is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two reports, unless the flow gets blocked or unblocked. New losses cause a write to the cluster.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for the final report. If it expires, the exit code and the log still show the losses.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the hub's status to the worker, if the flow runs in a cluster.
pub(super) struct Reporter<'a> {
    hub: &'a Hub,
    worker: Option<&'a AppSocket>,
    drops: RefCell<DropTracker>,
}

/// Finds the cause of the most recent drop among all connectors.
#[derive(Default)]
struct DropTracker {
    /// The number of dropped events of each connector at the previous check.
    counts: Vec<u64>,
    cause: Option<String>,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(hub: &'a Hub, worker: Option<&'a AppSocket>) -> Self {
        Self { hub, worker, drops: RefCell::default() }
    }

    /// Reports while there is something to report. An unchanged report is repeated, because the worker may have
    /// restarted. A healthy flow sends nothing.
    pub(super) async fn run(&self) -> ! {
        let Some(worker) = self.worker else { pending::<!>().await };
        let mut accepted = DeliveryReport::default();
        let mut next_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let report = self.current();
            if report == accepted && report == DeliveryReport::default() {
                continue;
            }
            let is_urgent = report.blocked.is_some() != accepted.blocked.is_some()
                || (report.losses.dropped > 0 && accepted.losses.dropped == 0);
            if (is_urgent || Instant::now() >= next_at) && worker.report_delivery(&report).await.is_ok() {
                accepted = report;
                next_at = Instant::now() + REPORT_INTERVAL;
            }
        }
    }

    /// Reports the final losses before the process exits.
    pub(super) async fn finish(&self) {
        let report = self.current();
        if let Some(worker) = self.worker
            && report.losses != Losses::default()
        {
            let _ = timeout(FINAL_REPORT_TIMEOUT, worker.report_delivery(&report)).await;
        }
    }

    fn current(&self) -> DeliveryReport {
        let connectors = self.hub.status();
        let mut report = summarize(&connectors);
        report.losses = self.hub.losses();
        report.drop_cause = self.drops.borrow_mut().update(&connectors);
        report
    }
}

impl DropTracker {
    /// Returns the cause of the most recent drop.
    fn update(&mut self, connectors: &[ConnectorStatus]) -> Option<String> {
        self.counts.resize(connectors.len(), 0);
        for (connector, count) in connectors.iter().zip(&mut self.counts) {
            if std::mem::replace(count, connector.dropped) < connector.dropped {
                let cause = connector.last_loss.as_deref().unwrap_or("the event was not delivered");
                self.cause = Some(format!("connector {}: {cause}", connector.name));
            }
        }
        self.cause.clone()
    }
}

/// Adds up the connectors' backlogs, and names the one that has been blocked longest for a cause of its own.
fn summarize(connectors: &[ConnectorStatus]) -> DeliveryReport {
    let mut report = DeliveryReport::default();
    for backlog in connectors.iter().filter_map(|connector| connector.backlog) {
        match backlog {
            Backlog::Bytes(bytes) => report.backlog_bytes = report.backlog_bytes.saturating_add(bytes),
            Backlog::Records(records) => report.lag = report.lag.saturating_add(records),
        }
    }
    let blocked = connectors.iter().filter_map(|connector| Some((&connector.name, connector.blocked.as_ref()?)));
    if let Some((name, blocked)) = blocked.min_by_key(|(_, blocked)| (blocked.is_back_pressure, blocked.since)) {
        report.blocked = Some(format!("connector {name}: {}", blocked.cause));
        let since = blocked.since.duration_since(UNIX_EPOCH).unwrap_or_default();
        report.blocked_since = since.as_millis().try_into().ok();
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hub::Blocked;

    fn connector(name: &str) -> ConnectorStatus {
        ConnectorStatus { name: name.to_owned(), blocked: None, backlog: None, dropped: 0, unread: 0, last_loss: None }
    }

    #[test]
    fn root_cause_is_reported_even_if_back_pressure_began_earlier() {
        let blocked = |seconds, cause: &str, is_back_pressure| {
            Some(Blocked {
                since: UNIX_EPOCH + Duration::from_secs(seconds),
                cause: cause.to_owned(),
                is_back_pressure,
            })
        };
        let wal =
            ConnectorStatus { blocked: blocked(1, "full", true), backlog: Some(Backlog::Bytes(7)), ..connector("wal") };
        let report = summarize(&[wal, ConnectorStatus { blocked: blocked(2, "404", false), ..connector("out") }]);
        assert_eq!(report.blocked.as_deref(), Some("connector out: 404"));
        assert_eq!((report.blocked_since, report.backlog_bytes, report.lag), (Some(2000), 7, 0));
    }

    #[test]
    fn drop_cause_is_that_of_the_connector_that_dropped_last() {
        let lossy = |name, dropped| ConnectorStatus { dropped, last_loss: Some("400".to_owned()), ..connector(name) };
        let mut tracker = DropTracker::default();
        assert_eq!(tracker.update(&[connector("a"), lossy("b", 1)]).unwrap(), "connector b: 400");
        assert_eq!(tracker.update(&[lossy("a", 1), lossy("b", 1)]).unwrap(), "connector a: 400");
    }
}
