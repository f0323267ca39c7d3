//! What the end of a run means for its task: a restart, a final state or a local rollback.

use super::trial::RunTimers;
use super::{Run, StopReason, TaskMachine};
use crate::tasks::process::lifecycle::{RunOutcome, StopCause};
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::verdict::Cause;

impl TaskMachine {
    /// Ends the current run once none of its processes is left.
    pub(crate) fn finish_run(&mut self, outcome: RunOutcome, now: u64) {
        let Some(run) = &self.run.take() else { return };
        self.total_losses.add_run(run);
        self.note_failing_services(run);
        let is_replaced = self.is_replaced(run);
        if is_replaced {
            self.reset_history();
        }
        let failures = self.history.failures;
        self.record_outcome(run, outcome.clone(), now);
        self.deployment.restart = None;
        self.deployment.timers = RunTimers::default();
        if is_replaced && self.history.exit_code.is_some() {
            let message = self.with_warnings(None, &self.delivery_status(TaskState::Pending));
            self.history.evidence.failure = Some((Cause::Undrained, message.unwrap_or_default()));
        }
        if is_replaced || self.stop_requested || run.spec.settings.schedule.is_some() {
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
        } else if run.spec.secrets != self.spec.secrets && !run.must_finish() && self.has_inputs(&self.spec) {
            // The process has exited before it could be restarted for the new values.
            self.reset_history();
        }
    }

    /// Records the outcome of a finished run, and applies the restart policy.
    fn record_outcome(&mut self, run: &Run, outcome: RunOutcome, now: u64) {
        if run.spec.settings.schedule.is_some() {
            return self.finish_scheduled_run(run, outcome, now);
        }
        let is_replaced = self.is_replaced(run);
        let policy = self.restart_policy_after(run, &outcome);
        let history = &mut self.history;
        if is_replaced {
            // An exit code without a restart tells the rollout that events were lost during the replacement.
            if let RunOutcome::Exited { code, .. } = outcome
                && run.has_failed_to_drain(code)
            {
                history.exit_code = code;
                history.losses = run.losses;
            }
            return;
        }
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
}
