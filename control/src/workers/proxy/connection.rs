//! What a worker's session, its proxy and the requests to it share: the session in use, and the last report.
//!
//! Locks are short. A session is removed by itself when it ends, or replaced by a newer one.

use super::clones::ALARM_ENDS_AFTER;
use longshore_state::CloneAlarm;
use longshore_transport::{Ending, Session};
use longshore_wire::heartbeat::ReportChanges;
use longshore_wire::info::{NodeInfo, NodeSummary};
use longshore_wire::worker::{LEASE_WAIT_MS, Report};
use longshore_wire::{Code, Digest, Failure, NodeId, RequestId};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Numbers the reports of all workers: a session can outlast a [`WorkerConnection`].
static REPORTS: AtomicU64 = AtomicU64::new(1);

/// A session over which a worker has attached.
#[derive(Debug, Clone)]
pub(crate) struct Attached {
    /// Tells this session from others of the same worker.
    pub(crate) number: u64,
    /// The worker's process.
    pub(crate) boot: RequestId,
    /// The highest feature level that this process knows.
    pub(crate) level: u32,
    pub(crate) platform: Arc<longshore_wire::Labels>,
    pub(crate) session: Session,
}

/// The connection of one worker.
#[derive(Debug)]
pub(crate) struct WorkerConnection {
    worker: NodeId,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug)]
struct State {
    attached: Option<Attached>,
    report: Option<Report>,
    has_reported: bool,
    /// The number of the report, if nothing of it was left out. Only then can changes follow it.
    base: Option<u64>,
    /// Whether the report names an archive that the worker has not reported itself.
    assumes_archive: bool,
    /// When the last session ended, or this node became the owner.
    without_since: Instant,
    /// When anything last arrived over the last session, or this node became the owner.
    last_heard: Instant,
    /// Whether there ever was a session.
    was_attached: bool,
    /// A clone that has come, and when it last did.
    clone: Option<(CloneAlarm, Instant)>,
    /// When a clone has taken the place of the connected process.
    clone_attached: Option<Instant>,
    /// What the worker last said of its machine.
    summary: Option<Arc<NodeSummary>>,
    free_space: Option<u64>,
}

/// The connection as its proxy sees it at one moment.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub(crate) attached: Option<Attached>,
    pub(crate) report: Option<Report>,
    /// Whether the report is newer than the attach and the last order to start. Until then, it may lack a task that runs.
    pub(crate) has_reported: bool,
    /// Since when there is no session; means nothing while there is one.
    pub(crate) without_since: Instant,
    /// When the worker was last heard of; means nothing while there is a session.
    pub(crate) last_heard: Instant,
    pub(crate) was_attached: bool,
    pub(crate) clone: Option<CloneAlarm>,
}

impl View {
    /// For how long nothing has been heard of a worker without session, in milliseconds.
    pub(super) fn away_ms(&self) -> u64 {
        let away = if self.attached.is_some() { Duration::ZERO } else { self.last_heard.elapsed() };
        u64::try_from(away.as_millis()).unwrap_or(u64::MAX)
    }
}

impl WorkerConnection {
    pub(crate) fn new(worker: NodeId) -> Self {
        let now = Instant::now();
        let (without_since, last_heard) = (now, now);
        let state = State {
            attached: None,
            report: None,
            has_reported: false,
            base: None,
            assumes_archive: false,
            without_since,
            last_heard,
            was_attached: false,
            clone: None,
            clone_attached: None,
            summary: None,
            free_space: None,
        };
        Self { worker, state: Mutex::new(state), changed: Notify::new() }
    }

    pub(crate) fn worker(&self) -> NodeId {
        self.worker
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The live session, if there is one.
    pub(crate) fn attached(&self) -> Option<Attached> {
        self.state().attached.clone().filter(|attached| !attached.session.is_closed())
    }

    pub(crate) fn view(&self) -> View {
        let mut state = self.state();
        state.clone = state.clone.take().filter(|(_, last)| last.elapsed() < ALARM_ENDS_AFTER);
        View {
            attached: state.attached.clone(),
            report: state.report.clone(),
            has_reported: state.has_reported,
            without_since: state.without_since,
            last_heard: state.last_heard,
            was_attached: state.was_attached,
            clone: state.clone.as_ref().map(|(alarm, _)| alarm.clone()),
        }
    }

    /// Notes that a clone has come; says whether it is a new one.
    pub(crate) fn raise_alarm(&self, alarm: CloneAlarm) -> bool {
        let before = self.state().clone.replace((alarm.clone(), Instant::now()));
        self.wake_proxy();
        before.is_none_or(|(before, _)| before.boot != alarm.boot)
    }

    /// Whether another process with this node id may still have a lease.
    pub(super) fn clone_may_run(&self) -> bool {
        self.state().clone_attached.is_some_and(|since| since.elapsed() < Duration::from_millis(LEASE_WAIT_MS))
    }

    /// The worker may have started a task that its last report does not show.
    pub(super) fn note_start(&self) {
        self.state().has_reported = false;
    }

    /// Makes the proxy compare again.
    pub(crate) fn wake_proxy(&self) {
        self.changed.notify_one();
    }

    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Takes a worker's new session into use.
    pub(crate) fn attach(&self, attached: Attached, report: Report) {
        let boot = attached.boot;
        let before = {
            let mut state = self.state();
            (state.report, state.has_reported, state.base) = (Some(report), false, None);
            state.was_attached = true;
            if state.clone.as_ref().is_some_and(|(alarm, _)| alarm.boot == boot) {
                state.clone_attached = Some(Instant::now());
            }
            state.attached.replace(attached)
        };
        // A worker that renews its session closes the older one itself, once nothing is under way there.
        if let Some(before) = before.filter(|before| before.boot != boot) {
            let why = "a newer session of the same worker has replaced this one";
            before.session.close(Failure::new(Code::Conflict, why));
        }
        self.wake_proxy();
    }

    /// Takes a report, and returns its number; `None` when it came over a session that is not in use any more.
    pub(crate) fn report(&self, session: u64, report: Report, is_whole: bool) -> Option<u64> {
        let number = REPORTS.fetch_add(1, Ordering::Relaxed);
        {
            let mut state = self.state();
            if !state.uses(session) {
                return None;
            }
            (state.report, state.has_reported) = (Some(report), true);
            (state.base, state.assumes_archive) = (is_whole.then_some(number), false);
        }
        self.wake_proxy();
        Some(number)
    }

    /// The last report, if these changes lead from it to all that the worker has.
    pub(crate) fn base_of(&self, changes: &ReportChanges) -> Option<Report> {
        let state = self.state();
        let fits = state.base == Some(changes.base) && (!state.assumes_archive || changes.archives.is_some());
        state.report.as_ref().filter(|_| fits).cloned()
    }

    /// Whether the worker must report though nothing has changed there.
    pub(crate) fn needs_report(&self) -> bool {
        let state = self.state();
        !state.has_reported || state.base.is_none() || state.assumes_archive
    }

    /// Notes what the worker says of its machine.
    pub(crate) fn note_info(&self, info: &NodeInfo) {
        let mut state = self.state();
        state.summary = Some(Arc::new(info.summary(self.worker)));
        state.free_space = info.disks.first().filter(|disk| disk.total > 0).map(|disk| disk.available);
    }

    /// Free bytes in the worker's data directory, as it last reported.
    pub(super) fn free_space(&self) -> Option<u64> {
        self.state().free_space
    }

    /// The worker's machine, if it is connected and has described it.
    pub(super) fn summary(&self) -> Option<Arc<NodeSummary>> {
        let state = self.state();
        state.attached.as_ref().and(state.summary.clone())
    }

    /// The worker has stored this archive; its next report will say so too.
    pub(crate) fn note_archive(&self, digest: Digest) {
        let mut state = self.state();
        if let Some(report) = state.report.as_mut().filter(|report| !report.archives.contains(&digest)) {
            report.archives.push(digest);
            state.assumes_archive = true;
        }
    }

    /// A session has ended.
    pub(crate) fn detach(&self, number: u64) {
        {
            let mut state = self.state();
            let Some(ended) = state.attached.take_if(|attached| attached.number == number) else { return };
            state.without_since = Instant::now();
            state.last_heard = ended.session.last_heard();
        }
        self.wake_proxy();
    }

    /// Closes the session, so that the worker attaches anew after `pause`: its proxy has panicked, and nobody knows what it has
    /// left undone.
    pub(crate) fn restart(&self, pause: Duration) {
        let session = {
            let mut state = self.state();
            state.without_since = Instant::now();
            state.last_heard = state.without_since;
            state.attached.take().map(|attached| attached.session)
        };
        if let Some(session) = session {
            let reason =
                Failure::new(Code::Internal, "the control node has failed to drive this worker; it tries again");
            session.close(Ending { reason, retry_after: Some(pause), go_to: Vec::new() });
        }
    }

    /// Whether this session is the one in use.
    pub(crate) fn uses(&self, number: u64) -> bool {
        self.state().uses(number)
    }

    /// Gives up the session for good, and returns it.
    pub(crate) fn release(&self) -> Option<Session> {
        self.state().attached.take().map(|attached| attached.session)
    }
}

impl State {
    fn uses(&self, number: u64) -> bool {
        self.attached.as_ref().is_some_and(|attached| attached.number == number)
    }
}
