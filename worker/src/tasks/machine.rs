//! What happens to one task: orders, events and the time in; what its guard shall do and what is reported out. Pure: no clock, no
//! process, no file.
//!
//! ```text
//!  waits (pause, lease) ──begin──▶ run: starting ─▶ ready ─▶ finishes its requests ─▶ SIGTERM
//!     ▲                                         │ ended
//!     └── restart, new revision, new partitions ┴─▶ complete | failed | stopped | forgotten
//! ```
//!
//! Times are milliseconds of [`super::clock`].

mod calendar;
mod health;
mod labels;
mod losses;
mod orphan;
mod run;
mod scheduled;
mod stored;

use super::guard::{Cause, End, Lease};
use calendar::Calendar;
pub(super) use health::Verdict;
use longshore_wire::health::HealthStatus;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{RestartPolicy, TaskSpec, TaskState, TaskStatus};
pub(super) use losses::Losses;
use run::Reason;
pub(super) use run::{Activity, LONGEST_GRACE, Run, stop_timeout};
use std::collections::BTreeSet;
pub(super) use stored::StoredTask;

/// Pause before the first restart; doubles with each further failure.
const FIRST_PAUSE: u64 = 1000;
/// Longest pause before a restart.
const LONGEST_PAUSE: u64 = 60_000;
/// After a run of this length the next pause is the first one again.
const STEADY: u64 = 60_000;

/// What the supervisor has to do now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Call [`Machine::begin`], and start a guard.
    Start,
    /// Remove the task. Its log and its data directory stay for a while.
    Forget,
}

/// One task.
#[derive(Debug, Clone)]
pub(super) struct Machine {
    /// The last one that was ordered. A run that is being replaced has an older one.
    spec: TaskSpec,
    /// It was ordered to stop.
    leaves: bool,
    run: Option<Run>,
    history: History,
    /// Set once it has had a schedule.
    calendar: Option<Calendar>,
    /// The state that was last reported, and since when, in Unix milliseconds.
    since: Option<(TaskState, u64)>,
    /// The last lease for this revision. A worker that starts again must ask again.
    lease: Option<Lease>,
    /// For an orphan: the revision whose order takes its process over.
    adoptable: Option<u64>,
}

/// What has happened under one revision.
#[derive(Debug, Clone, Default)]
struct History {
    /// It does not start again.
    result: Option<TaskState>,
    /// Once it is complete: the update that gave it its newest partition. The work of later ones is not done.
    last_update: Option<u64>,
    restarts: u32,
    /// Whether the next start counts as a restart.
    is_restart: bool,
    /// Failures in a row; they make the pauses longer.
    failures: u32,
    exit_code: Option<i32>,
    message: Option<String>,
    health: HealthStatus,
    /// Of the runs that have ended.
    losses: Losses,
    /// The pause before the next start, and its end.
    pause: u64,
    next_start: u64,
    /// It cannot start until the owner sends it again. See [`Machine::keep_for_resend`].
    awaits_resend: bool,
}

impl Machine {
    /// A task that starts as soon as it may.
    pub(super) fn new(spec: TaskSpec) -> Self {
        let calendar = spec.settings.schedule.as_ref().map(|_| Calendar::new(&spec));
        Self {
            spec,
            leaves: false,
            run: None,
            history: History::default(),
            calendar,
            since: None,
            lease: None,
            adoptable: None,
        }
    }

    /// A task whose revision was stopped before.
    pub(super) fn stopped(spec: TaskSpec) -> Self {
        let message = Some("it was ordered to stop before; `longshore task restart` starts it".to_owned());
        Self { history: History { result: Some(TaskState::Stopped), message, ..History::default() }, ..Self::new(spec) }
    }

    /// What shall run.
    pub(super) const fn spec(&self) -> &TaskSpec {
        &self.spec
    }

    /// What shall run, and what does.
    pub(super) fn specs(&self) -> impl Iterator<Item = &TaskSpec> {
        self.run.iter().map(Run::spec).chain([&self.spec])
    }

    pub(super) const fn run(&self) -> Option<&Run> {
        self.run.as_ref()
    }

    pub(super) const fn run_mut(&mut self) -> Option<&mut Run> {
        self.run.as_mut()
    }

    /// Whether no further run will begin.
    pub(super) const fn is_over(&self) -> bool {
        self.leaves || self.history.result.is_some()
    }

    pub(super) fn needs_lease(&self) -> bool {
        self.history.result.is_none() && self.specs().any(|spec| spec.exclusive)
    }

    /// The owner orders a start. A higher revision replaces what runs; a repeat or a late order changes nothing.
    pub(super) fn order(&mut self, spec: TaskSpec, now: u64) {
        self.adopt(&spec);
        if spec.revision == self.spec.revision && std::mem::take(&mut self.history.awaits_resend) {
            self.history.message = None;
        }
        if spec.revision > self.spec.revision {
            let (mut calendar, phase) = (self.calendar.take(), self.phase());
            if spec.settings.schedule != self.spec.settings.schedule {
                calendar.get_or_insert_default().reset(phase);
            }
            let mut run = self.run.take();
            run.iter_mut().for_each(|run| run.replace(Reason::Revision, now));
            *self = Self { run, calendar, ..Self::new(spec) };
        } else if spec.revision == self.spec.revision && spec.update > self.spec.update {
            self.run.iter_mut().for_each(|run| run.update(&spec));
            self.spec = spec;
        }
    }

    /// The owner orders the task to end within `grace`.
    pub(super) fn stop(&mut self, grace: u64, now: u64) {
        self.leaves = true;
        self.interrupt(grace, now);
    }

    /// The worker stops. The task ends within `grace`, and starts again with the worker.
    pub(super) fn interrupt(&mut self, grace: u64, now: u64) {
        self.run.iter_mut().for_each(|run| run.stop(grace, now));
    }

    /// The owner has granted a lease for this revision.
    pub(super) fn leased(&mut self, revision: u64, lease: Lease) {
        if revision == self.spec.revision {
            self.lease = Some(lease);
        }
        self.run.iter_mut().for_each(|run| run.leased(revision, lease));
    }

    /// The length of its last lease.
    pub(super) fn lease_length(&self) -> Option<LeaseLength> {
        self.lease.or_else(|| self.run.as_ref()?.lease).map(|lease| lease.length)
    }

    /// No process begins under a lease that is half over: it would hardly be ready before it must end.
    fn lacks_lease(&self, now: u64) -> bool {
        self.spec.exclusive && self.lease.is_none_or(|Lease { asked, length }| asked + length.term_ms() / 2 <= now)
    }

    /// Time has passed, or something has happened.
    pub(super) fn tick(&mut self, activity: Activity, now: u64) -> Option<Action> {
        let is_orphan = self.is_orphan();
        match &mut self.run {
            Some(run) => {
                run.tick(activity, now);
                None
            }
            None if self.leaves || is_orphan => Some(Action::Forget),
            None => {
                let waits = self.spec.paused || self.lacks_lease(now) || now < self.history.next_start;
                let waits = waits || self.history.awaits_resend || self.awaits_tick() || self.open_claim().is_some();
                (!waits && !self.is_over()).then_some(Action::Start)
            }
        }
    }

    /// When [`Machine::tick`], last called at `now`, has something to do without any event.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let own = match &self.run {
            Some(run) => run.deadline(),
            None => Some(self.history.next_start).filter(|start| *start > now),
        };
        let calendar = self.calendar.as_ref().filter(|_| self.spec.settings.schedule.is_some());
        own.into_iter().chain(calendar.map(|calendar| calendar.deadline(now))).min()
    }

    /// A guard is about to be started.
    pub(super) fn begin(&mut self, now: u64) -> &Run {
        let history = &mut self.history;
        history.restarts = history.restarts.saturating_add(std::mem::take(&mut history.is_restart).into());
        self.calendar.iter_mut().for_each(|calendar| calendar.begin(&self.spec));
        self.run.insert(Run::new(self.spec.clone(), self.lease.filter(|_| self.spec.exclusive), now))
    }

    /// No process of the run is left.
    pub(super) fn ended(&mut self, end: End, now: u64) {
        let Some(run) = self.run.take() else { return };
        if run.spec.settings.schedule.is_some() {
            return self.scheduled_run_ended(&run, end, now);
        }
        let (history, policy) = (&mut self.history, self.spec.settings.restart);
        if run.spec().revision != self.spec.revision {
            // An exit code without a restart tells a rollout that the replacement has cost events.
            if let End::Ran { code, .. } = end
                && run.has_failed_to_drain(code)
            {
                (history.exit_code, history.losses) = (code, run.losses);
            }
            return;
        }
        history.losses = history.losses.plus(run.losses);
        let (code, cause, how) = match end {
            End::NotStarted { why, permanent: true } => return history.finish(TaskState::Failed, Some(why)),
            // Under every restart policy: a task that never ran does not run twice.
            End::NotStarted { why, .. } => {
                history.is_restart = true;
                return history.retry(&why, now);
            }
            End::Ran { code, cause, how } => (code, cause, how),
        };
        if matches!(run.reason(), Some(Reason::Partitions | Reason::Labels)) {
            history.message = None;
            return;
        }
        (history.exit_code, history.is_restart) = (code, true);
        if run.age(now) >= STEADY {
            history.failures = 0;
        }
        if let Some(why) = &run.failure {
            return match policy {
                RestartPolicy::Never => history.finish(TaskState::Failed, Some(why.clone())),
                RestartPolicy::OnFailure | RestartPolicy::Always => history.retry(why, now),
            };
        }
        let is_stopped = cause.is_some() || run.reason().is_some();
        match policy {
            _ if cause == Some(Cause::Lease) => history.message = Some(how),
            RestartPolicy::Never if is_stopped => {
                history.finish(TaskState::Stopped, Some("stopped with its worker; its restart policy is never".into()));
            }
            _ if is_stopped => history.message = Some(how),
            RestartPolicy::OnFailure | RestartPolicy::Never if code == Some(0) && history.losses.dropped == 0 => {
                history.last_update = Some(run.held().values().copied().max().unwrap_or(0));
                history.finish(TaskState::Complete, None);
            }
            RestartPolicy::OnFailure if run.has_finished(code) => history.finish(TaskState::Failed, Some(how)),
            RestartPolicy::Never => history.finish(TaskState::Failed, Some(how)),
            RestartPolicy::OnFailure | RestartPolicy::Always => history.retry(&how, now),
        }
    }

    /// Notes the time of a change of state.
    pub(super) fn stamp(&mut self, now: u64, unix_ms: u64) {
        let (state, _) = self.state(now);
        if self.since.is_none_or(|(before, _)| before != state) {
            self.since = Some((state, unix_ms));
        }
    }

    /// The report to the owner. It names a new revision only when the old process has ended.
    pub(super) fn status(&self, now: u64) -> TaskStatus {
        let (state, message) = self.state(now);
        let spec = self.run.as_ref().map_or(&self.spec, Run::spec);
        let wanted = self.spec.partitions.keys().filter(|_| !self.leaves);
        let partitions: BTreeSet<_> =
            self.run.iter().flat_map(|run| run.held().keys()).chain(wanted).copied().collect();
        TaskStatus {
            task: spec.task.clone(),
            revision: if self.history.awaits_resend { 0 } else { spec.revision },
            update: self.history.last_update.unwrap_or(spec.update),
            state,
            restarts: self.history.restarts,
            exit_code: self.history.exit_code,
            since_ms: self.since.map_or(0, |(_, since)| since),
            message: self.with_losses(message).map(Into::into),
            health: spec.settings.health.as_ref().map(|_| self.history.health.clone()),
            schedule: spec.settings.schedule.as_ref().and(self.calendar.as_ref()).map(|calendar| calendar.status(spec)),
            partitions: partitions.into_iter().collect(),
        }
    }

    fn with_losses(&self, message: Option<String>) -> Option<String> {
        let History { exit_code, restarts, is_restart, losses, .. } = self.history;
        let inherited = exit_code.filter(|_| restarts == 0 && !is_restart && self.spec.settings.schedule.is_none());
        let inherited = inherited.map(|code| format!("the process before it did not drain (code {code})"));
        let losses = self.run.as_ref().map_or(losses, |run| losses.plus(run.losses));
        let render_error = self.run.as_ref().and_then(|run| run.render_error.clone());
        let parts: Vec<_> = losses.notes().chain(inherited).chain(render_error).chain(message).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    fn state(&self, now: u64) -> (TaskState, Option<String>) {
        let message = self.history.message.clone();
        match (&self.run, self.history.result) {
            (Some(run), _) => {
                let (state, why) = run.state();
                // Control nodes show a running task as healthy. Only the report changes: it still gets requests.
                if run.is_unchecked() && matches!(state, TaskState::Starting | TaskState::Running) {
                    return (TaskState::Unknown, run.unchecked.clone());
                }
                // Until it is ready, the end of its last run says more.
                let before = message.filter(|_| state == TaskState::Starting && self.history.restarts > 0);
                (state, before.map(|how| format!("its last run: {how}")).or(why.map(str::to_owned)))
            }
            (None, Some(result)) => (result, message),
            (None, None) if self.history.awaits_resend => (TaskState::Pending, message),
            (None, None) if self.spec.paused => (TaskState::Paused, None),
            (None, None) if self.awaits_tick() => (TaskState::Scheduled, None),
            (None, None) if self.lacks_lease(now) => {
                let before = message.map(|message| message + "; ").unwrap_or_default();
                (TaskState::Pending, Some(before + "waiting for a lease from the control nodes"))
            }
            (None, None) if now < self.history.next_start => {
                (TaskState::Pending, message.map(|why| format!("{why}; restarting in {} s", self.history.pause / 1000)))
            }
            (None, None) => (TaskState::Pending, message),
        }
    }
}

impl History {
    fn finish(&mut self, result: TaskState, message: Option<String>) {
        (self.result, self.message) = (Some(result), message);
    }

    fn retry(&mut self, why: &str, now: u64) {
        let pause = FIRST_PAUSE.saturating_mul(2_u64.saturating_pow(self.failures)).min(LONGEST_PAUSE);
        self.failures = self.failures.saturating_add(1);
        (self.message, self.pause, self.next_start) = (Some(why.to_owned()), pause, now + pause);
    }
}

#[cfg(test)]
mod tests;
