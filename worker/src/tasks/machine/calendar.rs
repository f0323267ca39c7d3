//! Decides when a scheduled task runs, and records the results. It is pure; docs/topics/schedules.md has the rules.
//!
//! ```text
//! idle ── tick or manual request ──▶ due ── claimed, if exclusive ──▶ running ── result ──▶ idle
//! ```
//!
//! Times are Unix milliseconds, except for `now`, which is a boot-clock time.

use longshore_archive::{CronSchedule, LocalZone, is_clock_set};
use longshore_wire::schedule::{MAX_RUN_HISTORY, RunResult, ScheduleStatus, TickClaim};
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};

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
pub(super) struct Calendar {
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
pub(super) enum Phase {
    Idle,
    Running,
    /// The task has a run whose guard has not reported yet. That run may have exited while the worker was down.
    Unconfirmed,
}

impl Calendar {
    /// Creates the state for a task that is new on this worker. An exclusive task tries to claim the latest tick, which
    /// may have passed while the task was moving.
    pub(super) fn new(spec: &TaskSpec) -> Self {
        Self { cursor: spec.exclusive.then_some(BEFORE_ALL_TICKS), ..Self::default() }
    }

    /// Resets the state after the schedule has changed, so that only future ticks count.
    pub(super) fn reset(&mut self, phase: Phase) {
        self.cursor = None;
        self.cursor_before_jump = None;
        self.skipped_claim = None;
        self.timetable = None;
        if phase == Phase::Idle {
            self.due = None;
        }
    }

    /// Advances to the given wall-clock time, and marks a run as due if a tick has passed or an operator requested one.
    ///
    /// # Errors
    /// Fails if this worker cannot parse the schedule.
    pub(super) fn advance(&mut self, spec: &TaskSpec, phase: Phase, time: u64, zone: &LocalZone) -> Result<(), String> {
        self.wall_time = time;
        let Some(schedule) = &spec.settings.schedule else { return Ok(()) };
        if self.timetable.as_ref().is_some_and(|table| table.is_time_zone_outdated(zone)) {
            self.timetable = None;
            self.cursor = self.cursor.max(Some(time));
        }
        let table = match self.timetable.take() {
            Some(table) => table,
            None => {
                self.next = None;
                CronSchedule::new(schedule, zone).map_err(|error| error.to_string())?
            }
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
        Ok(())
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

    /// Whether the current run has outlasted several ticks, and twice as many as any recent run that succeeded.
    pub(super) fn seems_hung(&self) -> bool {
        let usual = self.results.iter().filter(|run| run.failure.is_none()).map(|run| run.skipped).max().unwrap_or(0);
        self.due.is_some_and(|due| due.skipped >= HUNG_AFTER_TICKS && due.skipped / 2 > usual)
    }

    /// Whether a scheduled or manually requested run is waiting to start or is in progress.
    pub(super) const fn is_due(&self) -> bool {
        self.due.is_some()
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

    /// Records that the cluster has granted or rejected the claim for a skipped tick.
    pub(super) const fn finish_skipped_claim(&mut self) {
        self.skipped_claim = None;
    }

    /// Whether the schedule is suspended because it names a time of day, and the clock is not set.
    pub(super) fn awaits_clock(&self) -> bool {
        !is_clock_set(self.wall_time) && self.timetable.as_ref().is_some_and(CronSchedule::needs_time_of_day)
    }

    /// Records that the cluster has granted the claim for the due tick, so that the run may start.
    pub(super) fn grant_claim(&mut self) {
        if let Some(due) = &mut self.due {
            due.claim_token = None;
        }
    }

    /// Records that the cluster has rejected the claim for the due tick, which cancels the run.
    pub(super) const fn reject_claim(&mut self) {
        self.due = None;
    }

    /// Marks the due run as started. It also satisfies all manual requests made so far.
    pub(super) fn start_run(&mut self, spec: &TaskSpec) {
        if let Some(due) = &mut self.due {
            due.started = self.wall_time;
            due.run_request = spec.run_request;
        }
    }

    /// Fills in the schedule fields of the due run's result, and adds it to the history.
    pub(super) fn record(&mut self, result: RunResult) {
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

    pub(super) const fn count_lost_run(&mut self) {
        self.lost_runs += 1;
    }

    pub(super) fn last_result(&self) -> Option<&RunResult> {
        self.results.last()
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
