//! The state machine of one task. Its inputs are commands, events, the time and the [`Environment`]. Its outputs are an
//! [`Action`], the guard's desired state and the task's status. It is pure: it reads no clock, and touches no process or
//! file. Times are milliseconds of the boot clock.
//!
//! ```text
//!     ┌───────────────────── restart ─────────────────────┐
//!     ▼                                                   │
//!  Waiting(reason) ──▶ Due ──▶ Running: starting ─▶ ready ─▶ stopping ──▶ Ended: complete | failed | stopped
//!
//!  stop command: the run ends ──▶ ReportingLosses ──▶ TakingDown ──▶ Gone
//! ```
//!
//! Each part owns its data and its rules, and never sees the [`TaskMachine`]:
//!
//! | part | decides |
//! |---|---|
//! | [`Process`] | the verdict of a service or a job; see also [`history`] (restarts), [`run`], [`health`], [`trial`] |
//! | [`ScheduledJob`] | when a run is due, its result, and the verdict of a scheduled job |
//! | [`Project`] | what becomes of a Compose project's containers, and its verdict |
//! | [`Specs`] | which specification is active, staged or last good; [`preparation`] checks that one can start |
//! | [`Inputs`] | whether a specification has its archive and its secrets |
//! | [`labels`] | which labels the templates see |
//! | [`SwitchTiming`] | whether the window is open, and the rollout wave has begun |
//! | [`Adoption`] | how far the switch from a hand-run project has come |
//! | [`TotalLosses`] | how many events the task has lost; [`delivery`] damps the reports of a blockage |
//!
//! The parts exist side by side, because they outlast a change of the task's [`Kind`]. The machine keeps the rules that
//! span several: its [`State`], why it waits, and its verdict (all here), the effect of [`commands`] and [`events`], the
//! steps of a [`change`], and its [`status`].

mod adoption;
mod change;
mod commands;
mod delivery;
mod events;
mod health;
mod history;
mod inputs;
mod kind;
mod labels;
mod losses;
mod orphan;
mod preparation;
mod process;
mod project;
mod replay;
mod run;
mod scheduled;
mod specs;
mod status;
mod stored;
mod switch;
mod trial;

pub(super) use delivery::Throughput;
pub(super) use health::HealthVerdict;
pub(super) use longshore_wire::delivery::EventLosses;
pub(super) use longshore_wire::deployment::Waiting;
pub(super) use preparation::PrepareJob;
pub(super) use project::Leftovers;
pub(super) use run::{Run, SocketActivity};
pub(super) use stored::StoredTask;

use crate::tasks::data::lineage::{DataUse, Origin, VersionStamp};
use adoption::Adoption;
use history::RunHistory;
use inputs::{Inputs, missing_secret};
use kind::Kind;
use longshore_archive::LocalZone;
use longshore_wire::deployment::Deployment;
use longshore_wire::schedule::TickClaim;
use longshore_wire::task::{TaskSpec, TaskState};
use longshore_wire::verdict::{Cause, Course, Verdict};
use longshore_wire::{ClusterId, Digest};
use losses::TotalLosses;
use process::{Process, RestartReason, failed};
use project::Project;
use run::StopReason;
use scheduled::ScheduledJob;
use specs::Specs;
use std::collections::BTreeSet;
use switch::SwitchTiming;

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
    /// It is stopped, and the cluster has yet to record how many of its events were lost.
    ReportingLosses,
    /// Its Compose project is being taken down.
    TakingDown,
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

/// A snapshot of the worker, as input for [`TaskMachine::observe`].
#[derive(Debug, Clone)]
pub(super) struct Environment<'a> {
    /// The archives in the worker's cache.
    pub(super) archives: &'a BTreeSet<Digest>,
    /// Since when the worker has had no session, in boot-clock milliseconds. `None` while it has one.
    pub(super) offline_since: Option<u64>,
    pub(super) time_zone: LocalZone,
    /// The wall-clock time.
    pub(super) unix_ms: u64,
    /// The time by which windows are evaluated. It follows the cluster's clock.
    pub(super) window_time_ms: u64,
}

/// The state of one task on this worker, across its runs and revisions. The supervisor passes what concerns only one
/// part to that part.
#[derive(Debug, Clone)]
pub(super) struct TaskMachine {
    pub(super) specs: Specs,
    pub(super) process: Process,
    scheduled: ScheduledJob,
    pub(super) project: Project,
    pub(super) adoption: Adoption,
    pub(super) inputs: Inputs,
    timing: SwitchTiming,
    pub(super) losses: TotalLosses,
    /// What keeps the supervisor from starting the task, with a message for users.
    pub(super) obstacle: Option<(Waiting, String)>,
    /// The time zone and the wall-clock time of the latest [`Environment`].
    time_zone: LocalZone,
    unix_ms: u64,
    /// The last reported state, and when the task entered it, in Unix milliseconds.
    since: Option<(TaskState, u64)>,
    /// For a task whose `task.json` was lost: the revision that may adopt the running process.
    adoptable_revision: Option<u64>,
}

impl TaskMachine {
    fn state(&self, now: u64) -> State<'_> {
        let Self { specs, process, project, .. } = self;
        match (&process.run, process.history.result) {
            (Some(run), _) => State::Running(run),
            _ if process.stop_requested && self.losses.are_unrecorded() => State::ReportingLosses,
            _ if project.must_take_down(specs, process) => State::TakingDown,
            // The worker has lost its specification. Its project keeps running until the owner resends or stops it.
            _ if specs.is_orphan() && project.has_containers() => State::Waiting(Waiting::Resend),
            _ if process.stop_requested || specs.is_orphan() => State::Gone,
            (None, Some(result)) => State::Ended(result),
            (None, None) => self.waiting(now).map_or(State::Due, State::Waiting),
        }
    }

    /// Returns why a task without a process must not start. Of several reasons, the first counts.
    fn waiting(&self, now: u64) -> Option<Waiting> {
        Some(if let Some(missing) = self.missing_input() {
            missing
        } else if self.spec().paused && !self.project.has_containers() {
            // A paused project that Docker has restarted does start, because only a run can pause it again.
            Waiting::Paused
        } else if self.scheduled.awaits_tick(self.spec()) {
            // It has a schedule, and no run is due.
            Waiting::Schedule
        } else if self.spec().exclusive && self.process.lacks_lease(now) {
            // It is exclusive, and the control nodes have granted no recent lease.
            Waiting::Lease
        } else if now < self.process.history.next_start {
            // Its last run has ended, and its restart policy asks for another. The delay doubles from 1 s to 1 min.
            Waiting::Backoff
        } else if let Some((obstacle, _)) = self.obstacle {
            // The worker is shutting down (`WorkerStopping`), has started before the task's runtime (`Runtime`), cannot
            // provide the addresses of the services that the task uses (`Services`), or has another task on the same
            // data directory (`DataInUse`).
            obstacle
        } else if self.specs.has_new_labels() && self.specs.preparation.failure.is_none() {
            // It has new labels, and starts with the previous ones only if it cannot with those.
            Waiting::Preparation
        } else if self.scheduled.claim(self.spec()).is_some() {
            // A run of an exclusive schedule is due, and the cluster has yet to confirm that no other worker had it.
            Waiting::Claim
        } else {
            return None;
        })
    }

    /// Returns what the active specification lacks to start at all.
    fn missing_input(&self) -> Option<Waiting> {
        Some(if self.process.history.data_conflict.is_some() {
            // Its last attempt to start found that a newer version has run on its data. No command has come since.
            Waiting::NewerData
        } else if missing_secret(self.spec()).is_some() {
            // A secret that it declares has no value for this worker.
            Waiting::Secret
        } else if !self.inputs.has_archive(self.spec()) {
            // Its app has yet to be downloaded.
            Waiting::Archive
        } else if self.specs.is_unprepared_schedule(&self.process) || self.specs.is_hand_run() {
            // A new scheduled task is checked first, or its errors would show only at its first run. A hand-run project
            // serves until the switch.
            Waiting::Preparation
        } else if self.process.history.awaits_resend {
            // Its secrets file is corrupt, so the owner must send the task again.
            Waiting::Resend
        } else {
            return None;
        })
    }

    /// Returns why a missing input does not arrive by itself, if that is so.
    fn input_failure(&self, missing: Waiting) -> Option<String> {
        match missing {
            Waiting::NewerData => self.process.history.data_conflict.clone(),
            Waiting::Secret => self.specs.describe_missing_secret(self.spec()),
            Waiting::Archive => self.inputs.download_failure.clone(),
            Waiting::Preparation if self.specs.is_hand_run() => {
                let staged = self.specs.staged.as_ref()?;
                staged.trial_failure.clone().or_else(|| staged.preparation.failure.clone())
            }
            Waiting::Preparation => self.specs.preparation.failure.clone(),
            _ => None,
        }
    }

    /// Judges whether the task works. The local rollback, the window and the cluster all go by this verdict.
    fn verdict(&self) -> Verdict {
        if self.adoption.is_left_down(&self.specs) {
            return failed(Cause::Crashed, Course::Persistent, self.input_failure(Waiting::Preparation).as_ref());
        }
        if let (None, None, Some(missing)) = (self.run(), self.process.history.result, self.missing_input())
            && missing != Waiting::Resend
        {
            let cause = if missing == Waiting::NewerData { Cause::NewerData } else { Cause::Unprepared };
            return self
                .input_failure(missing)
                .map_or(Verdict::Pending, |it| failed(cause, Course::Persistent, Some(&it)));
        }
        self.process.final_verdict().unwrap_or_else(|| match self.specs.kind() {
            Kind::Scheduled => self.scheduled.verdict(&self.process),
            // The run decides, because it may still be that of another kind.
            _ => Project::verdict(&self.process).unwrap_or_else(|| self.process.verdict()),
        })
    }

    /// Records the state of the worker. Call this before [`TaskMachine::tick`].
    pub(super) fn observe(&mut self, environment: Environment) {
        self.inputs.observe(environment.archives, &self.specs, &self.process);
        self.timing.observe(&environment, &self.specs);
        self.time_zone = environment.time_zone;
        self.unix_ms = environment.unix_ms;
    }

    /// Advances the schedule to the given wall-clock time. Call this before [`TaskMachine::tick`].
    pub(super) fn advance_schedule(&mut self, unix_ms: u64) {
        self.scheduled.advance(&self.specs.active, &mut self.process, unix_ms, &self.time_zone);
    }

    /// Advances the state machine after an event or a deadline, and returns the action to take, if any.
    pub(super) fn tick(&mut self, activity: SocketActivity, now: u64) -> Option<Action> {
        if let Some(run) = self.run_mut() {
            run.tick(activity, now);
        }
        self.advance_change(now);
        match self.state(now) {
            State::Due => Some(Action::Start),
            State::TakingDown => Some(Action::TakeDown),
            State::Gone => Some(Action::Remove),
            State::Running(_) | State::Waiting(_) | State::Ended(_) | State::ReportingLosses => None,
        }
    }

    /// Returns when [`TaskMachine::tick`], last called at `now`, must be called again even if no event occurs.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let deadlines = [
            self.process.deadline(now),
            self.process.timer.deadline(self.specs.pending_trial(&self.inputs)).filter(|time| *time > now),
            self.spec().settings.schedule.is_some().then(|| self.scheduled.deadline(now)),
            self.inputs.deadline(now),
            self.timing.deadline(now),
            self.specs.preparation.deadline(now),
            self.specs.staged.as_ref().and_then(|staged| staged.preparation.deadline(now)),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Creates a task from its first deployment. No process can be interrupted yet, so it waits for neither its rollout
    /// wave nor the maintenance window.
    pub(super) fn new(deployment: Deployment) -> Self {
        let mut process = Process { started_revision: deployment.spec.revision, ..Process::default() };
        process.timer.min_ready_ms = deployment.min_ready_ms;
        process.timer.next_min_ready_ms = deployment.min_ready_ms;
        let mut timing = SwitchTiming::default();
        timing.deploy(&deployment);
        Self {
            process,
            scheduled: ScheduledJob::new(&deployment.spec),
            project: Project::default(),
            adoption: Adoption { is_held: deployment.holds_adoption, ..Adoption::default() },
            specs: Specs::new(deployment),
            inputs: Inputs::default(),
            timing,
            losses: TotalLosses::default(),
            obstacle: None,
            time_zone: LocalZone::default(),
            unix_ms: 0,
            since: None,
            adoptable_revision: None,
        }
    }

    /// Creates a task that this worker has had before.
    pub(super) fn known(spec: TaskSpec) -> Self {
        let mut machine = Self::new(spec.into());
        machine.specs.is_new = false;
        machine
    }

    /// Creates a task in the stopped state, for a revision that has already received a stop command.
    pub(super) fn stopped(spec: TaskSpec) -> Self {
        let mut machine = Self::known(spec);
        let message = "the task was stopped by an earlier stop command; start it with `longshore task restart`";
        machine.process.history.finish(TaskState::Stopped, Some(message.to_owned()));
        machine
    }

    /// Returns the active specification.
    pub(super) const fn spec(&self) -> &TaskSpec {
        &self.specs.active
    }

    pub(super) const fn run(&self) -> Option<&Run> {
        self.process.run.as_ref()
    }

    pub(super) const fn run_mut(&mut self) -> Option<&mut Run> {
        self.process.run.as_mut()
    }

    /// Returns the specification of the current run, if any, and the active one.
    pub(super) fn specs_in_use(&self) -> impl Iterator<Item = &TaskSpec> {
        self.run().map(Run::spec).into_iter().chain([self.spec()])
    }

    /// Returns the specifications whose secret values must stay on disk. All other values are erased.
    pub(super) fn specs_with_secrets(&self) -> Vec<&TaskSpec> {
        let Specs { active, staged, last_good, trial, .. } = &self.specs;
        let may_roll_back = trial.is_some() && last_good.as_ref().is_some_and(|good| !good.is_same_workload(active));
        let may_switch = (staged.is_some() || may_roll_back) && !self.process.stop_requested;
        let may_run = self.run().is_some() || !self.process.is_finished() || may_switch;
        if may_run { self.specs.startable().collect() } else { Vec::new() }
    }

    /// Returns the specification of the current run with the newest secret versions, because the values that the
    /// process was started with may have been erased.
    pub(super) fn run_spec_with_newest_secrets(&self) -> Option<TaskSpec> {
        let mut spec = self.run()?.spec.clone();
        specs::update_secrets(&mut spec, &self.spec().secrets);
        Some(spec)
    }

    /// Whether the task is exclusive and has not finished, so that the worker must renew its lease.
    pub(super) fn needs_lease(&self) -> bool {
        self.process.history.result.is_none() && self.specs_in_use().any(|spec| spec.exclusive)
    }

    /// Returns the claim to send now, for a due or a skipped tick. Only a task that is able to start claims a due tick,
    /// because a granted tick is lost if the task moves.
    pub(super) fn claim_to_send(&self, now: u64) -> Option<TickClaim> {
        match self.scheduled.claim(self.spec()) {
            Some(claim) => matches!(self.state(now), State::Waiting(Waiting::Claim)).then_some(claim),
            None if self.process.is_finished() => None,
            None => self.scheduled.skipped_claim(self.spec()),
        }
    }

    /// Returns the archive of the active specification if it is missing and is not the desired one. The owner does not
    /// know that it is needed, so the worker must download it by itself.
    pub(super) fn archive_to_restore(&self) -> Option<Digest> {
        let is_missing = !self.inputs.has_archive(self.spec());
        let is_desired = self.specs.staged.as_ref()?.spec.digest == self.spec().digest;
        (is_missing && !is_desired && !self.process.is_finished()).then_some(self.spec().digest)
    }

    /// Returns what must be recorded with the data, at the latest before a process starts.
    pub(super) fn data_use(&self, cluster: Option<ClusterId>) -> DataUse {
        let run = self.process.lasting_run();
        DataUse {
            origin: Origin::new(cluster, self.spec()),
            policy: self.spec().data.policy,
            running: run.map(|_| VersionStamp::of(self.spec())),
            has_started: run.is_some_and(Run::has_started) || self.process.history.result == Some(TaskState::Complete),
            last_good: self.specs.last_good.as_ref().map(VersionStamp::of),
        }
    }
}

#[cfg(test)]
mod tests;
