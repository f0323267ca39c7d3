//! What the end of a run means for a service or a job: a restart after a delay, or a final state, and whether it failed.

use super::{EventLosses, Run, StopReason};
use crate::tasks::process::lifecycle::{RunOutcome, StopCause, backoff_ms};
use longshore_wire::data::is_default;
use longshore_wire::deployment::ServiceFailure;
use longshore_wire::health::HealthStatus;
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, Lifetime, STABLE_RUN_MS};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The accumulated results of the runs of one revision. It is stored in `task.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RunHistory {
    /// The final state. Once it is set, the task does not start again.
    pub(super) result: Option<TaskState>,
    /// For a completed task: the number of the specification update that assigned its newest partition. Partitions
    /// assigned by later updates were not processed.
    pub(super) last_update: Option<u64>,
    /// The number of times that this revision has been restarted.
    pub(super) restarts: u32,
    /// Whether the next start counts as a restart.
    pub(super) is_restart: bool,
    /// The number of consecutive failures, which determines the backoff.
    pub(super) failures: u32,
    /// The exit code of the last run, if it is known.
    pub(super) exit_code: Option<i32>,
    /// The status message for users, such as the reason for the last exit.
    pub(super) message: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) health: HealthStatus,
    /// The total numbers of dropped and invalid events in the finished runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) losses: EventLosses,
    /// The current restart delay.
    #[serde(skip)]
    pub(super) backoff_ms: u64,
    /// When the restart delay expires, in boot-clock milliseconds.
    #[serde(skip)]
    pub(super) next_start: u64,
    /// Whether the task's secrets file is corrupt. See [`super::Process::await_resend`].
    #[serde(skip)]
    pub(super) awaits_resend: bool,
    /// Why the task must not start on its data. See [`super::TaskMachine::admit_run`].
    #[serde(skip)]
    pub(super) data_conflict: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) evidence: Evidence,
}

/// What the runs of an attempt have shown. It is stored in `task.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Evidence {
    /// Whether a run has been ready for long enough.
    pub(super) has_been_healthy: bool,
    /// Whether a run of this or an earlier attempt has behaved like a server. See [`EndedRun::has_lasted`].
    #[serde(skip_serializing_if = "is_default")]
    pub(super) has_kept_running: bool,
    /// The exit code of each service of a project that has ended, and must not run again in this attempt.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) final_exits: BTreeMap<String, i32>,
    /// The latest failure, with its message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) failure: Option<(Cause, String)>,
    /// The latest failure of a project's service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) service_failure: Option<ServiceFailure>,
    /// How often the machine or the worker has gone down before any run was healthy.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) interruptions: u32,
    /// How many failures of each service of the current run have been counted, so that a restarted worker skips them.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) service_failures: BTreeMap<String, u32>,
    /// The same for all services together, under a guard of release 0.6.0.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) service_crashes: u32,
}

/// A run of which no process is left.
pub(super) struct EndedRun {
    pub(super) run: Run,
    pub(super) outcome: RunOutcome,
    /// Whether the task has started anew, so that the outcome is not part of the history.
    pub(super) is_replaced: bool,
    pub(super) ended_at: u64,
}

impl EndedRun {
    pub(super) const fn exit_code(&self) -> Option<i32> {
        if let RunOutcome::Exited { code, .. } = self.outcome { code } else { None }
    }

    /// Whether the run has ended for a reason that says nothing about its specification, such as a reboot.
    pub(super) fn is_interrupted(&self) -> bool {
        match (self.run.stop_reason(), &self.outcome) {
            (Some(reason), _) => reason != StopReason::Failure,
            (None, RunOutcome::NotStarted { .. }) => self.run.cause.is_some(),
            (None, RunOutcome::Exited { code, cause, .. }) => {
                cause.is_some() || (code.is_none() && !self.run.is_confirmed)
            }
        }
    }

    /// Whether it has run for a minute, or until a power cut, after which its age is unknown.
    pub(super) const fn has_lasted(&self) -> bool {
        self.run.age(self.ended_at) >= STABLE_RUN_MS || (self.exit_code().is_none() && !self.run.is_confirmed)
    }

    /// Whether an interrupted run has ended with its machine or its worker.
    fn was_shut_down(&self) -> bool {
        let has_lost_lease = matches!(self.outcome, RunOutcome::Exited { cause: Some(StopCause::Lease), .. });
        !has_lost_lease && matches!(self.run.stop_reason(), None | Some(StopReason::Stop))
    }
}

impl RunHistory {
    pub(super) fn begin_run(&mut self) {
        self.restarts = self.restarts.saturating_add(std::mem::take(&mut self.is_restart).into());
        self.evidence.service_crashes = 0;
        self.evidence.service_failures.clear();
    }

    /// Sets the task's final state, after which it does not start again.
    pub(super) fn finish(&mut self, result: TaskState, message: Option<String>) {
        self.result = Some(result);
        self.message = message;
    }

    /// Schedules a restart with exponential backoff.
    pub(super) fn schedule_restart(&mut self, reason: &str, now: u64) {
        let backoff_ms = backoff_ms(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.message = Some(reason.to_owned());
        self.backoff_ms = backoff_ms;
        self.next_start = now + backoff_ms;
    }

    /// Records the outcome of a run, and applies the restart policy: that of a job is `Never`.
    pub(super) fn record(&mut self, ended: &EndedRun, policy: RestartPolicy) {
        let (run, now) = (&ended.run, ended.ended_at);
        self.losses = self.losses.saturating_add(run.losses);
        let (code, cause, description) = match ended.outcome.clone() {
            RunOutcome::NotStarted { reason, permanent: true } => return self.finish(TaskState::Failed, Some(reason)),
            // Retry under every restart policy: the task never ran, so it cannot run twice.
            RunOutcome::NotStarted { reason, .. } => {
                self.is_restart = true;
                return self.schedule_restart(&reason, now);
            }
            RunOutcome::Exited { code, cause, description } => (code, cause, description),
        };
        if matches!(run.stop_reason(), Some(StopReason::Partitions | StopReason::Labels)) {
            self.message = None;
            return;
        }
        self.exit_code = code;
        self.is_restart = true;
        let is_stopped = cause.is_some() || run.stop_reason().is_some();
        match (policy, &run.failure) {
            (RestartPolicy::Never, Some(reason)) => self.finish(TaskState::Failed, Some(reason.clone())),
            (_, Some(reason)) => self.schedule_restart(reason, now),
            (RestartPolicy::Never, _) if is_stopped && cause != Some(StopCause::Lease) => {
                let reason =
                    "stopped because the worker shut down; not restarted because the restart policy is 'never'";
                self.finish(TaskState::Stopped, Some(reason.to_owned()));
            }
            _ if is_stopped => self.message = Some(description),
            (RestartPolicy::OnFailure | RestartPolicy::Never, _) if code == Some(0) && self.losses.dropped == 0 => {
                self.last_update = Some(run.held.values().copied().max().unwrap_or(0));
                self.finish(TaskState::Complete, None);
            }
            (RestartPolicy::OnFailure, _) if run.has_finished(code) => {
                self.finish(TaskState::Failed, Some(description))
            }
            (RestartPolicy::Never, _) => self.finish(TaskState::Failed, Some(description)),
            (RestartPolicy::OnFailure | RestartPolicy::Always, _) => self.schedule_restart(&description, now),
        }
    }

    /// Judges a run whose outcome has just been recorded. Returns whether it has failed.
    pub(super) fn judge(&mut self, ended: &EndedRun, lifetime: Lifetime) -> bool {
        let has_been_healthy = self.evidence.has_been_healthy;
        let was_stable = has_been_healthy && ended.run.age(ended.ended_at) >= STABLE_RUN_MS;
        let failure = match (&ended.outcome, self.result) {
            _ if ended.run.failure.is_some() => self.stop_failure(&ended.run),
            (RunOutcome::Exited { description, .. }, Some(TaskState::Complete)) => {
                if !lifetime.must_keep_running(has_been_healthy) {
                    return false;
                }
                (Cause::Exited, description.clone())
            }
            _ if ended.is_interrupted() => {
                if has_been_healthy || !ended.was_shut_down() {
                    return false;
                }
                let count = self.evidence.interruptions.saturating_add(1);
                self.evidence.interruptions = count;
                if count < CRASH_LOOP_FAILURES {
                    return false;
                }
                self.failures = self.failures.max(count);
                let message = format!("the machine or its worker went down {count} times before the task was healthy");
                (Cause::Interrupted, message)
            }
            // Under the policy `always`, a process may end itself from time to time.
            (RunOutcome::Exited { code: Some(0), .. }, None) if was_stable => return false,
            (RunOutcome::Exited { code: Some(0), description, .. }, None) => (Cause::Exited, description.clone()),
            (RunOutcome::Exited { description, .. }, _) => (Cause::Crashed, description.clone()),
            (RunOutcome::NotStarted { reason, .. }, _) => (Cause::Unprepared, reason.clone()),
        };
        self.evidence.failure = Some(failure);
        true
    }

    /// Why the worker has stopped a run as failed.
    pub(super) fn stop_failure(&self, run: &Run) -> (Cause, String) {
        match &self.health.reason {
            Some(reason) => (Cause::Unhealthy, reason.to_string()),
            None => (Cause::Crashed, run.failure.clone().unwrap_or_default()),
        }
    }
}
