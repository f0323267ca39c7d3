//! The pure state of one run of a task, from the start of its guard to its exit: readiness, lease, partitions, and the
//! reason for stopping it.

use super::losses::{Losses, TROY};
use crate::socket::Partitions;
use crate::tasks::STOP_GRACE;
use crate::tasks::clock::millis;
use crate::tasks::guard::{Cause, Deadlines, Lease, Wish};
use longshore_wire::task::{Ready, TaskSpec, TaskState};
use std::collections::{BTreeMap, BTreeSet};

/// How long a stopping task has to respond to the requests it has accepted. This is the default request timeout.
const FINISH_REQUESTS: u64 = 30_000;
/// How long a task has to release a partition or to learn of a new one. After that it is restarted.
const LET_GO: u64 = 30_000;
/// A ready task that has run this long without watching its partitions is restarted immediately when they change.
const FIRST_FOLLOW: u64 = 3000;
/// The maximum time between SIGTERM and SIGKILL: 30 days.
pub(crate) const LONGEST_GRACE: u64 = 30 * 24 * 3600 * 1000;
/// The default stop timeout of a Troy flow, which exits by itself if its drain stalls. It is less than the default
/// deadline of an upgrade.
const TROY_GRACE: u64 = 90_000;

/// Returns the milliseconds between SIGTERM and SIGKILL. A drain, a shutdown or the lease may shorten this.
pub(crate) fn stop_timeout(spec: &TaskSpec) -> u64 {
    let default = if spec.runtime == TROY { TROY_GRACE } else { millis(STOP_GRACE) };
    spec.settings.stop_timeout_ms.unwrap_or(default).min(LONGEST_GRACE)
}

/// A snapshot of a task's activity on its app socket.
#[derive(Debug, Clone, Default)]
pub(crate) struct Activity {
    /// Whether the task has reported that it is ready.
    pub(crate) ready: bool,
    /// Whether the task is currently watching its partitions.
    pub(crate) follows: bool,
    /// The partitions that the task has released since the previous snapshot.
    pub(crate) released: BTreeSet<u32>,
    /// Whether the task receives no more requests, and has responded to all earlier ones.
    pub(crate) drained: bool,
}

/// Why the worker is stopping a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StopReason {
    /// The owner sent a stop command, or the worker is shutting down.
    Stop,
    /// A higher revision replaces the run.
    Revision,
    /// The task has not applied a change of its partitions in time.
    Partitions,
    /// The templates render differently after a label change.
    Labels,
    /// The run is unhealthy or has timed out. See [`Run::failure`].
    Failure,
}

/// A stop that the worker has initiated, and that is still in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ending {
    pub(super) reason: StopReason,
    /// The latest signal times. SIGTERM is sent earlier, as soon as the task has responded to its requests.
    pub(super) deadlines: Deadlines,
    /// The milliseconds between SIGTERM and SIGKILL.
    pub(super) grace: u64,
}

/// The state of one run. Times are milliseconds of the boot clock.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(super) spec: TaskSpec,
    /// When the worker launched the guard.
    pub(super) begun: u64,
    /// When the guard reported that the task's process is running.
    pub(super) started: Option<u64>,
    pub(super) ready: bool,
    /// Whether this worker process has received a status from the run's guard.
    pub(super) is_confirmed: bool,
    /// Whether the run has passed a health check.
    pub(super) passed: bool,
    /// Why no health check has passed yet.
    pub(super) not_passed: Option<String>,
    /// Why the worker cannot run the health check.
    pub(super) unchecked: Option<String>,
    /// Why the worker is stopping the run as failed, regardless of its exit code.
    pub(super) failure: Option<String>,
    /// The partitions that the task was given and has not released, with their fencing numbers.
    pub(super) held: BTreeMap<u32, u64>,
    /// The partitions for which `held` differs from the specification, each with the time since when it differs.
    pub(super) changing: BTreeMap<u32, u64>,
    /// Whether the task has ever watched its partitions.
    pub(super) has_followed: bool,
    pub(super) ending: Option<Ending>,
    pub(super) cause: Option<Cause>,
    pub(super) lease: Option<Lease>,
    pub(crate) losses: Losses,
    /// Why the templates no longer render after a label change.
    pub(crate) render_error: Option<String>,
}

impl Run {
    pub(super) fn new(spec: TaskSpec, lease: Option<Lease>, now: u64) -> Self {
        Self {
            held: spec.partitions.clone(),
            spec,
            begun: now,
            started: None,
            ready: false,
            is_confirmed: false,
            passed: false,
            not_passed: None,
            unchecked: None,
            failure: None,
            changing: BTreeMap::new(),
            has_followed: false,
            ending: None,
            cause: None,
            lease,
            losses: Losses::default(),
            render_error: None,
        }
    }

    pub(crate) const fn spec(&self) -> &TaskSpec {
        &self.spec
    }

    pub(super) const fn held(&self) -> &BTreeMap<u32, u64> {
        &self.held
    }

    pub(super) const fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.begun)
    }

    pub(super) fn reason(&self) -> Option<StopReason> {
        self.ending.map(|ending| ending.reason)
    }

    /// Returns the desired state to send to the run's guard.
    pub(in crate::tasks) fn wish(&self) -> Wish {
        let stop = self.ending.map(|ending| ending.deadlines);
        Wish { stop, paused: self.spec.paused, ready: self.ready, ..Wish::default() }.renewed(self.lease)
    }

    /// Returns the partitions that the task is told to keep and to release.
    pub(crate) fn partitions(&self) -> Partitions {
        let (keep, release) = self.held.iter().partition(|(number, _)| self.spec.partitions.contains_key(number));
        Partitions { keep, release }
    }

    /// Records a status from the guard: the process is running, and `cause` is set if the guard is stopping it.
    pub(in crate::tasks) fn heard(&mut self, cause: Option<Cause>, now: u64) {
        self.started.get_or_insert(now);
        self.cause = cause;
        self.is_confirmed = true;
    }

    /// Records that the process has not started yet or has exited, so that the readiness delay does not run.
    pub(in crate::tasks) const fn not_running(&mut self) {
        self.started = None;
    }

    /// Records that the guard is gone, and that the remaining processes are being killed.
    pub(crate) const fn abandon(&mut self) {
        self.cause = Some(Cause::Shutdown);
    }

    pub(super) fn update(&mut self, spec: &TaskSpec) {
        if spec.revision == self.spec.revision {
            self.spec = spec.clone();
        }
    }

    /// Renews the run's lease. A lease for a later revision also covers this run, because that revision is on this
    /// worker and starts only after this run has exited.
    pub(super) fn leased(&mut self, revision: u64, lease: Lease) {
        if self.spec.exclusive && revision >= self.spec.revision && self.cause != Some(Cause::Lease) {
            self.lease = Some(lease);
        }
    }

    /// Stops the run within `grace` milliseconds, of which up to half may be spent on draining requests.
    pub(super) fn stop(&mut self, grace: u64, now: u64) {
        let deadlines = Deadlines { term: now + FINISH_REQUESTS.min(grace / 2), kill: now + grace };
        self.end(Ending { reason: StopReason::Stop, deadlines, grace });
    }

    /// Stops the run so that a new one can replace it.
    pub(super) fn replace(&mut self, reason: StopReason, now: u64) {
        let term = now + FINISH_REQUESTS;
        let grace = stop_timeout(&self.spec);
        self.end(Ending { reason, deadlines: Deadlines { term, kill: term + grace }, grace });
    }

    /// Stops the run as failed. It does not drain requests, because the process may be hung.
    pub(super) fn fail(&mut self, why: String, now: u64) {
        let grace = stop_timeout(&self.spec);
        self.failure = Some(why);
        self.end(Ending { reason: StopReason::Failure, deadlines: Deadlines { term: now, kill: now + grace }, grace });
    }

    /// Initiates a stop. If one is already in progress, its reason stays, and its deadlines can only move earlier.
    fn end(&mut self, new: Ending) {
        let ending = self.ending.get_or_insert(new);
        ending.deadlines = new.deadlines.or_earlier(Some(ending.deadlines));
        ending.grace = ending.grace.min(new.grace);
    }

    pub(super) fn tick(&mut self, activity: Activity, now: u64) {
        self.ready |= activity.ready || self.ready_at().is_some_and(|deadline| deadline <= now);
        self.has_followed |= activity.follows;
        self.held.retain(|number, _| !activity.released.contains(number));
        if activity.follows && self.ending.is_none() {
            self.held.extend(&self.spec.partitions);
        }
        let held = &self.held;
        let wanted = &self.spec.partitions;
        let differing = held.keys().chain(wanted.keys()).filter(|number| held.get(number) != wanted.get(number));
        self.changing = differing.map(|number| (*number, *self.changing.get(number).unwrap_or(&now))).collect();
        if self.restart_at().is_some_and(|deadline| deadline <= now) {
            self.replace(StopReason::Partitions, now);
        }
        if let Some(deadline) = self.timeout_at()
            && deadline <= now
        {
            let timeout = humantime::format_duration(std::time::Duration::from_millis(deadline - self.begun));
            self.fail(format!("timed out after {timeout}"), now);
        }
        if let Some(ending) = &mut self.ending
            && (activity.drained || self.spec.paused)
        {
            ending.deadlines = Deadlines { term: now, kill: now + ending.grace }.or_earlier(Some(ending.deadlines));
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.ready_at().into_iter().chain(self.restart_at()).chain(self.timeout_at()).min()
    }

    /// Returns when a scheduled run times out.
    fn timeout_at(&self) -> Option<u64> {
        let timeout = self.spec.settings.schedule.as_ref()?.timeout_ms?;
        if !self.is_confirmed || self.ending.is_some() || self.spec.paused {
            return None;
        }
        Some(self.begun.saturating_add(timeout))
    }

    fn ready_at(&self) -> Option<u64> {
        match self.spec.settings.ready {
            Ready::After(time) if !self.ready => Some(self.started?.saturating_add(time)),
            _ => None,
        }
    }

    /// Returns when the run is restarted for not having applied a change of its partitions.
    fn restart_at(&self) -> Option<u64> {
        if self.ending.is_some() {
            return None;
        }
        let since = self.changing.values().min()?;
        Some(if self.ready && !self.has_followed { self.begun + FIRST_FOLLOW } else { since + LET_GO })
    }

    pub(crate) fn state(&self) -> (TaskState, Option<&str>) {
        match (self.cause, self.reason()) {
            (Some(Cause::Lease), _) => (TaskState::Stopping, Some("its lease has expired")),
            (_, Some(StopReason::Revision)) => (TaskState::Stopping, Some("being replaced by a new revision")),
            (_, Some(StopReason::Partitions)) => (TaskState::Stopping, Some("restarting with different partitions")),
            (_, Some(StopReason::Labels)) => {
                (TaskState::Stopping, Some("restarting because the worker's labels changed"))
            }
            (_, Some(StopReason::Failure)) => (TaskState::Stopping, self.failure.as_deref()),
            (Some(_), _) | (_, Some(_)) => (TaskState::Stopping, None),
            _ if self.spec.paused => (TaskState::Paused, None),
            _ if !self.has_passed() => (TaskState::Starting, self.not_passed.as_deref()),
            _ if self.ready => (TaskState::Running, None),
            _ if self.spec.settings.ready == Ready::Socket => {
                (TaskState::Starting, Some("waiting for the task to call POST /v1/ready"))
            }
            _ => (TaskState::Starting, None),
        }
    }
}
