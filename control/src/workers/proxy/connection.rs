//! The state that a worker's session, its proxy and the requests to it share: the current session and the last report.
//!
//! The lock is held only briefly. A session is removed only when it closes itself, or when a newer one replaces it.

use super::clones::ALARM_TTL;
use crate::clock::now_ms;
use longshore_state::CloneAlarm;
use longshore_transport::{CloseInfo, Session};
use longshore_wire::diagnostics::{Diagnostics, clock_skew_ms};
use longshore_wire::heartbeat::ReportChanges;
use longshore_wire::info::{DiskFault, DiskLevel, NodeInfo, NodeSummary};
use longshore_wire::resources::Resources;
use longshore_wire::service::UpstreamUsage;
use longshore_wire::worker::{LEASE_WAIT_MS, Report};
use longshore_wire::{ClusterUri, Code, Digest, Failure, NodeId, RequestId, StatusMessage};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Numbers the stored worker reports. It is global, because a session can outlive a [`WorkerConnection`].
static NEXT_REPORT_NUMBER: AtomicU64 = AtomicU64::new(1);

/// A session over which a worker has attached.
#[derive(Debug, Clone)]
pub(crate) struct AttachedSession {
    /// Distinguishes this session from other sessions of the same worker.
    pub(crate) id: u64,
    /// Identifies the worker's process. It changes with every restart.
    pub(crate) boot: RequestId,
    /// The highest feature level that this process supports.
    pub(crate) level: u32,
    /// Labels that describe the worker's platform, such as its CPU architecture.
    pub(crate) platform: Arc<longshore_wire::Labels>,
    pub(crate) session: Session,
}

/// The connection state of one worker. It persists across the worker's sessions.
#[derive(Debug)]
pub(crate) struct WorkerConnection {
    worker: NodeId,
    state: Mutex<ConnectionState>,
    /// Wakes the worker's proxy so that it reconciles again.
    changed: Notify,
}

/// The mutable part of a worker's connection state: its current session, last report and timestamps.
#[derive(Debug)]
struct ConnectionState {
    /// The worker's current session; `None` while it is disconnected.
    attached: Option<AttachedSession>,
    /// The worker's last report of its state, tasks and archives.
    report: Option<Report>,
    /// Whether `report` is newer than the attach and the last deployment.
    has_reported: bool,
    /// The report's number, if the report was stored unfiltered. Only then can it be the base of a delta.
    base_number: Option<u64>,
    /// Whether the stored report contains an archive that the worker has not reported itself.
    assumes_archive: bool,
    /// When the last session closed, or this node became the owner.
    detached_at: Instant,
    /// When data last arrived over the last session, or this node became the owner.
    last_received_at: Instant,
    /// Whether the worker has ever attached to this connection.
    was_attached: bool,
    /// Set when a second process (a clone) uses this worker's node id: the alarm, and when the clone last tried to
    /// attach.
    clone: Option<(CloneAlarm, Instant)>,
    /// When a second process with the same node id (a clone) replaced the connected one.
    clone_attached_at: Option<Instant>,
    /// The worker's last summary of its machine.
    summary: Option<Arc<NodeSummary>>,
    /// Free bytes in the worker's data directory, as it last reported.
    free_space: Option<u64>,
    disk_fault: Option<DiskFault>,
    config_error: Option<StatusMessage>,
    certificate_error: Option<StatusMessage>,
    disk_level: Option<DiskLevel>,
    /// How far the worker's clock was ahead at its last report, if it was wrong.
    clock_skew_ms: Option<i64>,
    /// The machine's totals, once the worker has reported them.
    capacity: Option<Resources>,
    /// The site addresses that the worker has announced in its current session.
    site_addresses: Option<Arc<[ClusterUri]>>,
    /// How the worker's tasks use services, as it last reported in its current session.
    usage: Option<Arc<[UpstreamUsage]>>,
    /// Whether the worker's service directory may have changed since the proxy last checked.
    is_directory_outdated: bool,
}

/// A snapshot of a [`WorkerConnection`], for its proxy.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionView {
    /// The worker's current session; `None` while it is disconnected.
    pub(crate) attached: Option<AttachedSession>,
    /// The worker's last report of its state, tasks and archives.
    pub(crate) report: Option<Report>,
    /// Whether the report is newer than the attach and the last deployment. If not, it may omit a running task.
    pub(crate) has_reported: bool,
    /// When the last session closed. Only meaningful without a session.
    pub(crate) detached_at: Instant,
    /// When data last arrived from the worker. Only meaningful without a session.
    pub(crate) last_received_at: Instant,
    /// Whether the worker has attached at least once since this node became its owner.
    pub(crate) was_attached: bool,
    /// Set while a second live process uses this worker's node id.
    pub(crate) clone: Option<CloneAlarm>,
    /// The machine's totals, once the worker has reported them.
    pub(crate) capacity: Option<Resources>,
    /// The site addresses that the worker has announced in its current session.
    pub(crate) site_addresses: Option<Arc<[ClusterUri]>>,
}

impl ConnectionView {
    /// The milliseconds since data last arrived from a disconnected worker, or 0 if it has a session.
    pub(super) fn disconnected_ms(&self) -> u64 {
        let elapsed = if self.attached.is_some() { Duration::ZERO } else { self.last_received_at.elapsed() };
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }
}

impl WorkerConnection {
    pub(crate) fn new(worker: NodeId) -> Self {
        let now = Instant::now();
        let state = ConnectionState {
            attached: None,
            report: None,
            has_reported: false,
            base_number: None,
            assumes_archive: false,
            detached_at: now,
            last_received_at: now,
            was_attached: false,
            clone: None,
            clone_attached_at: None,
            summary: None,
            free_space: None,
            disk_fault: None,
            config_error: None,
            certificate_error: None,
            disk_level: None,
            clock_skew_ms: None,
            capacity: None,
            site_addresses: None,
            usage: None,
            is_directory_outdated: false,
        };
        Self { worker, state: Mutex::new(state), changed: Notify::new() }
    }

    pub(crate) fn worker(&self) -> NodeId {
        self.worker
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The live session, if there is one.
    pub(crate) fn attached(&self) -> Option<AttachedSession> {
        self.state().attached.clone().filter(|attached| !attached.session.is_closed())
    }

    /// Returns a snapshot of the connection state.
    pub(crate) fn view(&self) -> ConnectionView {
        let mut state = self.state();
        state.clone.take_if(|(_, last_seen)| last_seen.elapsed() >= ALARM_TTL);
        ConnectionView {
            capacity: state.capacity,
            attached: state.attached.clone(),
            report: state.report.clone(),
            has_reported: state.has_reported,
            detached_at: state.detached_at,
            last_received_at: state.last_received_at,
            was_attached: state.was_attached,
            clone: state.clone.as_ref().map(|(alarm, _)| alarm.clone()),
            site_addresses: state.site_addresses.clone(),
        }
    }

    /// Records that a second process with this worker's node id (a clone) has tried to attach. Returns whether that
    /// clone is new.
    pub(crate) fn raise_alarm(&self, alarm: CloneAlarm) -> bool {
        let previous = self.state().clone.replace((alarm.clone(), Instant::now()));
        self.wake_proxy();
        previous.is_none_or(|(previous, _)| previous.boot != alarm.boot)
    }

    /// Whether another process with this node id may still have a lease.
    pub(super) fn clone_may_hold_lease(&self) -> bool {
        self.state().clone_attached_at.is_some_and(|since| since.elapsed() < Duration::from_millis(LEASE_WAIT_MS))
    }

    /// Marks the last report as outdated, because the worker may have started a task that it does not include.
    pub(super) fn mark_report_outdated(&self) {
        self.state().has_reported = false;
    }

    /// Makes the proxy reconcile again.
    pub(crate) fn wake_proxy(&self) {
        self.changed.notify_one();
    }

    /// Resolves when `wake_proxy` has been called.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Makes `attached` the worker's current session.
    pub(crate) fn attach(&self, attached: AttachedSession, report: Report) {
        let boot = attached.boot;
        let previous = {
            let mut state = self.state();
            state.report = Some(report);
            state.has_reported = false;
            state.base_number = None;
            state.was_attached = true;
            state.site_addresses = None;
            state.usage = None;
            if state.clone.as_ref().is_some_and(|(alarm, _)| alarm.boot == boot) {
                state.clone_attached_at = Some(Instant::now());
            }
            state.attached.replace(attached)
        };
        // If the same process reconnects, it closes the old session itself, once no request is in flight there.
        if let Some(previous) = previous.filter(|previous| previous.boot != boot) {
            let message = "a newer session of the same worker has replaced this one";
            previous.session.close(Failure::new(Code::Conflict, message));
        }
        self.wake_proxy();
    }

    /// Stores a report and returns its number. Returns `None` if it arrived over a session that is no longer current.
    pub(crate) fn store_report(&self, session_id: u64, new_report: Report, is_unfiltered: bool) -> Option<u64> {
        let number = NEXT_REPORT_NUMBER.fetch_add(1, Ordering::Relaxed);
        {
            let mut state = self.state();
            if !state.is_current_session(session_id) {
                return None;
            }
            state.report = Some(new_report);
            state.has_reported = true;
            state.base_number = is_unfiltered.then_some(number);
            state.assumes_archive = false;
        }
        self.wake_proxy();
        Some(number)
    }

    /// Returns the last report, if applying `changes` to it yields the worker's complete report.
    pub(crate) fn base_report(&self, changes: &ReportChanges) -> Option<Report> {
        let state = self.state();
        let is_applicable =
            state.base_number == Some(changes.base) && (!state.assumes_archive || changes.archives.is_some());
        if is_applicable { state.report.clone() } else { None }
    }

    /// Whether the worker must send a report even if nothing has changed.
    pub(crate) fn needs_report(&self) -> bool {
        let state = self.state();
        !state.has_reported || state.base_number.is_none() || state.assumes_archive
    }

    /// Stores the worker's description of its machine.
    pub(crate) fn store_node_info(&self, info: &NodeInfo) {
        let mut state = self.state();
        state.summary = Some(Arc::new(info.summary(self.worker)));
        state.disk_level = info.disk_level();
        state.disk_fault = info.disk_fault;
        state.config_error.clone_from(&info.config_error);
        state.certificate_error.clone_from(&info.certificate_error);
        state.clock_skew_ms = info.time_ms.and_then(|time_ms| clock_skew_ms(time_ms, now_ms()));
        state.free_space = info.disks.first().filter(|disk| disk.total > 0).map(|disk| disk.available);
        if state.capacity.replace(info.capacity()) != Some(info.capacity()) {
            self.changed.notify_one();
        }
    }

    /// Adds the last reported faults of the disk, configuration, certificate checks and clock to `report`.
    pub(super) fn add_machine_faults(&self, report: &mut Diagnostics) {
        let state = self.state();
        report.disks.extend(state.disk_level.map(|level| (self.worker, level, state.free_space.unwrap_or(0))));
        report.disk_faults.extend(state.disk_fault.map(|fault| (self.worker, fault)));
        report.config_errors.extend(state.config_error.clone().map(|error| (self.worker, error)));
        report.certificate_errors.extend(state.certificate_error.clone().map(|error| (self.worker, error)));
        report.clocks.extend(state.clock_skew_ms.map(|skew_ms| (self.worker, skew_ms)));
    }

    /// Adds the reported tasks that keep running without a record.
    pub(super) fn add_unmanaged_tasks(&self, cluster: &longshore_state::State, report: &mut Diagnostics) {
        let state = self.state();
        let tasks = state.report.iter().flat_map(|report| &report.tasks);
        let unmanaged = tasks.filter(|status| cluster.flows().restored_tasks().is_unmanaged(self.worker, status));
        report.unmanaged.extend(unmanaged.map(|status| (self.worker, status.task.clone())));
    }

    pub(super) fn was_attached(&self) -> bool {
        self.state().was_attached
    }

    /// The worker's machine summary, if it is connected and has sent one.
    pub(super) fn summary(&self) -> Option<Arc<NodeSummary>> {
        let state = self.state();
        state.attached.as_ref().and(state.summary.clone())
    }

    /// Stores the addresses at which the worker accepts the workers of its site, unless the session is outdated.
    pub(crate) fn store_site_addresses(&self, session_id: u64, addresses: Arc<[ClusterUri]>) {
        let mut state = self.state();
        if state.is_current_session(session_id) {
            state.site_addresses = Some(addresses);
            self.wake_proxy();
        }
    }

    /// Stores how the worker's tasks use services, unless the session is outdated.
    pub(crate) fn store_usage(&self, session_id: u64, usage: Arc<[UpstreamUsage]>) {
        let mut state = self.state();
        if state.is_current_session(session_id) {
            state.usage = (!usage.is_empty()).then_some(usage);
        }
    }

    /// How the worker's tasks use services, if it is connected and has reported any use.
    pub(super) fn usage(&self) -> Option<Arc<[UpstreamUsage]>> {
        let state = self.state();
        state.attached.as_ref().and(state.usage.clone())
    }

    /// Makes the proxy compute the worker's service directory again.
    pub(super) fn mark_directory_outdated(&self) {
        self.state().is_directory_outdated = true;
        self.wake_proxy();
    }

    /// Returns whether the directory was marked as outdated since the last call.
    pub(super) fn take_directory_outdated(&self) -> bool {
        std::mem::take(&mut self.state().is_directory_outdated)
    }

    /// Adds an archive to the stored report, ahead of the worker's next report.
    pub(crate) fn add_archive(&self, digest: Digest) {
        let mut state = self.state();
        if let Some(report) = state.report.as_mut().filter(|report| !report.archives.contains(&digest)) {
            report.archives.push(digest);
            state.assumes_archive = true;
        }
    }

    /// Removes a closed session, unless a newer one has replaced it.
    pub(crate) fn detach(&self, session_id: u64) {
        {
            let mut state = self.state();
            let Some(closed) = state.attached.take_if(|attached| attached.id == session_id) else { return };
            state.detached_at = Instant::now();
            state.last_received_at = closed.session.last_received_at();
        }
        self.wake_proxy();
    }

    /// Closes the session, so that the worker attaches again after `delay`. This is needed after its proxy has
    /// panicked, because it is unknown what the proxy left undone.
    pub(crate) fn restart(&self, delay: Duration) {
        let session = {
            let mut state = self.state();
            state.detached_at = Instant::now();
            state.last_received_at = state.detached_at;
            state.attached.take().map(|attached| attached.session)
        };
        if let Some(session) = session {
            let reason =
                Failure::new(Code::Internal, "the control node's proxy for this worker failed and is restarting");
            session.close(CloseInfo { reason, retry_after: Some(delay), redirect_to: Vec::new() });
        }
    }

    /// Whether this is the worker's current session.
    pub(crate) fn is_current_session(&self, session_id: u64) -> bool {
        self.state().is_current_session(session_id)
    }

    /// Removes the current session without closing it, and returns it.
    pub(crate) fn release(&self) -> Option<Session> {
        self.state().attached.take().map(|attached| attached.session)
    }
}

impl ConnectionState {
    fn is_current_session(&self, session_id: u64) -> bool {
        self.attached.as_ref().is_some_and(|attached| attached.id == session_id)
    }
}
