//! Applies the verdicts of a task's health check to its state machine.

use super::{Machine, Run};
use longshore_wire::task::TaskSpec;

/// The health of a run, as derived from the results of its checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No check has passed yet, for the given reason, but the start timeout has not expired.
    Starting(String),
    Healthy,
    Unhealthy(String),
    /// The worker cannot run the check, for the given reason.
    Unknown(String),
}

impl Run {
    /// Whether the run has passed a health check, or has none.
    pub(crate) const fn has_passed(&self) -> bool {
        self.passed || self.spec.settings.health.is_none()
    }

    /// Whether the health check could not run, and there has been no verdict since.
    pub(crate) const fn is_unchecked(&self) -> bool {
        self.unchecked.is_some()
    }
}

impl Machine {
    /// Returns the specification of the current run if its health should be checked now.
    pub(in crate::tasks) fn checked(&self) -> Option<&TaskSpec> {
        let run = self.run.as_ref().filter(|run| run.is_confirmed && run.started.is_some())?;
        let is_left_alone = run.spec.paused || run.ending.is_some() || run.cause.is_some();
        if run.spec.settings.health.is_some() && !is_left_alone { Some(&run.spec) } else { None }
    }

    /// Applies a health verdict to the current run. An unhealthy run is stopped as failed.
    pub(in crate::tasks) fn judged(&mut self, verdict: Verdict, now: u64) {
        if self.checked().is_none() {
            return;
        }
        let Some(run) = &mut self.run else { return };
        let health = &mut self.history.health;
        run.unchecked = None;
        match verdict {
            Verdict::Unknown(why) => run.unchecked = Some(format!("its health check cannot run: {why}")),
            Verdict::Starting(why) => run.not_passed = Some(format!("waiting for its health check: {why}")),
            Verdict::Healthy => {
                run.passed = true;
                health.reason = None;
            }
            Verdict::Unhealthy(why) => {
                run.fail(format!("unhealthy: {why}"), now);
                health.reason = Some(why.into());
                health.failures = health.failures.saturating_add(1);
            }
        }
    }
}
