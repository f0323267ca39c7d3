//! State transitions specific to scheduled tasks, which start only when a run is due and are not restarted.

use super::calendar::Phase;
use super::run::StopReason;
use super::{Calendar, Kind, Run, State, TaskMachine, Waiting};
use crate::tasks::process::lifecycle::RunOutcome;
use longshore_wire::schedule::{RunResult, TickClaim};
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{Cause, Course, Verdict};
use longshore_wire::{Code, Failure};

/// How many times a failed start is retried, which takes about a minute. Docker may be restarting.
const MAX_START_RETRIES: u32 = 6;

impl TaskMachine {
    pub(super) fn is_in_scheduled_run(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.kind() == Kind::Scheduled)
    }

    /// Whether the task is scheduled, and has never been prepared on this worker.
    pub(super) fn is_unprepared_schedule(&self) -> bool {
        self.is_new() && self.kind() == Kind::Scheduled && !self.is_finished()
    }

    /// Returns whether a scheduled run is in progress, as input for the schedule.
    pub(super) fn phase(&self) -> Phase {
        match &self.run {
            None => Phase::Idle,
            Some(run) if run.is_confirmed && self.is_in_scheduled_run() => Phase::Running,
            Some(_) => Phase::Unconfirmed,
        }
    }

    /// Advances the schedule to the given wall-clock time. Call this before [`TaskMachine::tick`].
    pub(crate) fn advance_schedule(&mut self, unix_ms: u64) {
        let phase = self.phase();
        if !self.is_finished()
            && let Some(calendar) = &mut self.calendar
            && let Err(reason) = calendar.advance(&self.spec, phase, unix_ms, &self.observed.time_zone)
        {
            self.history.finish(TaskState::Failed, Some(reason));
        }
    }

    /// Returns the schedule state, if the active specification has a schedule.
    pub(super) fn schedule(&self) -> Option<&Calendar> {
        self.spec.settings.schedule.as_ref().and(self.calendar.as_ref())
    }

    /// Whether the task has a schedule and is waiting for the next scheduled time.
    pub(super) fn awaits_tick(&self) -> bool {
        self.schedule().is_some_and(|calendar| !calendar.is_due())
    }

    /// Returns the tick claim that the cluster must grant before the due run can start, if any.
    pub(super) fn pending_claim(&self) -> Option<TickClaim> {
        self.calendar.as_ref()?.claim(&self.spec)
    }

    /// Returns the claim to send now, for a due or a skipped tick. Only a task that is able to start claims a due tick,
    /// because a granted tick is lost if the task moves.
    pub(crate) fn claim_to_send(&self, now: u64) -> Option<TickClaim> {
        match self.pending_claim() {
            Some(claim) => matches!(self.state(now), State::Waiting(Waiting::Claim)).then_some(claim),
            None if self.is_finished() => None,
            None => self.calendar.as_ref()?.skipped_claim(&self.spec),
        }
    }

    /// Returns the reason if the task's schedule is suspended until the clock is set.
    pub(super) fn clock_warning(&self) -> Option<String> {
        let reason = "the worker's clock is not set, so no scheduled run starts; check its time synchronization";
        self.calendar.as_ref()?.awaits_clock().then(|| reason.to_owned())
    }

    /// Without a timeout, a run that hangs holds back all later runs and every change.
    pub(super) fn hung_run_warning(&self) -> Option<String> {
        let schedule = self.run.as_ref()?.spec.settings.schedule.as_ref()?;
        let reason =
            "its run keeps skipping ticks, and may hang; end it with `task restart`, and set `schedule.timeout`";
        (schedule.timeout_ms.is_none() && self.calendar.as_ref()?.seems_hung()).then(|| reason.to_owned())
    }

    /// A scheduled task has no readiness to test, so it is healthy unless its last run has failed.
    pub(super) fn schedule_verdict(&self) -> Verdict {
        let started = self.deployment.started_revision;
        let last_run = self.calendar.as_ref().and_then(|calendar| calendar.last_result());
        match last_run.filter(|run| run.revision >= started && run.failure.is_some()) {
            Some(run) => Verdict::failed(Cause::RunFailed, Course::Retrying, run.failure.clone()),
            None if self.history.failures > 0 => Verdict::Pending,
            None => Verdict::Healthy,
        }
    }

    /// Applies the cluster's response to the pending claim, or the error of sending it.
    pub(crate) fn handle_claim_response(&mut self, response: Result<(), Failure>) {
        let Some(calendar) = &mut self.calendar else { return };
        if calendar.claim(&self.spec).is_none() {
            if response.is_ok() || response.is_err_and(|failure| failure.code == Code::Conflict) {
                calendar.finish_skipped_claim();
            }
            return;
        }
        self.history.message = None;
        match response {
            Ok(()) => calendar.grant_claim(),
            Err(failure) if failure.code == Code::Conflict => calendar.reject_claim(),
            Err(failure) => self.history.message = Some(format!("cannot claim the scheduled run: {}", failure.message)),
        }
    }

    /// Records the result of a scheduled run, or retries it if it failed to start.
    pub(super) fn finish_scheduled_run(&mut self, run: &Run, outcome: RunOutcome, now: u64) {
        let is_lost = !self.stop_requested
            && matches!(outcome, RunOutcome::Exited { .. })
            && matches!(run.stop_reason(), None | Some(StopReason::Stop))
            && run.is_interrupted(&outcome);
        let (exit_code, failure) = match outcome {
            RunOutcome::NotStarted { reason, permanent: false } if self.history.failures < MAX_START_RETRIES => {
                return self.history.schedule_restart(&reason, now);
            }
            RunOutcome::NotStarted { reason, .. } => (None, Some(reason)),
            RunOutcome::Exited { code, cause, description } => {
                let failure = if run.failure.is_some() {
                    run.failure.clone()
                } else if cause.is_some() || run.stop_reason().is_some() {
                    Some(format!("interrupted: {description}"))
                } else if code != Some(0) {
                    Some(description)
                } else if run.losses.dropped > 0 {
                    Some(super::losses::describe_count(run.losses.dropped, "dropped"))
                } else {
                    None
                };
                (code, failure)
            }
        };
        // Without an exit code the machine may have rebooted during the run, which resets the boot clock.
        let duration_ms = if exit_code.is_some() { run.age(now) } else { 0 };
        // While a change is staged, the result must not count as one of the desired specification.
        let revision = self.staged().map_or(u64::MAX, |_| self.deployment.requested_revision).min(run.spec.revision);
        let failure = failure.map(Into::into);
        let result = RunResult { revision, duration_ms, exit_code, failure, ..RunResult::default() };
        if let Some(calendar) = &mut self.calendar {
            if is_lost {
                calendar.count_lost_run();
            }
            calendar.record(result);
        }
        if !self.is_replaced(run) {
            self.history.exit_code = exit_code;
            self.history.failures = 0;
            self.history.message = None;
        }
    }
}
