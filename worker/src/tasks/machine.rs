//! The state machine of one task. Its inputs are commands, events and the time. Its outputs are the guard's desired
//! state and the task's status. It is pure: it reads no clock, and touches no process or file.
//!
//! ```text
//!  waiting (paused, no lease) ──▶ run: starting ─▶ ready ─▶ draining requests ─▶ SIGTERM
//!     ▲                                         │ exit
//!     └── restart, new revision, new partitions ┴─▶ complete | failed | stopped | removed
//! ```
//!
//! A start command replaces the process at once. A deployment first stages its specification: see [`deployment`].
//!
//! Times are milliseconds of [`crate::tasks::process::clock`].

mod calendar;
mod data;
mod delivery;
mod deployment;
mod environment;
mod health;
mod history;
mod labels;
mod losses;
mod orphan;
mod preparation;
mod progress;
mod project;
mod run;
mod scheduled;
mod stored;
mod switch;
mod trial;
mod verdict;

use crate::tasks::process::lifecycle::{Lease, RunOutcome, StopCause};
use calendar::Calendar;
pub(super) use delivery::Throughput;
use deployment::DeploymentState;
pub(super) use environment::Environment;
pub(super) use health::HealthVerdict;
use history::RunHistory;
use longshore_wire::data::is_default;
pub(super) use longshore_wire::delivery::EventLosses;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{RestartPolicy, TaskSpec, TaskState, TaskStatus};
use losses::TotalLosses;
pub(super) use preparation::PrepareJob;
pub(super) use project::Remains;
use run::StopReason;
pub(super) use run::{Run, SocketActivity};
use std::collections::BTreeSet;
pub(super) use stored::StoredTask;
use verdict::Evidence;

/// An action that the supervisor must take now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Call [`TaskMachine::start_run`], and start a guard.
    Start,
    /// Stop and remove the containers of the task's Compose project. See [`Remains`].
    TakeDown,
    /// Remove the task. Its log and data directory remain until the janitor or an operator deletes them.
    Remove,
}

/// The state of one task on this worker, across its runs and revisions.
#[derive(Debug, Clone)]
pub(super) struct TaskMachine {
    /// The active specification, with which the next run starts. A run that is being replaced has an older one.
    spec: TaskSpec,
    /// Whether the owner has sent a stop command.
    stop_requested: bool,
    /// The current run of the task. `None` if no process is running.
    run: Option<Run>,
    history: RunHistory,
    total_losses: TotalLosses,
    /// The schedule state, set once the task has had a schedule.
    calendar: Option<Calendar>,
    /// The last reported state, and when the task entered it, in Unix milliseconds.
    since: Option<(TaskState, u64)>,
    /// The latest lease for this revision. It is not stored, so a restarted worker must request a new one.
    lease: Option<Lease>,
    /// For a task whose `task.json` was lost: the revision whose start command may adopt the running process.
    adoptable_revision: Option<u64>,
    /// Set if the latest command was a deployment rather than a start command.
    deployment: Option<Box<DeploymentState>>,
    /// Whether `task restart` has yet to replace all containers of a Compose project.
    must_replace_containers: bool,
    /// It is not stored: the supervisor passes it in.
    remains: Remains,
}

impl TaskMachine {
    /// Creates a task that starts as soon as it is allowed to.
    pub(super) fn new(spec: TaskSpec) -> Self {
        let calendar = spec.settings.schedule.as_ref().map(|_| Calendar::new(&spec));
        Self {
            spec,
            stop_requested: false,
            run: None,
            history: RunHistory::default(),
            total_losses: TotalLosses::default(),
            calendar,
            since: None,
            lease: None,
            adoptable_revision: None,
            deployment: None,
            must_replace_containers: false,
            remains: Remains::Nothing,
        }
    }

    /// Creates a task in the stopped state, for a revision that has already received a stop command.
    pub(super) fn stopped(spec: TaskSpec) -> Self {
        let message =
            Some("the task was stopped by an earlier stop command; start it with `longshore task restart`".to_owned());
        Self {
            history: RunHistory { result: Some(TaskState::Stopped), message, ..RunHistory::default() },
            ..Self::new(spec)
        }
    }

    /// Returns the active specification.
    pub(super) const fn spec(&self) -> &TaskSpec {
        &self.spec
    }

    /// Returns the specification of the current run, if any, and the active one.
    pub(super) fn specs(&self) -> impl Iterator<Item = &TaskSpec> {
        self.run.iter().map(Run::spec).chain([&self.spec])
    }

    pub(super) const fn run(&self) -> Option<&Run> {
        self.run.as_ref()
    }

    pub(super) const fn run_mut(&mut self) -> Option<&mut Run> {
        self.run.as_mut()
    }

    /// Whether the task will start no further run.
    pub(super) const fn is_finished(&self) -> bool {
        self.stop_requested || self.history.result.is_some()
    }

    /// Whether the task is exclusive and has not finished, so that the worker must renew its lease.
    pub(super) fn needs_lease(&self) -> bool {
        self.history.result.is_none() && self.specs().any(|spec| spec.exclusive)
    }

    /// Applies a start command. A higher revision replaces the current run. A duplicate or stale command is ignored.
    pub(super) fn apply_spec(&mut self, spec: TaskSpec, now: u64) {
        if spec.revision >= self.spec.revision && self.take_deployment().is_some_and(|state| state.restart.is_some()) {
            self.reset_history();
        }
        self.adopt(&spec);
        if spec.revision == self.spec.revision && std::mem::take(&mut self.history.awaits_resend) {
            self.history.message = None;
        }
        if spec.revision > self.spec.revision {
            self.reset_calendar_for(&spec);
            let calendar = self.calendar.take();
            let mut run = self.run.take();
            if let Some(run) = &mut run {
                run.replace(StopReason::Revision, now);
            }
            *self = Self { run, calendar, total_losses: self.total_losses.clone(), ..Self::new(spec) };
        } else if spec.revision == self.spec.revision && spec.update > self.spec.update {
            if let Some(run) = &mut self.run {
                run.update(&spec);
            }
            self.spec = spec;
        }
    }

    /// Applies a stop command: the task must exit within `grace` milliseconds, and is then removed.
    pub(super) fn stop(&mut self, grace: u64, now: u64) {
        self.stop_requested = true;
        self.interrupt(grace, now);
    }

    /// Stops the current run within `grace` milliseconds for a worker shutdown. The task restarts with the worker.
    pub(super) fn interrupt(&mut self, grace: u64, now: u64) {
        if let Some(run) = &mut self.run {
            run.stop(grace, now);
        }
    }

    /// Stops the current run as failed, unless it is already being stopped.
    pub(super) fn fail_run(&mut self, reason: String, now: u64) {
        if let Some(run) = self.run.as_mut().filter(|run| run.stop_reason().is_none()) {
            run.fail(reason, now);
        }
    }

    /// Records a lease that the owner has granted for the given revision.
    pub(super) fn grant_lease(&mut self, revision: u64, lease: Lease) {
        if revision == self.spec.revision {
            self.lease = Some(lease);
        }
        if let Some(run) = &mut self.run {
            run.grant_lease(revision, lease);
        }
    }

    /// Returns the length of the task's latest lease.
    pub(super) fn lease_length(&self) -> Option<LeaseLength> {
        self.lease.or_else(|| self.run.as_ref()?.lease).map(|lease| lease.length)
    }

    /// Whether an exclusive task lacks a lease that is fresh enough to start. If half of the lease has elapsed, the
    /// process might have to stop as soon as it is ready.
    fn lacks_lease(&self, now: u64) -> bool {
        self.spec.exclusive
            && self.lease.is_none_or(|Lease { requested_at, length }| requested_at + length.term_ms() / 2 <= now)
    }

    /// Advances the state machine after an event or a deadline, and returns the action to take, if any.
    pub(super) fn tick(&mut self, activity: SocketActivity, now: u64) -> Option<Action> {
        if let Some(run) = &mut self.run {
            run.tick(activity, now);
        }
        self.advance_deployment(now);
        match &self.run {
            Some(_) => None,
            None if self.has_unrecorded_losses() => None,
            None if self.must_take_down() => Some(Action::TakeDown),
            // Its project keeps running until the owner resends or stops the task.
            None if self.is_orphan() && self.has_containers() => None,
            None if self.stop_requested || self.is_orphan() => Some(Action::Remove),
            None => {
                // Docker has restarted the containers of a paused project, and only a run can pause them again.
                let must_wait = (self.spec.paused && !self.has_containers())
                    || self.lacks_lease(now)
                    || now < self.history.next_start
                    || self.history.awaits_resend
                    || self.blocked_state().is_some()
                    || self.awaits_tick()
                    || self.pending_claim().is_some();
                if must_wait || self.is_finished() { None } else { Some(Action::Start) }
            }
        }
    }

    /// Returns when [`TaskMachine::tick`], last called at `now`, must be called again even if no event occurs.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let run_deadline = match &self.run {
            Some(run) => run.deadline(),
            None if self.history.next_start > now => Some(self.history.next_start),
            None => None,
        };
        let schedule_deadline = match &self.calendar {
            Some(calendar) if self.spec.settings.schedule.is_some() => Some(calendar.deadline(now)),
            _ => None,
        };
        [run_deadline, schedule_deadline, self.deployment_deadline(now)].into_iter().flatten().min()
    }

    /// Creates the next run. The supervisor calls this just before it starts the guard.
    pub(super) fn start_run(&mut self, now: u64) -> &Run {
        let history = &mut self.history;
        history.restarts = history.restarts.saturating_add(std::mem::take(&mut history.is_restart).into());
        history.evidence.service_crashes = 0;
        history.evidence.service_failures.clear();
        if let Some(calendar) = &mut self.calendar {
            calendar.start_run(&self.spec);
        }
        if let Some(state) = &mut self.deployment {
            state.is_new = false;
        }
        let lease = if self.spec.exclusive { self.lease } else { None };
        self.run.insert(Run::new(self.spec.clone(), lease, now))
    }

    /// Ends the current run once none of its processes is left.
    pub(super) fn finish_run(&mut self, outcome: RunOutcome, now: u64) {
        let Some(run) = self.run.take() else { return };
        self.total_losses.add_run(&run);
        self.note_failing_services(&run);
        if self.is_deployed() {
            self.finish_deployed_run(&run, outcome, now);
        } else {
            self.record_outcome(&run, outcome, now);
        }
    }

    /// Whether the task starts anew after this run, so that the run's outcome is not part of the history.
    fn is_replaced(&self, run: &Run) -> bool {
        match &self.deployment {
            Some(state) => state.restart.is_some() || run.is_orphan(),
            None => run.spec.revision != self.spec.revision,
        }
    }

    /// Records the outcome of a finished run, and applies the restart policy.
    fn record_outcome(&mut self, run: &Run, outcome: RunOutcome, now: u64) {
        if run.spec.settings.schedule.is_some() {
            return self.finish_scheduled_run(run, outcome, now);
        }
        let is_replaced = self.is_replaced(run);
        let stable_at = run.stable_at(self.stable_run_ms());
        let policy = self.restart_policy_after(run, &outcome);
        let history = &mut self.history;
        if is_replaced {
            // An exit code without a restart tells the rollout that events were lost during the replacement.
            if let RunOutcome::Exited { code, .. } = outcome
                && run.has_failed_to_drain(code)
            {
                history.exit_code = code;
                history.losses = run.losses;
            }
            return;
        }
        history.losses = history.losses.saturating_add(run.losses);
        let (code, cause, description) = match outcome {
            RunOutcome::NotStarted { reason, permanent: true } => {
                return history.finish(TaskState::Failed, Some(reason));
            }
            // Retry under every restart policy: the task never ran, so it cannot run twice.
            RunOutcome::NotStarted { reason, .. } => {
                history.is_restart = true;
                return history.schedule_restart(&reason, now);
            }
            RunOutcome::Exited { code, cause, description } => (code, cause, description),
        };
        if matches!(run.stop_reason(), Some(StopReason::Partitions | StopReason::Labels)) {
            history.message = None;
            return;
        }
        history.exit_code = code;
        history.is_restart = true;
        if now >= stable_at {
            history.failures = 0;
        }
        if let Some(reason) = &run.failure {
            return match policy {
                RestartPolicy::Never => history.finish(TaskState::Failed, Some(reason.clone())),
                RestartPolicy::OnFailure | RestartPolicy::Always => history.schedule_restart(reason, now),
            };
        }
        let is_stopped = cause.is_some() || run.stop_reason().is_some();
        match policy {
            _ if cause == Some(StopCause::Lease) => history.message = Some(description),
            RestartPolicy::Never if is_stopped => {
                history.finish(
                    TaskState::Stopped,
                    Some(
                        "stopped because the worker shut down; not restarted because the restart policy is 'never'"
                            .into(),
                    ),
                );
            }
            _ if is_stopped => history.message = Some(description),
            RestartPolicy::OnFailure | RestartPolicy::Never if code == Some(0) && history.losses.dropped == 0 => {
                history.last_update = Some(run.held().values().copied().max().unwrap_or(0));
                history.finish(TaskState::Complete, None);
            }
            RestartPolicy::OnFailure if run.has_finished(code) => history.finish(TaskState::Failed, Some(description)),
            RestartPolicy::Never => history.finish(TaskState::Failed, Some(description)),
            RestartPolicy::OnFailure | RestartPolicy::Always => history.schedule_restart(&description, now),
        }
    }

    /// Records the wall-clock time if the task's state has changed.
    pub(super) fn record_state_change(&mut self, now: u64, unix_ms: u64) {
        let (state, _) = self.state(now);
        if self.since.is_none_or(|(previous, _)| previous != state) {
            self.since = Some((state, unix_ms));
        }
    }

    /// Builds the status to report to the owner. It names the revision of a deployment immediately, but that of a
    /// start command only after the old process has exited.
    pub(super) fn status(&self, now: u64) -> TaskStatus {
        let (state, message) = self.state(now);
        let spec = self.run.as_ref().map_or(&self.spec, Run::spec);
        let mut partitions = BTreeSet::<u32>::new();
        if let Some(run) = &self.run {
            partitions.extend(run.held().keys());
        }
        if !self.stop_requested {
            partitions.extend(self.spec.partitions.keys());
        }
        let delivery = self.delivery_status(state);
        let acknowledged = if self.is_deployed() { &self.spec } else { spec };
        let completed_update = if self.staged().is_some() { None } else { self.history.last_update };
        TaskStatus {
            task: spec.task.clone(),
            revision: if self.history.awaits_resend { 0 } else { acknowledged.revision },
            update: completed_update.unwrap_or(acknowledged.update),
            state,
            restarts: self.history.restarts,
            exit_code: self.history.exit_code,
            since_ms: self.since.map_or(0, |(_, since)| since),
            message: self.with_warnings(message, &delivery).map(Into::into),
            health: spec.settings.health.as_ref().map(|_| self.history.health.clone()),
            schedule: spec.settings.schedule.as_ref().and(self.calendar.as_ref()).map(|calendar| calendar.status(spec)),
            partitions: partitions.into_iter().collect(),
            deployment: self.deployment_status(now),
            delivery: (!is_default(&delivery)).then(|| Box::new(delivery)),
        }
    }

    /// Returns the task's current state, with a message that explains it to users.
    fn state(&self, now: u64) -> (TaskState, Option<String>) {
        if self.run.is_none() && (self.has_unrecorded_losses() || self.has_containers_to_take_down()) {
            return (TaskState::Stopping, None);
        }
        let message = self.history.message.clone();
        let is_waiting = self.run.is_none() && self.history.result.is_none() && !self.spec.paused;
        if is_waiting && let Some(blocked) = self.blocked_state() {
            return blocked;
        }
        match (&self.run, self.history.result) {
            (Some(run), _) => {
                let (state, reason) = run.state();
                // Control nodes show a running task as healthy, so report it as unknown. It still receives requests.
                if run.is_health_unknown() && matches!(state, TaskState::Starting | TaskState::Running) {
                    return (TaskState::Unknown, run.health_check_error.clone());
                }
                // An adoption may still be undone, so nobody may take the task for one that works.
                if let (TaskState::Running, Some(adoption)) = (state, run.adoption()) {
                    return (TaskState::Starting, Some(reason.map_or_else(|| adoption.to_string(), str::to_owned)));
                }
                // Until a restarted task is ready, the exit of its last run is the more useful message.
                if state == TaskState::Starting
                    && self.history.restarts > 0
                    && let Some(last_exit) = message
                {
                    return (state, Some(format!("previous run: {last_exit}")));
                }
                (state, reason.map(str::to_owned))
            }
            (None, Some(result)) => match self.superseded_result(result) {
                Some(message) => (TaskState::Pending, Some(message)),
                None => (result, message),
            },
            (None, None) if self.history.awaits_resend => (TaskState::Pending, message),
            (None, None) if self.spec.paused => (TaskState::Paused, None),

            (None, None) if self.awaits_tick() => (TaskState::Scheduled, None),
            (None, None) if self.lacks_lease(now) => {
                let prefix = message.map(|message| message + "; ").unwrap_or_default();
                (TaskState::Pending, Some(prefix + "waiting for a lease from the control nodes"))
            }
            (None, None) if now < self.history.next_start => (
                TaskState::Pending,
                message.map(|reason| format!("{reason}; restarting in {} s", self.history.backoff_ms / 1000)),
            ),
            (None, None) => (TaskState::Pending, message),
        }
    }
}

#[cfg(test)]
mod tests;
