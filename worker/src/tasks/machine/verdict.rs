//! Judges whether the task works. The local rollback, the window and the cluster all go by this verdict.

use super::adoption::Progress;
use super::{Run, StopReason, TaskMachine, Waiting};
use crate::tasks::process::lifecycle::{RunOutcome, StopCause};
use longshore_wire::data::is_default;
use longshore_wire::deployment::{LOCAL_TIME_ZONE, ServiceFailure, UNKNOWN_TIME_ZONE_REASON};
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, Course, Lifetime, STABLE_RUN_MS, Verdict};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What the runs of an attempt have shown. It is stored in `task.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Evidence {
    /// Whether a run has been ready for long enough.
    pub(super) has_been_healthy: bool,
    /// The latest failure, with its message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) failure: Option<(Cause, String)>,
    /// The latest failure of a project's service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) service_failure: Option<ServiceFailure>,
    /// How often the machine or the worker has gone down before any run was healthy.
    #[serde(skip_serializing_if = "is_default")]
    interruptions: u32,
    /// How many failures of each service of the current run have been counted, so that a restarted worker skips them.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) service_failures: BTreeMap<String, u32>,
    /// The same for all services together, under a guard of release 0.6.0.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) service_crashes: u32,
}

impl TaskMachine {
    pub(super) fn verdict(&self) -> Verdict {
        let history = &self.history;
        let failed =
            |cause, course, message: Option<&String>| Verdict::failed(cause, course, message.cloned().map(Into::into));
        if self.is_left_down() {
            return failed(Cause::Crashed, Course::Persistent, self.input_failure(Waiting::Preparation).as_ref());
        }
        if let (None, None, Some(missing)) = (&self.run, history.result, self.missing_input())
            && missing != Waiting::Resend
        {
            let cause = if missing == Waiting::NewerData { Cause::NewerData } else { Cause::Unprepared };
            return self
                .input_failure(missing)
                .map_or(Verdict::Pending, |it| failed(cause, Course::Persistent, Some(&it)));
        }
        if let Some(run) = self.run.as_ref().filter(|run| run.failure.is_some() && run.spec.settings.schedule.is_none())
        {
            let (cause, message) = self.stop_failure(run);
            let course = if history.failures >= CRASH_LOOP_FAILURES { Course::Persistent } else { Course::Retrying };
            return failed(cause, course, Some(&message));
        }
        let state = self.run.as_ref().filter(|run| !run.is_health_unknown()).map(Run::state);
        let is_ready = matches!(state, Some(TaskState::Running | TaskState::Paused));
        // Under the policy `always`, a process that works may end itself often.
        let ends_itself =
            history.evidence.has_been_healthy && matches!(history.evidence.failure, Some((Cause::Exited, _)));
        let of_project = self.run.as_ref().and_then(|run| run.project_course(history.health.reason.is_some()));
        let course = match history.failures {
            _ if let Some(course) = of_project => course,
            CRASH_LOOP_FAILURES.. if !ends_itself => Course::Persistent,
            0 => Course::Recovered,
            1 if is_ready && history.evidence.has_been_healthy => Course::Recovered,
            _ => Course::Retrying,
        };
        match (history.result, &history.evidence.failure) {
            (Some(TaskState::Complete), None) => Verdict::Completed,
            (Some(TaskState::Complete), Some((cause, message))) if *cause != Cause::Exited => {
                failed(*cause, Course::Recovered, Some(message))
            }
            (Some(_), Some((cause, message))) => failed(*cause, Course::Persistent, Some(message)),
            (Some(_), None) => failed(Cause::Crashed, Course::Persistent, history.message.as_ref()),
            (None, _) if self.spec.settings.schedule.is_some() => self.schedule_verdict(),
            (None, Some((cause, message))) => failed(*cause, course, Some(message)),
            // Release 0.5.0 has stored only the counts.
            (None, None) if history.health.failures > 0 => failed(Cause::Unhealthy, course, None),
            (None, None) if history.failures > 1 => failed(Cause::Crashed, course, history.message.as_ref()),
            (None, None) if is_ready && history.evidence.has_been_healthy => Verdict::Healthy,
            (None, None) => Verdict::Pending,
        }
    }

    /// Returns why a missing input does not arrive by itself, if that is so.
    pub(super) fn input_failure(&self, missing: Waiting) -> Option<String> {
        match missing {
            Waiting::NewerData => self.history.data_conflict.clone(),
            Waiting::Secret => super::missing_secret(&self.spec),
            Waiting::Archive => self.observed.download_failure.clone(),
            Waiting::Preparation if self.is_hand_run() => {
                let staged = self.staged()?;
                staged.trial_failure.clone().or_else(|| staged.preparation.failure.clone())
            }
            Waiting::Preparation => self.deployment.preparation.failure.clone(),
            _ => None,
        }
    }

    /// Says how the task differs from its specification, without having failed.
    pub(super) fn impairment(&self) -> Option<String> {
        let of_run = self.run.iter().flat_map(|run| {
            let of_project = run.project.as_ref().and_then(|project| project.impairment.clone());
            [run.render_error.clone(), run.limits_warning.clone(), of_project]
        });
        let parts: Vec<String> =
            of_run.chain([self.hung_run_warning(), self.clock_warning(), self.time_zone_warning()]).flatten().collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    fn time_zone_warning(&self) -> Option<String> {
        let uses_local_zone =
            self.spec.settings.schedule.as_ref().is_some_and(|schedule| schedule.time_zone == LOCAL_TIME_ZONE)
                || self.window().is_some_and(|window| window.time_zone == LOCAL_TIME_ZONE);
        (uses_local_zone && !self.observed.time_zone.is_known()).then(|| UNKNOWN_TIME_ZONE_REASON.to_owned())
    }

    /// Without a timeout, a run that hangs holds back all later runs and every change.
    fn hung_run_warning(&self) -> Option<String> {
        let schedule = self.run.as_ref()?.spec.settings.schedule.as_ref()?;
        let reason =
            "its run keeps skipping ticks, and may hang; end it with `task restart`, and set `schedule.timeout`";
        (schedule.timeout_ms.is_none() && self.calendar.as_ref()?.seems_hung()).then(|| reason.to_owned())
    }

    /// A scheduled task has no readiness to test, so it is healthy unless its last run has failed.
    fn schedule_verdict(&self) -> Verdict {
        let started = self.deployment.started_revision;
        let last_run = self.calendar.as_ref().and_then(|calendar| calendar.last_result());
        match last_run.filter(|run| run.revision >= started && run.failure.is_some()) {
            Some(run) => Verdict::failed(Cause::RunFailed, Course::Retrying, run.failure.clone()),
            None if self.history.failures > 0 => Verdict::Pending,
            None => Verdict::Healthy,
        }
    }

    /// Judges a run of an unscheduled task whose outcome has just been recorded. Returns whether it has failed.
    pub(super) fn judge_run(&mut self, run: &Run, outcome: &RunOutcome, now: u64) -> bool {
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
    fn stop_failure(&self, run: &Run) -> (Cause, String) {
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
