//! The pure state of one run of a task, from the start of its guard to its exit: readiness, lease, partitions, and the
//! reason for stopping it.

use super::Kind;
use super::delivery::Damper;
use super::health::HealthVerdict;
use crate::socket::Partitions;
use crate::tasks::process::lifecycle::{Deadlines, DesiredState, Lease, StopCause, stop_timeout_ms};
use crate::tasks::runtimes::compose::ProjectVerdict;
use longshore_wire::StatusMessage;
use longshore_wire::data::is_default;
use longshore_wire::delivery::EventLosses;
use longshore_wire::task::{Ready, TaskSpec, TaskState};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How long a stopping task has to respond to the requests it has accepted. This is the default request timeout.
const REQUEST_DRAIN_TIMEOUT_MS: u64 = 30_000;
/// How long a task has to release a partition or to learn of a new one. After that it is restarted.
const PARTITION_CHANGE_TIMEOUT_MS: u64 = 30_000;
/// A ready task that has run this long without watching its partitions is restarted immediately when they change.
const PARTITION_WATCH_TIMEOUT_MS: u64 = 3000;
/// A snapshot of a task's activity on its app socket.
#[derive(Debug, Clone, Default)]
pub(crate) struct SocketActivity {
    /// Whether the task has reported that it is ready.
    pub(crate) ready: bool,
    /// Whether the task is currently watching its partitions.
    pub(crate) is_watching: bool,
    /// The partitions that the task has released since the previous snapshot.
    pub(crate) released: BTreeSet<u32>,
    /// Whether the task receives no more requests, and has responded to all earlier ones.
    pub(crate) drained: bool,
}

/// Why the worker is stopping a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StopReason {
    /// The owner sent a stop command, or the worker is shutting down.
    Stop,
    /// A higher revision replaces the run.
    Revision,
    /// The task has not applied a change of its partitions in time.
    Partitions,
    /// New labels. Only releases before 0.9.0 have stored this.
    Labels,
    /// The run is unhealthy or has timed out. See [`Run::failure`].
    Failure,
}

/// A stop that the worker has initiated, and that is still in progress.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct PendingStop {
    pub(super) reason: StopReason,
    /// The latest signal times. SIGTERM is sent earlier, as soon as the task has responded to its requests.
    pub(super) deadlines: Deadlines,
    /// The milliseconds between SIGTERM and SIGKILL.
    pub(super) grace: u64,
}

/// The state of one run. Times are milliseconds of the boot clock. It is stored in `task.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(super) spec: TaskSpec,
    /// When the worker launched the guard.
    #[serde(rename = "begun")]
    pub(super) launched_at: u64,
    /// When the guard reported that the task's process is running.
    pub(super) started: Option<u64>,
    /// Whether the task has reported that it is ready, or its readiness delay has passed.
    pub(super) ready: bool,
    /// Whether this worker process has received a status from the run's guard.
    #[serde(skip)]
    pub(super) is_confirmed: bool,
    /// Whether the run has passed a health check.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) passed: bool,
    /// The latest verdict of its health check.
    #[serde(skip)]
    pub(super) last_check: Option<HealthVerdict>,
    /// Why the worker is stopping the run as failed, regardless of its exit code.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) failure: Option<String>,
    /// Maps each partition that the task was given and has not released to its fencing number.
    pub(super) held: BTreeMap<u32, u64>,
    /// The partitions for which `held` differs from the specification, each with the time since when it differs.
    pub(super) changing: BTreeMap<u32, u64>,
    /// Whether the task has ever watched its partitions.
    #[serde(rename = "has_followed")]
    pub(super) has_watched: bool,
    /// The stop that the worker has initiated, if any.
    #[serde(rename = "ending")]
    pub(super) pending_stop: Option<PendingStop>,
    /// Set if the guard is stopping the run on its own initiative.
    pub(super) cause: Option<StopCause>,
    /// The latest lease that permits this run of an exclusive task.
    #[serde(skip)]
    pub(super) lease: Option<Lease>,
    /// The numbers of dropped and invalid events that this run has reported.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) losses: EventLosses,
    /// Why this run last dropped an event.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) drop_cause: Option<StatusMessage>,
    /// Whether this run is blocked, and its backlog.
    #[serde(default, skip_serializing_if = "Damper::is_idle")]
    pub(crate) throughput: Damper,
    /// Why a rendered value is wrong.
    #[serde(skip)]
    pub(crate) render_warning: Option<String>,
    /// Names the limits that the guard cannot enforce.
    #[serde(skip)]
    pub(crate) limits_warning: Option<String>,
    /// Whether it has only looked for a hand-run project so far. That is no start of the task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) is_probing: bool,
    /// Whether the launcher may remove the containers of the project that it has adopted.
    #[serde(skip)]
    pub(super) has_passed_adoption: bool,
    /// Set once the launcher of a Compose project has reported to this worker process.
    #[serde(skip)]
    pub(super) project: Option<ProjectVerdict>,
}

impl Run {
    pub(super) fn new(spec: TaskSpec, lease: Option<Lease>, now: u64) -> Self {
        Self {
            held: spec.partitions.clone(),
            spec,
            launched_at: now,
            started: None,
            ready: false,
            is_confirmed: false,
            passed: false,
            last_check: None,
            failure: None,
            changing: BTreeMap::new(),
            has_watched: false,
            pending_stop: None,
            cause: None,
            lease,
            losses: EventLosses::default(),
            drop_cause: None,
            throughput: Damper::default(),
            render_warning: None,
            limits_warning: None,
            is_probing: false,
            has_passed_adoption: false,
            project: None,
        }
    }

    pub(crate) const fn spec(&self) -> &TaskSpec {
        &self.spec
    }

    pub(super) fn kind(&self) -> Kind {
        Kind::of(&self.spec)
    }

    /// Whether the run has only a placeholder specification. See [`orphan`](super::orphan).
    pub(super) const fn is_orphan(&self) -> bool {
        self.spec.revision == 0
    }

    pub(crate) const fn has_started(&self) -> bool {
        self.started.is_some()
    }

    /// Returns the milliseconds since the run's guard was launched.
    pub(super) const fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.launched_at)
    }

    /// Returns why the worker is stopping the run as failed, if it is.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns from when the run ends a series of failures, provided that it is healthy.
    pub(super) fn stable_at(&self) -> u64 {
        self.launched_at.saturating_add(longshore_wire::verdict::STABLE_RUN_MS)
    }

    pub(super) fn stop_reason(&self) -> Option<StopReason> {
        self.pending_stop.map(|pending_stop| pending_stop.reason)
    }

    /// Returns the desired state to send to the run's guard.
    pub(crate) fn desired_state(&self) -> DesiredState {
        let stop = self.pending_stop.map(|pending_stop| pending_stop.deadlines);
        // Only a stop command or a shutdown removes a project's containers. Otherwise they pass to the next run.
        let keeps_containers = matches!(self.kind(), Kind::Project { .. })
            && self.stop_reason().is_some_and(|reason| reason != StopReason::Stop);
        let is_healthy = self.has_passed_adoption.then_some(true);
        DesiredState {
            stop,
            paused: self.spec.paused,
            ready: self.ready,
            keeps_containers,
            is_healthy,
            ..DesiredState::default()
        }
        .with_lease(self.lease)
    }

    /// Returns the partitions that the task is told to keep and to release.
    pub(crate) fn partitions(&self) -> Partitions {
        let (keep, release) = self.held.iter().partition(|(number, _)| self.spec.partitions.contains_key(number));
        Partitions { held: keep, to_release: release }
    }

    /// Records a status from the guard: the process is running, and `cause` is set if the guard is stopping it.
    pub(crate) fn record_guard_status(&mut self, cause: Option<StopCause>, now: u64) {
        self.started.get_or_insert(now);
        self.cause = cause;
        self.is_confirmed = true;
    }

    /// Records that the process has not started yet or has exited, so that the readiness delay does not run.
    pub(crate) const fn mark_not_running(&mut self) {
        self.started = None;
    }

    /// Records that the guard is gone, and that the remaining processes are being killed.
    pub(crate) const fn mark_guard_lost(&mut self) {
        self.cause = Some(StopCause::Shutdown);
    }

    /// Renews the run's lease. A lease for a later revision also covers this run, because that revision is on this
    /// worker and starts only after this run has exited.
    pub(super) fn grant_lease(&mut self, revision: u64, lease: Lease) {
        if self.spec.exclusive && revision >= self.spec.revision && self.cause != Some(StopCause::Lease) {
            self.lease = Some(lease);
        }
    }

    /// Stops the run within `grace` milliseconds, of which up to half may be spent on draining requests.
    pub(super) fn stop(&mut self, grace: u64, now: u64) {
        let deadlines = Deadlines { term: now + REQUEST_DRAIN_TIMEOUT_MS.min(grace / 2), kill: now + grace };
        self.request_stop(PendingStop { reason: StopReason::Stop, deadlines, grace });
    }

    /// Stops the run so that a new one can replace it.
    pub(super) fn replace(&mut self, reason: StopReason, now: u64) {
        let term = now + REQUEST_DRAIN_TIMEOUT_MS;
        let grace = stop_timeout_ms(&self.spec);
        self.request_stop(PendingStop { reason, deadlines: Deadlines { term, kill: term + grace }, grace });
    }

    /// Stops the run as failed. It does not drain requests, because the process may be hung.
    pub(super) fn fail(&mut self, reason: String, now: u64) {
        let grace = stop_timeout_ms(&self.spec);
        self.failure = Some(reason);
        self.request_stop(PendingStop {
            reason: StopReason::Failure,
            deadlines: Deadlines { term: now, kill: now + grace },
            grace,
        });
    }

    /// Initiates a stop. If one is already in progress, its reason stays, and its deadlines can only move earlier.
    fn request_stop(&mut self, new: PendingStop) {
        let pending_stop = self.pending_stop.get_or_insert(new);
        pending_stop.deadlines = new.deadlines.earliest(Some(pending_stop.deadlines));
        pending_stop.grace = pending_stop.grace.min(new.grace);
    }

    /// Applies the task's socket activity and the current time to readiness, partitions and stop deadlines.
    pub(super) fn tick(&mut self, activity: SocketActivity, now: u64) {
        self.ready |= activity.ready || self.ready_at().is_some_and(|deadline| deadline <= now);
        self.has_watched |= activity.is_watching;
        self.held.retain(|number, _| !activity.released.contains(number));
        if activity.is_watching && self.pending_stop.is_none() {
            self.held.extend(&self.spec.partitions);
        }
        let held = &self.held;
        let desired = &self.spec.partitions;
        let differing = held.keys().chain(desired.keys()).filter(|number| held.get(number) != desired.get(number));
        self.changing = differing.map(|number| (*number, *self.changing.get(number).unwrap_or(&now))).collect();
        if self.restart_at().is_some_and(|deadline| deadline <= now) {
            self.replace(StopReason::Partitions, now);
        }
        if let Some(deadline) = self.timeout_at()
            && deadline <= now
        {
            let timeout = longshore_input::format_millis(deadline - self.launched_at);
            self.fail(format!("timed out after {timeout}"), now);
        }
        if let Some(pending_stop) = &mut self.pending_stop
            && (activity.drained || self.spec.paused)
        {
            pending_stop.deadlines =
                Deadlines { term: now, kill: now + pending_stop.grace }.earliest(Some(pending_stop.deadlines));
        }
    }

    /// Returns when `tick` must next be called, in boot-clock milliseconds.
    pub(super) fn deadline(&self) -> Option<u64> {
        self.ready_at()
            .into_iter()
            .chain(self.restart_at())
            .chain(self.timeout_at())
            .chain(self.throughput.deadline)
            .min()
    }

    /// Returns when a scheduled run times out.
    fn timeout_at(&self) -> Option<u64> {
        let timeout = self.spec.settings.schedule.as_ref()?.timeout_ms?;
        if !self.is_confirmed || self.pending_stop.is_some() || self.spec.paused {
            return None;
        }
        Some(self.launched_at.saturating_add(timeout))
    }

    /// Returns when the run counts as ready, if its flow sets a readiness delay and it is not ready yet.
    fn ready_at(&self) -> Option<u64> {
        match self.spec.settings.ready {
            Ready::After(delay) if !self.ready => Some(self.started?.saturating_add(delay)),
            _ => None,
        }
    }

    /// Returns when the run is restarted for not having applied a change of its partitions.
    fn restart_at(&self) -> Option<u64> {
        if self.pending_stop.is_some() {
            return None;
        }
        let since = self.changing.values().min()?;
        Some(if self.ready && !self.has_watched {
            self.launched_at + PARTITION_WATCH_TIMEOUT_MS
        } else {
            since + PARTITION_CHANGE_TIMEOUT_MS
        })
    }

    pub(crate) fn state(&self) -> TaskState {
        if self.cause.is_some() || self.pending_stop.is_some() {
            TaskState::Stopping
        } else if self.spec.paused {
            TaskState::Paused
        } else if let Some((state, _)) = self.project_state() {
            state
        } else if self.ready && self.has_passed() {
            TaskState::Running
        } else {
            TaskState::Starting
        }
    }

    /// Explains [`Run::state`] to users.
    pub(super) fn reason(&self) -> Option<String> {
        let of_service = self.service_trouble();
        let reason = match (self.cause, self.stop_reason()) {
            (Some(StopCause::Lease), _) => "the task's lease has expired",
            (_, Some(StopReason::Revision)) => "stopping to start a new revision",
            (_, Some(StopReason::Partitions)) => "restarting because the task's partitions changed",
            (_, Some(StopReason::Labels)) => "restarting because the worker's labels changed",
            (_, Some(StopReason::Failure)) => self.failure.as_deref()?,
            (Some(_), _) | (_, Some(_)) => return None,
            _ if self.spec.paused => return None,
            _ if let Some((_, reason)) = self.project_state() => reason?,
            _ if !self.has_passed() && of_service.is_none() => return self.health_wait_reason(),
            _ if self.ready || !self.has_passed() => of_service?,
            _ if self.spec.settings.ready == Ready::Socket => "waiting for the task to call POST /v1/ready",
            _ => return None,
        };
        Some(reason.to_owned())
    }
}
