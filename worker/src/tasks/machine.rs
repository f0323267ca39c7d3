//! The state machine of one task. Its inputs are commands, events, the time and the [`Environment`]. Its outputs are an
//! [`Action`], the guard's desired state and the task's status. It is pure: it reads no clock, and touches no process or
//! file.
//!
//! ```text
//!     ┌───────────────────── restart ─────────────────────┐
//!     ▼                                                   │
//!  Waiting(reason) ──▶ Due ──▶ Running: starting ─▶ ready ─▶ stopping ──▶ Ended: complete | failed | stopped
//!
//!  stop command: the run ends ──▶ CleaningUp ──▶ Gone
//! ```
//!
//! [`TaskMachine::state`] alone decides in which [`State`] a task is, and [`TaskMachine::waiting`] why it does not
//! start. The action, the status and the verdict all follow from them, and from the task's [`Kind`].
//!
//! That concerns the *active* specification. A new one is *staged* beside it, and keeps nothing from running:
//! [`deployment`] receives it, [`preparation`] checks it, [`switch`] activates it, and [`trial`] may go back.
//!
//! Times are milliseconds of the boot clock.

mod adoption;
mod calendar;
mod data;
mod delivery;
mod deployment;
mod environment;
mod health;
mod history;
mod kind;
mod labels;
mod legacy;
mod losses;
mod orphan;
mod preparation;
mod process;
mod project;
mod run;
mod scheduled;
mod status;
mod stored;
mod switch;
mod trial;
mod verdict;

pub(super) use delivery::Throughput;
pub(super) use environment::Environment;
pub(super) use health::HealthVerdict;
pub(super) use longshore_wire::delivery::EventLosses;
pub(super) use longshore_wire::deployment::Waiting;
pub(super) use preparation::PrepareJob;
pub(super) use project::Leftovers;
pub(super) use run::{Run, SocketActivity};
pub(super) use stored::StoredTask;

use super::process::lifecycle::Lease;
use calendar::Calendar;
use deployment::{DeploymentState, missing_secret};
use environment::Observations;
use history::RunHistory;
use kind::Kind;
use longshore_wire::deployment::Deployment;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{TaskSpec, TaskState};
use losses::TotalLosses;
use run::StopReason;

#[derive(Debug, Clone, Copy)]
enum State<'a> {
    /// It has a guard. The run knows whether its process is starting, ready, paused or stopping.
    Running(&'a Run),
    /// It has no process, and must not start one yet.
    Waiting(Waiting),
    /// It starts now.
    Due,
    /// It has completed, failed or stopped, and starts again only for a new command.
    Ended(TaskState),
    /// Its Compose project is being taken down, or the cluster has yet to record how many of its events were lost.
    CleaningUp,
    /// Nothing of it is left on this worker.
    Gone,
}

/// An action that the supervisor must take now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Call [`TaskMachine::start_run`], and start a guard.
    Start,
    /// Stop and remove the containers of the task's Compose project. See [`Leftovers`].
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
    run: Option<Run>,
    history: RunHistory,
    deployment: DeploymentState,
    observed: Observations,
    total_losses: TotalLosses,
    /// The schedule state, set once the task has had a schedule.
    calendar: Option<Calendar>,
    /// The last reported state, and when the task entered it, in Unix milliseconds.
    since: Option<(TaskState, u64)>,
    /// The latest lease for this revision. It is not stored, so a restarted worker must request a new one.
    lease: Option<Lease>,
    /// For a task whose `task.json` was lost: the revision that may adopt the running process.
    adoptable_revision: Option<u64>,
    /// Whether `task restart` has yet to replace all containers of a Compose project.
    must_replace_containers: bool,
    /// Why the project's launcher could not reach the engine. It holds until a later launcher has reported.
    engine_error: Option<String>,
    /// Whether the owner sends start commands. Only [`legacy`] looks at this.
    has_legacy_owner: bool,
}

impl TaskMachine {
    fn state(&self, now: u64) -> State<'_> {
        match (&self.run, self.history.result) {
            (Some(run), _) => State::Running(run),
            _ if self.has_unrecorded_losses() || self.must_take_down() => State::CleaningUp,
            // The worker has lost its specification. Its project keeps running until the owner resends or stops it.
            _ if self.is_orphan() && self.has_containers() => State::Waiting(Waiting::Resend),
            _ if self.stop_requested || self.is_orphan() || self.must_be_forgotten() => State::Gone,
            (None, Some(result)) => State::Ended(result),
            (None, None) => self.waiting(now).map_or(State::Due, State::Waiting),
        }
    }

    /// Returns why a task without a process must not start. Of several reasons, the first counts.
    fn waiting(&self, now: u64) -> Option<Waiting> {
        Some(if let Some(missing) = self.missing_input() {
            missing
        } else if self.spec.paused && !self.has_containers() {
            // A paused project that Docker has restarted does start, because only a run can pause it again.
            Waiting::Paused
        } else if self.awaits_tick() {
            // It has a schedule, and no run is due.
            Waiting::Schedule
        } else if self.lacks_lease(now) {
            // It is exclusive, and the control nodes have granted no recent lease.
            Waiting::Lease
        } else if now < self.history.next_start {
            // Its last run has ended, and its restart policy asks for another. The delay doubles from 1 s to 1 min.
            Waiting::Backoff
        } else if let Some((obstacle, _)) = self.observed.obstacle {
            // The worker is shutting down (`WorkerStopping`), has started before the task's runtime (`Runtime`), cannot
            // provide the addresses of the services that the task uses (`Services`), or has another task on the same
            // data directory (`DataInUse`).
            obstacle
        } else if self.pending_claim().is_some() {
            // A run of an exclusive schedule is due, and the cluster has yet to confirm that no other worker had it.
            Waiting::Claim
        } else {
            return None;
        })
    }

    /// Returns what the active specification lacks to start at all.
    fn missing_input(&self) -> Option<Waiting> {
        Some(if self.history.data_conflict.is_some() {
            // Its last attempt to start found that a newer version has run on its data. No command has come since.
            Waiting::NewerData
        } else if missing_secret(&self.spec).is_some() {
            // A secret that it declares has no value for this worker.
            Waiting::Secret
        } else if !self.observed.has_archive(&self.spec) {
            // Its app has yet to be downloaded.
            Waiting::Archive
        } else if self.is_unprepared_schedule() || self.is_hand_run() {
            // A new scheduled task is checked first, or its errors would show only at its first run. A hand-run project
            // serves until the switch.
            Waiting::Preparation
        } else if self.history.awaits_resend {
            // Its secrets file is corrupt, so the owner must send the task again.
            Waiting::Resend
        } else {
            return None;
        })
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
        match self.state(now) {
            State::Due => Some(Action::Start),
            State::CleaningUp if !self.has_unrecorded_losses() => Some(Action::TakeDown),
            State::Gone => Some(Action::Remove),
            State::Running(_) | State::Waiting(_) | State::Ended(_) | State::CleaningUp => None,
        }
    }

    /// Returns when [`TaskMachine::tick`], last called at `now`, must be called again even if no event occurs.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let run_deadline = match &self.run {
            Some(run) => run.deadline(),
            None => Some(self.history.next_start).filter(|time| *time > now),
        };
        let schedule_deadline = self.schedule().map(|calendar| calendar.deadline(now));
        [run_deadline, schedule_deadline, self.deployment_deadline(now)].into_iter().flatten().min()
    }

    /// Creates a task from its first deployment. No process can be interrupted yet, so it waits for neither its rollout
    /// wave nor the maintenance window.
    pub(super) fn new(deployment: Deployment) -> Self {
        let (spec, deployment) = DeploymentState::first(deployment);
        Self {
            calendar: spec.settings.schedule.as_ref().map(|_| Calendar::new(&spec)),
            spec,
            stop_requested: false,
            run: None,
            history: RunHistory::default(),
            deployment,
            observed: Observations::default(),
            total_losses: TotalLosses::default(),
            since: None,
            lease: None,
            adoptable_revision: None,
            must_replace_containers: false,
            engine_error: None,
            has_legacy_owner: false,
        }
    }

    /// Creates a task in the stopped state, for a revision that has already received a stop command.
    pub(super) fn stopped(spec: TaskSpec) -> Self {
        let mut machine = Self::from_start(spec);
        let message = "the task was stopped by an earlier stop command; start it with `longshore task restart`";
        machine.history.finish(TaskState::Stopped, Some(message.to_owned()));
        machine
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

    /// Creates the next run. The supervisor calls this just before it starts the guard.
    pub(super) fn start_run(&mut self, now: u64) -> &Run {
        self.history.begin_run();
        if let Some(calendar) = &mut self.calendar {
            calendar.start_run(&self.spec);
        }
        let is_probing = self.is_new() && self.spec.settings.adopt.is_some() && self.holds_adoption();
        self.deployment.is_new = false;
        let lease = if self.spec.exclusive { self.lease } else { None };
        self.run.insert(Run { is_probing, ..Run::new(self.spec.clone(), lease, now) })
    }

    /// Whether the task starts anew after this run, so that the run's outcome is not part of the history.
    const fn is_replaced(&self, run: &Run) -> bool {
        self.deployment.restart.is_some() || run.is_orphan()
    }
}

#[cfg(test)]
mod tests;
