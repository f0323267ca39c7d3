//! Applies the verdicts of a task's health check to its process.

use super::{Process, Run};
use longshore_wire::deployment::Trial;
use longshore_wire::task::TaskSpec;
use longshore_wire::verdict::Cause;

/// The health of a run, as derived from the results of its checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HealthVerdict {
    /// No check has passed yet, for the given reason, but the start timeout has not expired.
    Starting(String),
    Healthy,
    /// The latest check has failed, but too few in a row for the run to be unhealthy.
    Failing,
    /// The run has failed its health check, for the given reason.
    Unhealthy(String),
    /// The worker cannot run the check, for the given reason.
    Unknown(String),
}

impl Run {
    /// Whether the run has passed a health check, or has none.
    pub(crate) const fn has_passed(&self) -> bool {
        self.passed || self.spec.settings.health.is_none()
    }

    /// Whether the latest health check has failed, after an earlier one had passed.
    pub(crate) const fn is_check_failing(&self) -> bool {
        matches!(self.last_check, Some(HealthVerdict::Failing))
    }

    /// Whether the health check could not run, and there has been no verdict since.
    pub(crate) const fn is_health_unknown(&self) -> bool {
        matches!(self.last_check, Some(HealthVerdict::Unknown(_)))
    }

    /// Says why the run has not passed its health check.
    pub(super) fn health_wait_reason(&self) -> Option<String> {
        match self.last_check.as_ref()? {
            HealthVerdict::Starting(reason) => Some(format!("waiting for its health check: {reason}")),
            HealthVerdict::Unhealthy(reason) => Some(format!("unhealthy: {reason}")),
            HealthVerdict::Unknown(reason) => {
                Some(format!("the task is not monitored because its health check cannot run: {reason}"))
            }
            HealthVerdict::Healthy | HealthVerdict::Failing => None,
        }
    }
}

impl Process {
    /// Returns the specification of the current run if its health should be checked now.
    pub(crate) fn spec_to_check(&self) -> Option<&TaskSpec> {
        let run = self.run.as_ref().filter(|run| run.is_confirmed && run.started.is_some())?;
        let is_paused_or_stopping = run.spec.paused || run.pending_stop.is_some() || run.cause.is_some();
        if run.spec.settings.health.is_some() && !is_paused_or_stopping { Some(&run.spec) } else { None }
    }

    /// Applies a health verdict to the current run. An unhealthy run is stopped as failed, except that of a project,
    /// where the check does not say which service has failed.
    pub(super) fn apply_verdict(&mut self, verdict: HealthVerdict, trial: Option<Trial>, now: u64) {
        if self.spec_to_check().is_none() {
            return;
        }
        let Some(run) = &mut self.run else { return };
        let health = &mut self.history.health;
        run.last_check = Some(verdict.clone());
        match verdict {
            HealthVerdict::Starting(_) | HealthVerdict::Failing | HealthVerdict::Unknown(_) => {}
            HealthVerdict::Healthy => {
                run.passed = true;
                health.reason = None;
            }
            HealthVerdict::Unhealthy(reason) if run.project.is_some() && trial.is_none() => {
                run.passed = false;
                // Every further check repeats the verdict, and each new reason would be an entry in the cluster's log.
                if let Some(first) = &health.reason {
                    run.last_check = Some(HealthVerdict::Unhealthy(first.to_string()));
                } else {
                    health.reason = Some(reason.clone().into());
                    health.failures = health.failures.saturating_add(1);
                    self.history.evidence.failure = Some((Cause::Unhealthy, reason));
                }
            }
            HealthVerdict::Unhealthy(reason) => {
                run.fail(format!("unhealthy: {reason}"), now);
                health.reason = Some(reason.into());
                health.failures = health.failures.saturating_add(1);
            }
        }
    }
}
