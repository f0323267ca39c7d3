//! Handles a worker's reports and heartbeats.

use super::{WorkerSession, not_attached, read};
use crate::workers::WorkerConnection;
use bytes::Bytes;
use longshore_transport::{Request, Session};
use longshore_wire::heartbeat::{Grant, Heartbeat, HeartbeatReply, Leases, ReportChanges};
use longshore_wire::lease::LeaseLength;
use longshore_wire::worker::{Lease, Report, ReportReply};
use longshore_wire::{ClusterUri, Code, Failure, ShortId, class, encode};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// The maximum number of other workers with the same name that a reply lists.
const MAX_NAMED: usize = 10;

/// Handles a report, heartbeat or lease request. Reports are handled synchronously, which preserves their order.
pub(super) fn answer(worker: &Arc<WorkerSession>, request: Request) {
    let reply = match request.class.as_str() {
        class::REPORT => read(&request.body).and_then(|report| worker.report(report)),
        class::CHANGES => read(&request.body).and_then(|changes| worker.report_changes(changes)),
        class::LEASE => return request.spawn(Arc::clone(worker).lease()),
        _ => match read(&request.body) {
            Ok(heartbeat) => return request.spawn(Arc::clone(worker).heartbeat(heartbeat)),
            Err(failure) => Err(failure),
        },
    };
    request.reply(reply);
}

/// Applies the heartbeat interval that the worker has announced.
pub(super) fn set_pace(session: &Session, body: &[u8]) {
    if let Ok(millis) = read(body) {
        session.expect_heartbeats(Duration::from_millis(millis));
    }
}

impl WorkerSession {
    /// Returns the worker's connection, if this is the session that its proxy uses.
    fn used(&self) -> Result<Arc<WorkerConnection>, Failure> {
        self.connection().clone().filter(|connection| connection.uses(self.number)).ok_or_else(not_attached)
    }

    /// Passes a report to the proxy.
    fn report(&self, report: Report) -> Result<Bytes, Failure> {
        let group = &self.shared.attaching.group;
        let kept = group.state().relevant(self.worker.node, report.clone());
        let is_whole = kept == report;
        let number = self.used()?.report(self.number, kept, is_whole).ok_or_else(not_attached)?;
        let number = is_whole.then_some(number);
        Ok(encode(&ReportReply { index: group.index(), same_name: self.same_name(), number }).into())
    }

    /// Applies a delta to an earlier report, and passes the result to the proxy.
    fn report_changes(&self, changes: ReportChanges) -> Result<Bytes, Failure> {
        let unknown =
            || Failure::new(Code::Conflict, "these changes are not based on the last report; send a full report");
        let before = self.used()?.base_of(&changes).ok_or_else(unknown)?;
        self.report(changes.apply(before))
    }

    async fn heartbeat(self: Arc<Self>, heartbeat: Heartbeat) -> Result<Bytes, Failure> {
        let connection = self.used()?;
        let attaching = &self.shared.attaching;
        let leases = match heartbeat.leases {
            Some(known) => self.unless_known(known, attaching.proxies.lease(&connection, self.number).await?),
            None => None,
        };
        let index = attaching.group.index();
        let report = connection.needs_report();
        let same_name = self.same_name();
        let successor = self.new_successor();
        Ok(encode(&HeartbeatReply { index, leases, report, same_name, successor }).into())
    }

    /// Returns the addresses of the worker's next owner, or none if they were already sent.
    fn new_successor(&self) -> Vec<ClusterUri> {
        let attaching = &self.shared.attaching;
        let state = attaching.group.state();
        let Some(next) = self.shared.successors.of(&state, attaching.me, self.worker.node) else { return Vec::new() };
        let told = self.successor.lock().unwrap_or_else(PoisonError::into_inner).replace(next.short_id);
        if told == Some(next.short_id) { Vec::new() } else { next.addresses.to_vec() }
    }

    /// Grants leases to a worker of a release without heartbeats. Such a worker assumes the default lease length, so
    /// tasks with any other length get no lease.
    async fn lease(self: Arc<Self>) -> Result<Bytes, Failure> {
        let attaching = &self.shared.attaching;
        let granted = attaching.proxies.lease(&*self.used()?, self.number).await?.into_iter();
        let granted = granted.filter(|(.., length)| *length == LeaseLength::DEFAULT);
        let tasks = granted.map(|(task, revision, _)| (task, revision)).collect();
        Ok(encode(&Lease { tasks, index: attaching.group.index() }).into())
    }

    /// Numbers the list of grants, and returns it unless the worker already has the list with that number.
    fn unless_known(&self, known: u64, tasks: Vec<Grant>) -> Option<Leases> {
        let mut last = self.leases.lock().unwrap_or_else(PoisonError::into_inner);
        if last.tasks != tasks {
            *last = Leases { number: last.number + 1, tasks };
        }
        (last.number != known).then(|| last.clone())
    }

    fn same_name(&self) -> Vec<ShortId> {
        let state = self.shared.attaching.group.state();
        let same_name = state.node(self.worker.node).into_iter().flat_map(|node| state.same_name(node));
        same_name.map(|other| other.short_id).take(MAX_NAMED).collect()
    }
}
