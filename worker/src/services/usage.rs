//! Counts how each task uses its upstreams, and reports that to the owner. Nothing is sent while nothing changes.

use super::task_log::FailureLog;
use crate::socket::CurrentSession;
use longshore_transport::Session;
use longshore_wire::service::{ServicePath, UpstreamUsage};
use longshore_wire::{Failure, TaskId, class, encode};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// The minimum time between two reports.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a report waits if only counters have changed.
pub(super) const COUNTER_INTERVAL: Duration = Duration::from_secs(10);
pub(super) const METERED_COUNTER_INTERVAL: Duration = Duration::from_secs(600);

/// The meters of all upstreams that have a listener.
#[derive(Default)]
pub(super) struct UsageTable {
    /// By task, and by the name in `uses`.
    meters: Mutex<BTreeMap<(TaskId, String), Arc<Meter>>>,
    changes: Arc<Changes>,
}

/// Wakes the reporting loop.
#[derive(Default)]
struct Changes {
    /// Notified when a path, a failure or the set of upstreams has changed.
    urgent: Notify,
    counters: Notify,
    /// Whether `counters` has been notified since the last report.
    has_new_counts: AtomicBool,
}

/// The address and the usage of one upstream of one task.
pub(super) struct Meter {
    pub(super) address: SocketAddr,
    /// Without the byte counts, which change too often for a lock.
    usage: Mutex<UpstreamUsage>,
    pub(super) bytes_sent: AtomicU64,
    pub(super) bytes_received: AtomicU64,
    log: Mutex<FailureLog>,
    changes: Arc<Changes>,
}

/// Counts a connection as open until it is dropped.
pub(super) struct OpenConnection(pub(super) Arc<Meter>);

impl UsageTable {
    pub(super) fn add(&self, task: &TaskId, name: &str, service: &str, address: SocketAddr) -> Arc<Meter> {
        let usage = UpstreamUsage {
            task: task.clone(),
            name: name.to_owned(),
            service: service.to_owned(),
            path: None,
            open: 0,
            connections: 0,
            failures: 0,
            bytes_sent: 0,
            bytes_received: 0,
            failure: None,
            direct_error: None,
        };
        let meter = Arc::new(Meter {
            address,
            usage: Mutex::new(usage),
            bytes_sent: AtomicU64::default(),
            bytes_received: AtomicU64::default(),
            log: Mutex::default(),
            changes: Arc::clone(&self.changes),
        });
        lock(&self.meters).insert((task.clone(), name.to_owned()), Arc::clone(&meter));
        self.changes.urgent.notify_one();
        meter
    }

    pub(super) fn remove(&self, task: &TaskId, name: &str) {
        lock(&self.meters).remove(&(task.clone(), name.to_owned()));
        self.changes.urgent.notify_one();
    }

    pub(super) fn find(&self, task: &TaskId, name: &str) -> Option<Arc<Meter>> {
        lock(&self.meters).get(&(task.clone(), name.to_owned())).cloned()
    }

    pub(super) fn snapshot(&self) -> Vec<UpstreamUsage> {
        let read = |meter: &Arc<Meter>| UpstreamUsage {
            bytes_sent: meter.bytes_sent.load(Ordering::SeqCst),
            bytes_received: meter.bytes_received.load(Ordering::SeqCst),
            ..lock(&meter.usage).clone()
        };
        lock(&self.meters).values().map(read).collect()
    }

    /// Reports to the owner in each of its sessions, until the worker stops.
    pub(super) async fn report(self: Arc<Self>, mut sessions: watch::Receiver<CurrentSession>, interval: Duration) {
        loop {
            let session = sessions.borrow_and_update().clone();
            tokio::select! {
                changed = sessions.changed() => if changed.is_err() { return },
                () = self.report_in(session.ok(), interval) => {}
            }
        }
    }

    /// Sends the usage, and again after each change. Never resolves.
    async fn report_in(&self, session: Option<Session>, counter_interval: Duration) {
        let Some(session) = session else { return std::future::pending().await };
        let mut reported = Vec::new();
        loop {
            self.changes.has_new_counts.store(false, Ordering::SeqCst);
            let usage = self.snapshot();
            if usage != reported {
                match session.notify(class::SERVICE_USAGE, encode(&usage)).await {
                    Ok(()) => reported = usage,
                    Err(_) => self.changes.count(),
                }
                sleep(MIN_REPORT_INTERVAL).await;
            }
            tokio::select! {
                () = self.changes.urgent.notified() => {}
                () = self.changes.counters.notified() => {
                    let _ = timeout(counter_interval - MIN_REPORT_INTERVAL, self.changes.urgent.notified()).await;
                }
            }
        }
    }
}

impl Changes {
    /// Schedules a report because a counter has changed.
    fn count(&self) {
        if !self.has_new_counts.load(Ordering::SeqCst) {
            self.has_new_counts.store(true, Ordering::SeqCst);
            self.counters.notify_one();
        }
    }
}

impl Meter {
    /// Names the service that the upstream stands for in the task's current run.
    pub(super) fn set_service(&self, service: &str) {
        let mut usage = lock(&self.usage);
        if usage.service != service {
            service.clone_into(&mut usage.service);
            (usage.path, usage.failure, usage.direct_error) = (None, None, None);
            self.changes.urgent.notify_one();
        }
    }

    pub(super) fn record_connection(
        self: &Arc<Self>,
        path: ServicePath,
        direct_error: Option<String>,
    ) -> OpenConnection {
        let mut usage = lock(&self.usage);
        if usage.failure.is_some() || usage.path != Some(path) || usage.direct_error.is_some() != direct_error.is_some()
        {
            self.changes.urgent.notify_one();
            self.log().forget_last();
        }
        (usage.path, usage.failure, usage.direct_error) = (Some(path), None, direct_error);
        usage.open += 1;
        usage.connections += 1;
        self.changes.count();
        OpenConnection(Arc::clone(self))
    }

    pub(super) fn record_failure(&self, failure: &Failure) {
        let mut usage = lock(&self.usage);
        // Messages may differ from one attempt to the next, so only another code is worth an early report.
        if usage.failure.replace(failure.clone()).is_none_or(|previous| previous.code != failure.code) {
            self.changes.urgent.notify_one();
        }
        usage.failures += 1;
        self.changes.count();
    }

    /// Adds to one of this meter's byte counters.
    pub(super) fn add(&self, counter: &AtomicU64, bytes: usize) {
        counter.fetch_add(bytes as u64, Ordering::SeqCst);
        self.changes.count();
    }

    pub(super) fn log(&self) -> MutexGuard<'_, FailureLog> {
        lock(&self.log)
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        lock(&self.0.usage).open -= 1;
        self.0.changes.count();
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
