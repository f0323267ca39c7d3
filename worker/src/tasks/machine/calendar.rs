//! When a scheduled task runs, and what came of it. Pure; docs/schedules.md has the rules.
//!
//! ```text
//! waits ── tick or request ──▶ due ── claimed, if it is leased ──▶ runs ── result ──▶ waits
//! ```
//!
//! Times are Unix milliseconds unless they are called `now`.

use longshore_archive::Timetable;
use longshore_wire::schedule::{KEPT_RUNS, RunResult, ScheduleStatus, TickClaim};
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};

/// A clock that goes back further than this was wrong, and the schedule follows it. Vixie cron has the same limit.
const CORRECTION: u64 = 3 * 3600 * 1000;
/// Longest time between two looks at the wall clock, which can be set at any moment.
const LOOK: u64 = 10_000;

/// Stored in `task.json`: no name may change. It outlasts the task's revisions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Calendar {
    /// Ticks up to this time are dealt with. `None` until the clock is first read.
    cursor: Option<u64>,
    /// The run that waits or is in progress.
    due: Option<Due>,
    /// The last request of an operator whose run has ended.
    run_request: u64,
    runs: u64,
    failures: u64,
    results: Vec<RunResult>,
    #[serde(skip)]
    table: Option<Timetable>,
    /// The first tick after `cursor`.
    #[serde(skip)]
    next: Option<u64>,
    /// The last reading of the wall clock.
    #[serde(skip)]
    time: u64,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Due {
    /// `None` for an operator's request.
    tick: Option<u64>,
    run_request: u64,
    /// Set until the cluster has granted the tick.
    claim_token: Option<u64>,
    started: u64,
    skipped: u32,
}

/// What the task does when the clock is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    Running,
    /// It has a run of which the guard has said nothing yet. That may have ended long ago, while the worker was down.
    Unconfirmed,
}

impl Calendar {
    /// For a task that is new on this worker. A leased one tries the last tick, which may have passed while it moved.
    pub(super) fn new(spec: &TaskSpec) -> Self {
        Self { cursor: spec.exclusive.then_some(0), ..Self::default() }
    }

    /// The schedule has changed. Only its future ticks count.
    pub(super) fn reset(&mut self, phase: Phase) {
        (self.cursor, self.table) = (None, None);
        self.due.take_if(|_| phase == Phase::Idle);
    }

    /// Takes a reading of the wall clock.
    ///
    /// # Errors
    /// When this worker cannot parse the schedule.
    pub(super) fn advance(&mut self, spec: &TaskSpec, phase: Phase, time: u64) -> Result<(), String> {
        self.time = time;
        let Some(schedule) = &spec.settings.schedule else { return Ok(()) };
        let (table, is_new) = match &mut self.table {
            Some(table) => (&*table, false),
            none => (&*none.insert(Timetable::new(schedule)?), true),
        };
        let cursor = self.cursor.filter(|cursor| *cursor <= time + CORRECTION).unwrap_or(time);
        if self.cursor.replace(cursor) != Some(cursor) || is_new {
            self.next = table.after(cursor);
            self.due.take_if(|due| phase == Phase::Idle && due.tick.is_some_and(|tick| tick > time + CORRECTION));
        }
        if let Some(next) = self.next.filter(|next| *next <= time && phase != Phase::Unconfirmed) {
            let tick = table.latest(time).map_or(next, |latest| latest.max(next));
            (self.cursor, self.next) = (Some(tick), table.after(time));
            if phase == Phase::Running {
                self.due.iter_mut().for_each(|due| due.skipped = due.skipped.saturating_add(1));
            // A machine that boots in 1970 passes its last tick again when its clock is set.
            } else if self.results.iter().all(|result| result.tick_ms != Some(tick)) {
                self.due =
                    Some(Due { tick: Some(tick), claim_token: spec.exclusive.then_some(time), ..Due::default() });
            }
        }
        if phase == Phase::Idle {
            self.due.take_if(|_| spec.paused);
            if spec.run_request > self.run_request {
                self.due.get_or_insert_default();
            }
        }
        Ok(())
    }

    pub(super) const fn is_due(&self) -> bool {
        self.due.is_some()
    }

    /// The claim that the due run waits for.
    pub(super) fn claim(&self, spec: &TaskSpec) -> Option<TickClaim> {
        let Due { tick, claim_token, .. } = self.due?;
        Some(TickClaim { task: spec.task.clone(), revision: spec.revision, tick_ms: tick?, token: claim_token? })
    }

    pub(super) fn granted(&mut self) {
        self.due.iter_mut().for_each(|due| due.claim_token = None);
    }

    pub(super) const fn refused(&mut self) {
        self.due = None;
    }

    /// The due run begins. It also serves the operator's requests up to now.
    pub(super) fn begin(&mut self, spec: &TaskSpec) {
        if let Some(due) = &mut self.due {
            (due.started, due.run_request) = (self.time, spec.run_request);
        }
    }

    /// Completes the result of the due run, and keeps it.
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
        self.results.drain(..self.results.len().saturating_sub(KEPT_RUNS));
    }

    /// When the clock must be read again, if it was last read at `now`.
    pub(super) fn deadline(&self, now: u64) -> u64 {
        now + self.next.filter(|next| *next > self.time).map_or(LOOK, |next| LOOK.min(next - self.time))
    }

    /// The next tick is left out while it does not count, so that skipped ticks change no report.
    pub(super) fn status(&self, spec: &TaskSpec) -> ScheduleStatus {
        ScheduleStatus {
            next_ms: self.next.filter(|_| self.due.is_none() && !spec.paused),
            runs: self.runs,
            failures: self.failures,
            results: self.results.clone(),
            run_request: self.run_request,
        }
    }
}
