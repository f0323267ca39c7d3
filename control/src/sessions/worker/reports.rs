//! Handles a worker's reports and heartbeats.

use super::{WorkerSession, decode_body, not_attached_failure};
use crate::workers::WorkerConnection;
use bytes::Bytes;
use longshore_transport::{Request, Session};
use longshore_wire::heartbeat::{Heartbeat, HeartbeatReply, LeaseGrant, Leases, ReportChanges};
use longshore_wire::lease::LeaseLength;
use longshore_wire::worker::{Lease, Report, ReportReply};
use longshore_wire::{ClusterUri, Code, Failure, ShortId, class, encode};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// The maximum number of other workers with the same name that a reply lists.
const MAX_SAME_NAME_WORKERS: usize = 10;

/// Handles a report, heartbeat or lease request. Reports are handled synchronously, which preserves their order.
pub(super) fn handle_request(worker: &Arc<WorkerSession>, request: Request) {
    let reply = match request.class.as_str() {
        class::REPORT => decode_body(&request.body).and_then(|report| worker.report(report)),
        class::CHANGES => decode_body(&request.body).and_then(|changes| worker.report_changes(changes)),
        class::LEASE => return request.spawn(Arc::clone(worker).lease()),
        _ => match decode_body(&request.body) {
            // Only leases need a quorum. The other heartbeats, which are most of a large fleet's work, need no task.
            Ok(Heartbeat { leases: None, time }) => worker.heartbeat_reply(None, time),
            Ok(Heartbeat { leases: Some(known), time }) => {
                return request.spawn(Arc::clone(worker).renew_leases(known, time));
            }
            Err(failure) => Err(failure),
        },
    };
    request.reply(reply);
}

/// Applies the heartbeat interval that the worker has announced.
pub(super) fn set_heartbeat_interval(session: &Session, body: &[u8]) {
    if let Ok(millis) = decode_body(body) {
        session.expect_heartbeats(Duration::from_millis(millis));
    }
}

impl WorkerSession {
    /// Returns the worker's connection, if this is the session that its proxy uses.
    fn attached_connection(&self) -> Result<Arc<WorkerConnection>, Failure> {
        self.connection()
            .clone()
            .filter(|connection| connection.is_current_session(self.id))
            .ok_or_else(not_attached_failure)
    }

    /// Passes a report to the proxy.
    fn report(&self, report: Report) -> Result<Bytes, Failure> {
        let group = &self.context.attacher.group;
        let relevant = group.state().flows().report_filter().trim(self.peer.node, report.clone());
        let is_unfiltered = relevant == report;
        let number = self
            .attached_connection()?
            .store_report(self.id, relevant, is_unfiltered)
            .ok_or_else(not_attached_failure)?;
        let number = is_unfiltered.then_some(number);
        Ok(encode(&ReportReply { index: group.committed_index(), same_name: self.workers_with_same_name(), number })
            .into())
    }

    /// Applies a delta to an earlier report, and passes the result to the proxy.
    fn report_changes(&self, changes: ReportChanges) -> Result<Bytes, Failure> {
        let unknown_base = || {
            Failure::new(
                Code::Conflict,
                "the incremental report is not based on the worker's last report; send a full report",
            )
        };
        let base = self.attached_connection()?.base_report(&changes).ok_or_else(unknown_base)?;
        self.report(changes.apply(base))
    }

    /// Handles the heartbeat of a worker that has the list of leases with this number.
    async fn renew_leases(self: Arc<Self>, known_number: u64, wants_time: bool) -> Result<Bytes, Failure> {
        let granted = self.context.attacher.proxies.grant_leases(&*self.attached_connection()?, self.id).await?;
        self.heartbeat_reply(self.leases_if_changed(known_number, granted), wants_time)
    }

    /// Returns the encoded `HeartbeatReply`.
    fn heartbeat_reply(&self, leases: Option<Leases>, wants_time: bool) -> Result<Bytes, Failure> {
        let report = self.attached_connection()?.needs_report();
        let index = self.context.attacher.group.committed_index();
        let same_name = self.workers_with_same_name();
        let successor = self.new_successor();
        let time_ms = wants_time.then(crate::clock::now_ms);
        Ok(encode(&HeartbeatReply { index, leases, report, same_name, successor, time_ms }).into())
    }

    /// Returns the addresses of the control node that would take over the worker if this one failed, or none if they
    /// were already sent.
    fn new_successor(&self) -> Vec<ClusterUri> {
        let attacher = &self.context.attacher;
        let state = attacher.group.state();
        let Some(next) = self.context.successors.next_owner(&state, attacher.me, self.peer.node) else {
            return Vec::new();
        };
        let previous = self.successor.lock().unwrap_or_else(PoisonError::into_inner).replace(next.short_id);
        if previous == Some(next.short_id) { Vec::new() } else { next.addresses.to_vec() }
    }

    /// Grants leases to a worker of a release without heartbeats. Such a worker assumes the default lease length, so
    /// tasks with any other length get no lease.
    async fn lease(self: Arc<Self>) -> Result<Bytes, Failure> {
        let attacher = &self.context.attacher;
        let granted = attacher.proxies.grant_leases(&*self.attached_connection()?, self.id).await?.into_iter();
        let granted = granted.filter(|(.., length)| *length == LeaseLength::DEFAULT);
        let tasks = granted.map(|(task, revision, _)| (task, revision)).collect();
        Ok(encode(&Lease { tasks, index: attacher.group.committed_index() }).into())
    }

    /// Numbers the list of grants, and returns it unless the worker already has the list with that number.
    fn leases_if_changed(&self, known_number: u64, tasks: Vec<LeaseGrant>) -> Option<Leases> {
        let mut last = self.leases.lock().unwrap_or_else(PoisonError::into_inner);
        if last.tasks != tasks {
            *last = Leases { number: last.number + 1, tasks };
        }
        (last.number != known_number).then(|| last.clone())
    }

    /// Returns the short ids of other workers that have the same name as this one.
    fn workers_with_same_name(&self) -> Vec<ShortId> {
        let state = self.context.attacher.group.state();
        let same_name =
            state.nodes().node(self.peer.node).into_iter().flat_map(|node| state.nodes().workers_with_same_name(node));
        same_name.map(|other| other.short_id).take(MAX_SAME_NAME_WORKERS).collect()
    }
}
