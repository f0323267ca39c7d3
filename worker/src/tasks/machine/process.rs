//! What the end of a process means for a service or a job: a restart, a final state or a local rollback. A project's
//! launcher is such a process too.

use super::adoption::Progress;
use super::{Run, StopReason, TaskMachine};
use crate::tasks::process::lifecycle::{RunOutcome, StopCause};
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, Course, Lifetime, STABLE_RUN_MS};

impl TaskMachine {
    /// Returns how the process has fared since its latest failure.
    pub(super) fn process_course(&self) -> Course {
        let evidence = &self.history.evidence;
        // Under the policy `always`, a process that works may end itself often.
        let ends_itself = evidence.has_been_healthy && matches!(evidence.failure, Some((Cause::Exited, _)));
        match self.history.failures {
            CRASH_LOOP_FAILURES.. if !ends_itself => Course::Persistent,
            0 => Course::Recovered,
            1 if self.is_healthy() => Course::Recovered,
            _ => Course::Retrying,
        }
    }

    /// An exit code without a restart tells the rollout that events were lost during the replacement.
    pub(super) fn finish_replaced_run(&mut self, run: &Run, outcome: &RunOutcome) {
        let &RunOutcome::Exited { code, .. } = outcome else { return };
        if run.has_failed_to_drain(code) {
            (self.history.exit_code, self.history.losses) = (code, run.losses);
        }
        if self.history.exit_code.is_some() {
            let message = self.with_warnings(None, &self.delivery_status(TaskState::Pending));
            self.history.evidence.failure = Some((Cause::Undrained, message.unwrap_or_default()));
        }
    }

    pub(super) fn finish_process(&mut self, run: &Run, outcome: RunOutcome, policy: RestartPolicy, now: u64) {
        let failures = self.history.failures;
        self.record_outcome(run, outcome.clone(), policy, now);
        if self.stop_requested {
            return;
        }
        if run.is_interrupted(&outcome) {
            // Otherwise a few power cuts would look like a crash loop, which ignores the window.
            self.history.failures = self.history.failures.min(failures);
        }
        if !self.judge_run(run, &outcome, now) {
            if self.history.result == Some(TaskState::Complete) {
                self.mark_good();
            }
        } else if self.pending_trial().is_some() {
            let exit_code = if let RunOutcome::Exited { code, .. } = outcome { code } else { None };
            let message = self.history.evidence.failure.take().map(|(_, message)| message);
            self.roll_back(run.failure.clone().or(message).unwrap_or_default(), exit_code, now);
        } else if run.spec.secrets != self.spec.secrets && run.kind().may_repeat() && self.has_inputs(&self.spec) {
            // The process has exited before it could be restarted for the new values.
            self.reset_history();
        }
    }

    /// Records the outcome of a finished run, and applies the restart policy.
    fn record_outcome(&mut self, run: &Run, outcome: RunOutcome, policy: RestartPolicy, now: u64) {
        let history = &mut self.history;
        history.losses = history.losses.saturating_add(run.losses);
        let (code, cause, description) = match outcome {
            RunOutcome::NotStarted { reason, permanent: true } => {
                return history.finish(TaskState::Failed, Some(reason));
            }
            // Retry under every restart policy: the task never ran, so it cannot run twice.
            RunOutcome::NotStarted { reason, .. } => {
                history.is_restart = true;
                return history.schedule_restart(&reason, now);
            }
            RunOutcome::Exited { code, cause, description } => (code, cause, description),
        };
        if matches!(run.stop_reason(), Some(StopReason::Partitions | StopReason::Labels)) {
            history.message = None;
            return;
        }
        history.exit_code = code;
        history.is_restart = true;
        if let Some(reason) = &run.failure {
            return match policy {
                RestartPolicy::Never => history.finish(TaskState::Failed, Some(reason.clone())),
                RestartPolicy::OnFailure | RestartPolicy::Always => history.schedule_restart(reason, now),
            };
        }
        let is_stopped = cause.is_some() || run.stop_reason().is_some();
        match policy {
            _ if cause == Some(StopCause::Lease) => history.message = Some(description),
            RestartPolicy::Never if is_stopped => {
                history.finish(
                    TaskState::Stopped,
                    Some(
                        "stopped because the worker shut down; not restarted because the restart policy is 'never'"
                            .into(),
                    ),
                );
            }
            _ if is_stopped => history.message = Some(description),
            RestartPolicy::OnFailure | RestartPolicy::Never if code == Some(0) && history.losses.dropped == 0 => {
                history.last_update = Some(run.held.values().copied().max().unwrap_or(0));
                history.finish(TaskState::Complete, None);
            }
            RestartPolicy::OnFailure if run.has_finished(code) => history.finish(TaskState::Failed, Some(description)),
            RestartPolicy::Never => history.finish(TaskState::Failed, Some(description)),
            RestartPolicy::OnFailure | RestartPolicy::Always => history.schedule_restart(&description, now),
        }
    }

    /// Judges a run whose outcome has just been recorded. Returns whether it has failed.
    fn judge_run(&mut self, run: &Run, outcome: &RunOutcome, now: u64) -> bool {
        let has_been_healthy = self.history.evidence.has_been_healthy;
        let failure = match (outcome, self.history.result) {
            _ if run.failure.is_some() => self.stop_failure(run),
            (RunOutcome::Exited { description, .. }, Some(TaskState::Complete)) => {
                if !Lifetime::of(&self.spec.settings, self.spec.long_running).must_keep_running(has_been_healthy) {
                    return false;
                }
                (Cause::Exited, description.clone())
            }
            _ if run.is_interrupted(outcome) => {
                if has_been_healthy
                    || self.deployment.adoption == Some(Progress::Copying)
                    || !run.was_shut_down(outcome)
                {
                    return false;
                }
                let count = self.history.evidence.interruptions.saturating_add(1);
                self.history.evidence.interruptions = count;
                if count < CRASH_LOOP_FAILURES {
                    return false;
                }
                self.history.failures = self.history.failures.max(count);
                (
                    Cause::Interrupted,
                    format!("the machine or its worker went down {count} times before the task was healthy"),
                )
            }
            // Under the policy `always`, a process may end itself from time to time.
            (RunOutcome::Exited { code: Some(0), .. }, None) if has_been_healthy && run.age(now) >= STABLE_RUN_MS => {
                return false;
            }
            (RunOutcome::Exited { code: Some(0), description, .. }, None) => (Cause::Exited, description.clone()),
            (RunOutcome::Exited { description, .. }, _) => (Cause::Crashed, description.clone()),
            (RunOutcome::NotStarted { reason, .. }, _) => (Cause::Unprepared, reason.clone()),
        };
        self.history.evidence.failure = Some(failure);
        true
    }

    /// Why the worker has stopped a run as failed.
    pub(super) fn stop_failure(&self, run: &Run) -> (Cause, String) {
        match &self.history.health.reason {
            Some(reason) => (Cause::Unhealthy, reason.to_string()),
            None => (Cause::Crashed, run.failure.clone().unwrap_or_default()),
        }
    }
}

impl Run {
    /// Whether the run has ended for a reason that says nothing about its specification, such as a reboot.
    pub(super) fn is_interrupted(&self, outcome: &RunOutcome) -> bool {
        match (self.stop_reason(), outcome) {
            (Some(reason), _) => reason != StopReason::Failure,
            (None, RunOutcome::NotStarted { .. }) => self.cause.is_some(),
            (None, RunOutcome::Exited { code, cause, .. }) => cause.is_some() || (code.is_none() && !self.is_confirmed),
        }
    }

    /// Whether an interrupted run has ended with its machine or its worker.
    fn was_shut_down(&self, outcome: &RunOutcome) -> bool {
        let has_lost_lease = matches!(outcome, RunOutcome::Exited { cause: Some(StopCause::Lease), .. });
        !has_lost_lease && matches!(self.stop_reason(), None | Some(StopReason::Stop))
    }
}
