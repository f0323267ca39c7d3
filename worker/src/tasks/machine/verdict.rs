//! Judges whether the task works. The local rollback, the window and the cluster all go by this verdict.

use super::{Run, TaskMachine, Waiting};
use longshore_wire::data::is_default;
use longshore_wire::deployment::{LOCAL_TIME_ZONE, ServiceFailure, UNKNOWN_TIME_ZONE_REASON};
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, Course, Verdict};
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
    pub(super) interruptions: u32,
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
        if let Some(run) = self.run.as_ref().filter(|run| run.failure.is_some() && !self.is_in_scheduled_run()) {
            let (cause, message) = self.stop_failure(run);
            let course = if history.failures >= CRASH_LOOP_FAILURES { Course::Persistent } else { Course::Retrying };
            return failed(cause, course, Some(&message));
        }
        match (history.result, &history.evidence.failure) {
            (Some(TaskState::Complete), None) => Verdict::Completed,
            (Some(TaskState::Complete), Some((cause, message))) if *cause != Cause::Exited => {
                failed(*cause, Course::Recovered, Some(message))
            }
            (Some(_), Some((cause, message))) => failed(*cause, Course::Persistent, Some(message)),
            (Some(_), None) => failed(Cause::Crashed, Course::Persistent, history.message.as_ref()),
            (None, _) => self.verdict_by_kind(),
        }
    }

    /// Returns the latest failure with its `course` since, or else whether the task has proved itself.
    pub(super) fn verdict_from_evidence(&self, course: Course) -> Verdict {
        let history = &self.history;
        match &history.evidence.failure {
            Some((cause, message)) => failed(*cause, course, Some(message)),
            // Release 0.5.0 has stored only the counts.
            None if history.health.failures > 0 => failed(Cause::Unhealthy, course, None),
            None if history.failures > 1 => failed(Cause::Crashed, course, history.message.as_ref()),
            None if self.is_healthy() => Verdict::Healthy,
            None => Verdict::Pending,
        }
    }

    /// Whether the run is ready, and this or an earlier run has been so for long enough.
    pub(super) fn is_healthy(&self) -> bool {
        let state = self.run.as_ref().filter(|run| !run.is_health_unknown()).map(Run::state);
        matches!(state, Some(TaskState::Running | TaskState::Paused)) && self.history.evidence.has_been_healthy
    }

    /// Returns why a missing input does not arrive by itself, if that is so.
    pub(super) fn input_failure(&self, missing: Waiting) -> Option<String> {
        match missing {
            Waiting::NewerData => self.history.data_conflict.clone(),
            Waiting::Secret => self.describe_missing_secret(&self.spec),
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
        let of_run = self
            .run
            .iter()
            .flat_map(|run| [run.render_error.clone(), run.limits_warning.clone(), run.project_impairment()]);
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
}

fn failed(cause: Cause, course: Course, message: Option<&String>) -> Verdict {
    Verdict::failed(cause, course, message.cloned().map(Into::into))
}
