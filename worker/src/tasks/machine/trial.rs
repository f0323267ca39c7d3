//! The last good specification, the trial of the active one, and the local rollback.

use super::deployment::{Staged, copy_assignment};
use super::preparation::Preparation;
use super::{Kind, TaskMachine, adoption};
use longshore_wire::deployment::{MIN_READY_TIME_MS, Trial};
use longshore_wire::task::{TaskSpec, TaskState};
use std::time::Duration;

/// The timers of the current run. They start again after a pause or a restart of the worker.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RunTimers {
    /// Since when the run has been waiting to become ready under a rollback deadline, in boot-clock milliseconds.
    waiting_since: Option<u64>,
    /// Since when the run has been ready, in boot-clock milliseconds.
    ready_since: Option<u64>,
}

impl TaskMachine {
    /// Returns the trial that the active specification has yet to pass, provided that the last good one could start.
    pub(super) fn pending_trial(&self) -> Option<Trial> {
        let state = &self.deployment;
        if self.is_adopting() {
            return Some(state.trial.unwrap_or(adoption::DEFAULT_TRIAL));
        }
        let last_good = state.last_good.as_ref()?;
        if last_good.is_same_workload(&self.spec) || !self.has_inputs(last_good) { None } else { state.own_trial() }
    }

    fn min_ready_ms(&self) -> u64 {
        self.deployment.min_ready_ms.unwrap_or(MIN_READY_TIME_MS)
    }

    /// Records that the active specification works.
    pub(super) fn mark_good(&mut self) {
        if self.is_adopting() {
            self.end_adoption();
        }
        let state = &mut self.deployment;
        if !can_return_to(&self.spec) || self.history.result == Some(TaskState::Complete) {
            state.last_good = None;
        } else if state
            .last_good
            .as_ref()
            .is_none_or(|good| good.version != self.spec.version || !good.is_same_workload(&self.spec))
        {
            state.last_good = Some(TaskSpec { revision: state.requested_revision, ..self.spec.clone() });
        }
    }

    /// Updates the run's timers. Marks the active specification as good once it has been ready for long enough, and
    /// fails a run that misses the deadline of its trial.
    pub(super) fn advance_trial(&mut self, now: u64) {
        let trial = self.pending_trial();
        // The task has failed for good while the last good specification still lacked its archive or a secret.
        if trial.is_some()
            && self.run.is_none()
            && self.is_finished()
            && let Some((_, message)) = self.history.evidence.failure.take()
        {
            return self.roll_back(message, self.history.exit_code, now);
        }
        let min_ready_ms = self.min_ready_ms();
        let (state, Some(run)) = (&mut self.deployment, &mut self.run) else { return };
        let previous = std::mem::take(&mut state.timers);
        match run.state() {
            TaskState::Running if run.is_confirmed && !run.is_orphan() && !run.has_service_in_trouble() => {
                let ready_since = previous.ready_since.unwrap_or(now);
                state.timers.ready_since = Some(ready_since);
                state.has_been_ready = true;
                // After a failed check, the next ones decide: either one passes, or the run becomes unhealthy.
                if now >= ready_since.saturating_add(min_ready_ms) && !run.is_check_failing() {
                    self.history.evidence.has_been_healthy = true;
                    if now >= run.stable_at() {
                        self.history.failures = 0;
                    }
                    self.mark_good();
                }
            }
            // The copy of an adoption takes as long as it takes.
            TaskState::Starting if run.adoption_change().is_none() => {
                let Some(Trial { deadline_ms, .. }) = trial else { return };
                let waiting_since = previous.waiting_since.unwrap_or(now);
                state.timers.waiting_since = Some(waiting_since);
                if now >= waiting_since.saturating_add(deadline_ms) {
                    let deadline = humantime::format_duration(Duration::from_millis(deadline_ms));
                    run.fail(format!("not ready within {deadline}"), now);
                }
            }
            _ => {}
        }
    }

    /// Returns when [`TaskMachine::advance_trial`], last called at `now`, must be called again.
    pub(super) fn trial_deadline(&self, now: u64) -> Option<u64> {
        let RunTimers { waiting_since, ready_since } = self.deployment.timers;
        let fails_at =
            waiting_since.zip(self.pending_trial()).map(|(since, trial)| since.saturating_add(trial.deadline_ms));
        let passes_at = ready_since.map(|since| since.saturating_add(self.min_ready_ms()));
        let stable_at = self.run.as_ref()?.stable_at();
        let stable_at = (self.history.failures > 0).then_some(stable_at);
        [fails_at, passes_at, stable_at].into_iter().flatten().filter(|time| *time > now).min()
    }

    /// Returns to the last good specification after the active one has failed its trial.
    pub(super) fn roll_back(&mut self, reason: String, exit_code: Option<i32>, now: u64) {
        let state = &mut self.deployment;
        let Some(mut last_good) = state.last_good.clone() else { return };
        let staged = state.staged.get_or_insert_with(|| Staged::new(self.spec.clone(), state.trial));
        // If another specification has been staged during the trial, that one still gets its turn.
        if staged.spec.is_same_workload(&self.spec) {
            staged.trial_failure = Some(reason);
            staged.trial_exit_code = exit_code;
            staged.preparation = Preparation::default();
        }
        state.has_been_ready = true;
        let requested_revision = last_good.revision;
        copy_assignment(&self.spec, &mut last_good);
        // This rollback is a later choice than that of the failed version, on whose data the last good one starts.
        last_good.data.chosen_revision = last_good.data.chosen_revision.max(self.spec.data.chosen_revision + 1);
        self.activate(last_good, now);
        self.deployment.requested_revision = requested_revision;
    }
}

/// A job or a leased task is never returned to, because that could repeat its work.
pub(super) fn can_return_to(spec: &TaskSpec) -> bool {
    Kind::of(spec).may_repeat() && !spec.exclusive
}
