//! What the verdicts of a task's health check do to it.

use super::{Machine, Run};
use longshore_wire::task::TaskSpec;

/// What the checks of one run have found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It has not passed yet, for this reason, and may still take time.
    Starting(String),
    Healthy,
    Unhealthy(String),
    /// The check cannot run, for this reason.
    Unknown(String),
}

impl Run {
    /// Whether it has passed a check, or has none.
    pub(crate) const fn has_passed(&self) -> bool {
        self.passed || self.spec.settings.health.is_none()
    }

    /// Whether it has had no verdict since its check could not run.
    pub(crate) const fn is_unchecked(&self) -> bool {
        self.unchecked.is_some()
    }
}

impl Machine {
    /// The specification of the run, while that shall be checked.
    pub(in crate::tasks) fn checked(&self) -> Option<&TaskSpec> {
        let run = self.run.as_ref().filter(|run| run.is_confirmed && run.started.is_some())?;
        let is_left_alone = run.spec.paused || run.ending.is_some() || run.cause.is_some();
        (run.spec.settings.health.is_some() && !is_left_alone).then_some(&run.spec)
    }

    pub(in crate::tasks) fn judged(&mut self, verdict: Verdict, now: u64) {
        let is_checked = self.checked().is_some();
        let (Some(run), health) = (self.run.as_mut().filter(|_| is_checked), &mut self.history.health) else { return };
        run.unchecked = None;
        match verdict {
            Verdict::Unknown(why) => run.unchecked = Some(format!("its health check cannot run: {why}")),
            Verdict::Starting(why) => run.not_passed = Some(format!("waiting for its health check: {why}")),
            Verdict::Healthy => (run.passed, health.reason) = (true, None),
            Verdict::Unhealthy(why) => {
                run.fail(format!("unhealthy: {why}"), now);
                (health.reason, health.failures) = (Some(why.into()), health.failures.saturating_add(1));
            }
        }
    }
}
