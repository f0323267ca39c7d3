//! A scheduled job: when it runs, the results of its runs, and its verdict. docs/topics/schedules.md has the rules.
//!
//! ```text
//! idle ── tick or manual request ──▶ due ── claimed, if exclusive ──▶ running ── result ──▶ idle
//! ```
//!
//! Times are Unix milliseconds, except for `now`, which is a boot-clock time.

use super::history::{EndedRun, RunHistory};
use super::losses::describe_count;
use super::{Kind, Process, Run, Specs, StopReason};
use crate::tasks::process::lifecycle::RunOutcome;
use longshore_archive::{CronSchedule, LocalZone, is_clock_set};
use longshore_wire::schedule::{MAX_RUN_HISTORY, RunResult, ScheduleStatus, TickClaim};
use longshore_wire::task::{TaskSpec, TaskState};
use longshore_wire::verdict::{Cause, Course, Verdict};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};

/// How many times a failed start is retried, which takes about a minute. Docker may be restarting.
const MAX_START_RETRIES: u32 = 6;
/// A run may be late for a tick or two.
const HUNG_AFTER_TICKS: u32 = 3;
/// After a larger backward jump of the clock, a schedule with fixed times follows the new time. Vixie cron uses the same
/// limit.
const CLOCK_CORRECTION_THRESHOLD_MS: u64 = 3 * 3600 * 1000;
/// A smaller backward jump of the clock is waited out by every schedule, so that no tick is repeated.
const CLOCK_STEP_TOLERANCE_MS: u64 = 60_000;
/// The cursor of a task that is to claim the latest tick, however old that is.
const BEFORE_ALL_TICKS: u64 = 0;
/// The maximum interval between two readings of the wall clock, which can be set at any time.
const CLOCK_POLL_INTERVAL_MS: u64 = 10_000;

/// The schedule state of a task, which persists across its revisions. It is stored in `task.json`, so no serialized
/// name may change.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ScheduledJob {
    /// Scheduled times up to this Unix time, in milliseconds, have been handled. It is `None` until the clock is first
    /// read.
    cursor: Option<u64>,
    /// The cursor before the clock last went back. If the clock returns, the ticks up to this time were not missed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cursor_before_jump: Option<u64>,
    /// The run that is waiting to start or is in progress.
    due: Option<DueRun>,
    /// The id of the latest manual run request whose run has finished.
    run_request: u64,
    /// The total number of finished runs.
    runs: u64,
    /// The total number of failed runs.
    failures: u64,
    /// See [`ScheduleStatus::lost_runs`].
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    lost_runs: u64,
    /// The results of the most recent runs, oldest first.
    results: Vec<RunResult>,
    /// The latest tick that an exclusive task has skipped during a run, and the token of its claim. Claiming it keeps the
    /// task's next worker from running it.
    #[serde(skip)]
    skipped_claim: Option<(u64, u64)>,
    /// The parsed cron expression of the task's schedule.
    #[serde(skip)]
    timetable: Option<CronSchedule>,
    /// The first scheduled time after `cursor`, in Unix milliseconds.
    #[serde(skip)]
    next: Option<u64>,
    /// The last reading of the wall clock, in Unix milliseconds.
    #[serde(skip)]
    wall_time: u64,
    /// Whether the task has ever had a schedule. Otherwise nothing is stored.
    #[serde(skip)]
    pub(super) has_had_schedule: bool,
}

/// A run that has become due, from its tick until its result is recorded.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct DueRun {
    /// The scheduled time that triggered the run, in Unix milliseconds, or `None` for a manual request.
    tick: Option<u64>,
    /// The id of the latest manual run request that this run satisfies.
    run_request: u64,
    /// Identifies the request for the cluster's permission to start this run. `None` if none is needed, or once it is
    /// granted.
    claim_token: Option<u64>,
    /// When the run started, in Unix milliseconds.
    started: u64,
    /// The number of ticks that were skipped while the run was in progress.
    skipped: u32,
}

/// Whether a scheduled task has a run in progress when its schedule is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Running,
    /// The task has a run whose guard has not reported yet. That run may have exited while the worker was down.
    Unconfirmed,
}

impl ScheduledJob {
    /// Creates the state for a task that is new on this worker. An exclusive task tries to claim the latest tick, which
    /// may have passed while the task was moving.
    pub(super) fn new(spec: &TaskSpec) -> Self {
        let has_had_schedule = spec.settings.schedule.is_some();
        Self { cursor: spec.exclusive.then_some(BEFORE_ALL_TICKS), has_had_schedule, ..Self::default() }
    }

    /// Makes only future ticks count if `next` has another schedule than `previous`.
    pub(super) fn reschedule(&mut self, previous: &TaskSpec, next: &TaskSpec, run: Option<&Run>) {
        if next.settings.schedule == previous.settings.schedule {
            return;
        }
        self.has_had_schedule = true;
        self.cursor = None;
        self.cursor_before_jump = None;
        self.skipped_claim = None;
        self.timetable = None;
        if run.is_none() {
            self.due = None;
        }
    }

    /// Advances to the given wall-clock time, and marks a run as due if a tick has passed or an operator requested one.
    /// The task fails if this worker cannot parse its schedule.
    pub(super) fn advance(&mut self, spec: &TaskSpec, process: &mut Process, time: u64, zone: &LocalZone) {
        if process.is_finished() {
            return;
        }
        self.wall_time = time;
        let Some(schedule) = &spec.settings.schedule else { return };
        self.has_had_schedule = true;
        let phase = match &process.run {
            None => Phase::Idle,
            Some(run) if run.is_confirmed && run.kind() == Kind::Scheduled => Phase::Running,
            Some(_) => Phase::Unconfirmed,
        };
        if self.timetable.as_ref().is_some_and(|table| table.is_time_zone_outdated(zone)) {
            self.timetable = None;
            self.cursor = self.cursor.max(Some(time));
        }
        if self.timetable.is_none() {
            self.next = None;
        }
        let table = match self
            .timetable
            .take()
            .map_or_else(|| CronSchedule::new(schedule, zone).map_err(|error| error.to_string()), Ok)
        {
            Ok(table) => table,
            Err(reason) => return process.history.finish(TaskState::Failed, Some(reason)),
        };
        if is_clock_set(time) || !table.needs_time_of_day() {
            self.follow_clock(&table, phase, time);
            self.pass_ticks(&table, spec, phase, time);
        } else {
            self.next = None;
        }
        self.timetable = Some(table);
        if phase == Phase::Idle {
            if spec.paused {
                self.due = None;
            }
            if spec.run_request > self.run_request {
                self.due.get_or_insert_default();
            }
        }
    }

    /// Moves the cursor if the clock has been set or corrected, and computes the next tick.
    fn follow_clock(&mut self, table: &CronSchedule, phase: Phase, time: u64) {
        let mut cursor = self.cursor.unwrap_or(time);
        let is_future = |due: &mut DueRun| phase == Phase::Idle && due.tick > Some(time + CLOCK_STEP_TOLERANCE_MS);
        if let Some(before_jump) = self.cursor_before_jump.take_if(|before_jump| *before_jump <= time) {
            if self.next.is_none_or(|next| next < before_jump) {
                cursor = cursor.max(before_jump);
            }
        } else if cursor != BEFORE_ALL_TICKS && !is_clock_set(cursor) && is_clock_set(time) {
            cursor = time;
        } else if self.due.take_if(is_future).is_some() || is_correction(table, cursor, time) {
            if is_clock_set(cursor) {
                self.cursor_before_jump = Some(cursor);
            }
            cursor = time;
        }
        if self.cursor.replace(cursor) != Some(cursor) || self.next.is_none() {
            self.next = table.next_tick_after(cursor);
        }
    }

    /// Handles the ticks up to `time`: the latest one becomes due, or is skipped if a run is in progress.
    fn pass_ticks(&mut self, table: &CronSchedule, spec: &TaskSpec, phase: Phase, time: u64) {
        let Some(next) = self.next else { return };
        if time < next || phase == Phase::Unconfirmed {
            return;
        }
        let tick = table.last_tick_until(time).map_or(next, |latest| latest.max(next));
        self.cursor = Some(tick);
        self.next = table.next_tick_after(time);
        // After a correction of the clock, only an interval schedule runs a tick again, and only on time.
        let may_repeat = table.is_interval() && time < tick + CLOCK_STEP_TOLERANCE_MS;
        let has_run = self.results.iter().any(|result| result.tick_ms == Some(tick));
        if phase == Phase::Running {
            if let Some(due) = &mut self.due {
                due.skipped = due.skipped.saturating_add(1);
            }
            self.skipped_claim = spec.exclusive.then_some((tick, time));
        } else if may_repeat || !has_run {
            self.due =
                Some(DueRun { tick: Some(tick), claim_token: spec.exclusive.then_some(time), ..DueRun::default() });
            self.skipped_claim = None;
        }
    }

    /// Whether the task has a schedule, and neither a tick nor an operator has made a run due.
    pub(super) const fn awaits_tick(&self, spec: &TaskSpec) -> bool {
        spec.settings.schedule.is_some() && self.due.is_none()
    }

    /// Returns the request for permission that the cluster must grant before the due run starts, if any.
    pub(super) fn claim(&self, spec: &TaskSpec) -> Option<TickClaim> {
        let DueRun { tick, claim_token, .. } = self.due?;
        Some(TickClaim { task: spec.task.clone(), revision: spec.revision, tick_ms: tick?, token: claim_token? })
    }

    /// Returns the claim for a tick that was skipped, until the cluster has decided on it.
    pub(super) fn skipped_claim(&self, spec: &TaskSpec) -> Option<TickClaim> {
        let (tick_ms, token) = self.skipped_claim?;
        Some(TickClaim { task: spec.task.clone(), revision: spec.revision, tick_ms, token })
    }

    /// Applies the cluster's response to the claim for a due or a skipped tick, or the error of sending it.
    pub(super) fn record_claim_response(&mut self, response: Result<(), Failure>, history: &mut RunHistory) {
        let Some(due) = self.due.as_mut().filter(|due| due.claim_token.is_some()) else {
            if response.is_ok() || response.is_err_and(|failure| failure.code == Code::Conflict) {
                self.skipped_claim = None;
            }
            return;
        };
        history.message = None;
        match response {
            Ok(()) => due.claim_token = None,
            Err(failure) if failure.code == Code::Conflict => self.due = None,
            Err(failure) => history.message = Some(format!("cannot claim the scheduled run: {}", failure.message)),
        }
    }

    /// Marks the due run as started. It also satisfies all manual requests made so far.
    pub(super) fn start_run(&mut self, spec: &TaskSpec) {
        if let Some(due) = &mut self.due {
            due.started = self.wall_time;
            due.run_request = spec.run_request;
        }
    }

    /// Records the result of a run, or retries it if it failed to start. A run that has started is never repeated.
    pub(super) fn finish_run(&mut self, ended: &EndedRun, specs: &Specs, process: &mut Process) {
        let (run, exit_code, history) = (&ended.run, ended.exit_code(), &mut process.history);
        let failure = match &ended.outcome {
            RunOutcome::NotStarted { reason, permanent: false } if history.failures < MAX_START_RETRIES => {
                return history.schedule_restart(reason, ended.ended_at);
            }
            RunOutcome::NotStarted { reason, .. } => Some(reason.clone()),
            _ if run.failure.is_some() => run.failure.clone(),
            RunOutcome::Exited { cause, description, .. } if cause.is_some() || run.stop_reason().is_some() => {
                Some(format!("interrupted: {description}"))
            }
            RunOutcome::Exited { description, .. } if exit_code != Some(0) => Some(description.clone()),
            RunOutcome::Exited { .. } => {
                (run.losses.dropped > 0).then(|| describe_count(run.losses.dropped, "dropped"))
            }
        };
        let is_lost = !process.stop_requested
            && matches!(ended.outcome, RunOutcome::Exited { .. })
            && matches!(run.stop_reason(), None | Some(StopReason::Stop))
            && ended.is_interrupted();
        self.lost_runs += u64::from(is_lost);
        // Without an exit code the machine may have rebooted during the run, which resets the boot clock.
        let duration_ms = if exit_code.is_some() { run.age(ended.ended_at) } else { 0 };
        // While a change is staged, the result must not count as one of the desired specification.
        let revision = specs.staged.as_ref().map_or(u64::MAX, |_| specs.requested_revision).min(run.spec.revision);
        let failure = failure.map(Into::into);
        self.record(RunResult { revision, duration_ms, exit_code, failure, ..RunResult::default() });
        if !ended.is_replaced {
            history.exit_code = exit_code;
            history.failures = 0;
            history.message = None;
        }
    }

    /// Fills in the schedule fields of the due run's result, and adds it to the results.
    fn record(&mut self, result: RunResult) {
        let Some(due) = self.due.take() else { return };
        let requested = due.run_request > self.run_request;
        self.run_request = self.run_request.max(due.run_request);
        self.runs += 1;
        self.failures += u64::from(result.failure.is_some());
        self.results.push(RunResult {
            tick_ms: due.tick,
            requested,
            started_ms: due.started,
            skipped: due.skipped,
            ..result
        });
        self.results.drain(..self.results.len().saturating_sub(MAX_RUN_HISTORY));
    }

    /// A scheduled job has no readiness to test, so it is healthy unless its last run has failed.
    pub(super) fn verdict(&self, process: &Process) -> Verdict {
        match self.results.last().filter(|run| run.revision >= process.started_revision && run.failure.is_some()) {
            Some(run) => Verdict::failed(Cause::RunFailed, Course::Retrying, run.failure.clone()),
            None if process.history.failures > 0 => Verdict::Pending,
            None => Verdict::Healthy,
        }
    }

    /// Without a timeout, a run that hangs holds back all later runs and every change. It seems to hang once it has
    /// outlasted several ticks, and twice as many as any recent run that succeeded.
    pub(super) fn hung_run_warning(&self, run: &Run) -> Option<String> {
        let has_timeout = run.spec.settings.schedule.as_ref()?.timeout_ms.is_some();
        let usual = self.results.iter().filter(|run| run.failure.is_none()).map(|run| run.skipped).max().unwrap_or(0);
        let seems_hung = self.due.is_some_and(|due| due.skipped >= HUNG_AFTER_TICKS && due.skipped / 2 > usual);
        let reason =
            "its run keeps skipping ticks, and may hang; end it with `task restart`, and set `schedule.timeout`";
        (seems_hung && !has_timeout).then(|| reason.to_owned())
    }

    /// A schedule that names a time of day is suspended until the clock is set.
    pub(super) fn clock_warning(&self) -> Option<String> {
        let reason = "the worker's clock is not set, so no scheduled run starts; check its time synchronization";
        (self.timetable.as_ref()?.needs_time_of_day() && !is_clock_set(self.wall_time)).then(|| reason.to_owned())
    }

    /// Returns when the wall clock must be read again, given that it was last read at `now`.
    pub(super) fn deadline(&self, now: u64) -> u64 {
        match self.next {
            Some(next) if next > self.wall_time => now + CLOCK_POLL_INTERVAL_MS.min(next - self.wall_time),
            _ => now + CLOCK_POLL_INTERVAL_MS,
        }
    }

    /// Builds the schedule status. It omits the next tick while the task is due, running or paused, so that skipped
    /// ticks do not change the report.
    pub(super) fn status(&self, spec: &TaskSpec) -> ScheduleStatus {
        ScheduleStatus {
            next_ms: if self.due.is_none() && !spec.paused { self.next } else { None },
            runs: self.runs,
            failures: self.failures,
            lost_runs: self.lost_runs,
            results: self.results.clone(),
            run_request: self.run_request,
        }
    }
}

/// Whether the clock has gone back from `cursor` to `time` so far that the schedule must follow it instead of waiting.
fn is_correction(table: &CronSchedule, cursor: u64, time: u64) -> bool {
    if cursor <= time + CLOCK_STEP_TOLERANCE_MS || table.next_tick_after(time).is_none_or(|next| next >= cursor) {
        return false;
    }
    // A cursor between two ticks is the time at which the schedule began, so no earlier tick has run.
    table.is_interval()
        || cursor > time + CLOCK_CORRECTION_THRESHOLD_MS
        || table.last_tick_until(cursor) != Some(cursor)
}
