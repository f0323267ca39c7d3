//! What is different for a task with a schedule: it starts only when a run is due, and is not restarted.

use super::calendar::Phase;
use super::{Machine, Run};
use crate::tasks::guard::End;
use longshore_wire::schedule::{RunResult, TickClaim};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Failure};

/// A run that cannot be started is retried this often, about a minute in all: after a boot, Docker may not be up yet.
const START_RETRIES: u32 = 6;

impl Machine {
    pub(super) fn phase(&self) -> Phase {
        match &self.run {
            None => Phase::Idle,
            Some(run) if run.is_confirmed && run.spec.settings.schedule.is_some() => Phase::Running,
            Some(_) => Phase::Unconfirmed,
        }
    }

    /// Takes a reading of the wall clock, before [`Machine::tick`].
    pub(in crate::tasks) fn read_clock(&mut self, unix_ms: u64) {
        let (phase, is_over) = (self.phase(), self.is_over());
        if let Some(calendar) = self.calendar.as_mut().filter(|_| !is_over)
            && let Err(why) = calendar.advance(&self.spec, phase, unix_ms)
        {
            self.history.finish(TaskState::Failed, Some(why));
        }
    }

    /// Whether it has a schedule, and no run is due.
    pub(super) fn awaits_tick(&self) -> bool {
        self.spec.settings.schedule.is_some() && self.calendar.as_ref().is_some_and(|calendar| !calendar.is_due())
    }

    pub(super) fn open_claim(&self) -> Option<TickClaim> {
        self.calendar.as_ref()?.claim(&self.spec)
    }

    /// The claim to send now. Only a task that could start sends one, since a granted tick is lost if the task moves.
    pub(in crate::tasks) fn claim(&self, now: u64) -> Option<TickClaim> {
        let could_start = self.run.is_none() && !self.is_over() && !self.history.awaits_resend;
        self.open_claim().filter(|_| could_start && !self.lacks_lease(now))
    }

    /// A file that it needs is damaged. With a schedule it keeps its due run and its results, and reports revision 0, so the
    /// owner sends it again. Returns false without one.
    pub(in crate::tasks) fn keep_for_resend(&mut self, what: &str) -> bool {
        if self.spec.settings.schedule.is_some() {
            self.history.awaits_resend = true;
            self.history.message = Some(format!("{what} is damaged on its worker; its run waits for a new copy"));
        }
        self.history.awaits_resend
    }

    /// The cluster has answered the open claim, or could not be asked.
    pub(in crate::tasks) fn claim_answered(&mut self, answer: Result<(), Failure>) {
        let Some(calendar) = &mut self.calendar else { return };
        self.history.message = None;
        match answer {
            Ok(()) => calendar.granted(),
            Err(failure) if failure.code == Code::Conflict => calendar.refused(),
            Err(failure) => self.history.message = Some(format!("its run cannot be claimed: {}", failure.message)),
        }
    }

    /// A run under a schedule has ended.
    pub(super) fn scheduled_run_ended(&mut self, run: &Run, end: End, now: u64) {
        let (exit_code, failure) = match end {
            End::NotStarted { why, permanent: false } if self.history.failures < START_RETRIES => {
                return self.history.retry(&why, now);
            }
            End::NotStarted { why, .. } => (None, Some(why)),
            End::Ran { code, cause, how } => {
                let interrupted = (cause.is_some() || run.reason().is_some()).then(|| format!("interrupted: {how}"));
                let lost = run.losses.notes().next().filter(|_| run.losses.dropped > 0);
                (code, run.failure.clone().or(interrupted).or((code != Some(0)).then_some(how)).or(lost))
            }
        };
        // Without an exit code a reboot may lie between, which resets the clock.
        let duration_ms = if exit_code.is_some() { run.age(now) } else { 0 };
        let (revision, failure) = (run.spec.revision, failure.map(Into::into));
        let result = RunResult { revision, duration_ms, exit_code, failure, ..RunResult::default() };
        self.calendar.iter_mut().for_each(|calendar| calendar.record(result.clone()));
        if revision == self.spec.revision {
            (self.history.exit_code, self.history.failures, self.history.message) = (exit_code, 0, None);
        }
    }
}
