//! A task's process: its current run, its lease and its restarts. This is all the state of a service or a job, and it
//! gives their verdict. A project's launcher and a scheduled run are such processes too.

use super::history::{EndedRun, RunHistory};
use super::run::StopReason;
use super::specs::copy_assignment;
use super::trial::TrialTimer;
use super::{Kind, Run};
use crate::tasks::process::lifecycle::{Lease, RunOutcome};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{TaskSpec, TaskState};
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, Course, Verdict};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Debug, Clone, Default)]
pub(crate) struct Process {
    pub(super) run: Option<Run>,
    pub(super) history: RunHistory,
    /// The revision at which `history` was last reset.
    pub(super) started_revision: u64,
    /// Set while the current run is stopping so that the task can start anew.
    pub(super) restart: Option<RestartReason>,
    /// Whether the owner has sent a stop command, so that the task is leaving this worker.
    pub(crate) stop_requested: bool,
    pub(super) timer: TrialTimer,
    /// The latest lease for the active revision. It is not stored, so a restarted worker must request a new one.
    pub(super) lease: Option<Lease>,
}

/// Why a task is started anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RestartReason {
    /// The active specification has changed, or an operator has requested a restart.
    Deployment,
    /// Only secret values or labels have changed.
    Secrets,
}

impl Process {
    /// Whether the task will start no further run.
    pub(crate) const fn is_finished(&self) -> bool {
        self.stop_requested || self.history.result.is_some()
    }

    /// Returns the current run, unless the task starts anew after it, so that its outcome is not part of the history.
    pub(crate) fn lasting_run(&self) -> Option<&Run> {
        self.run.as_ref().filter(|run| self.restart.is_none() && !run.is_orphan())
    }

    /// Whether the current run, which is not stopping for a restart yet, lacks the active specification's secret
    /// values, or is that of an orphan.
    pub(super) fn is_outdated(&self, active: &TaskSpec) -> bool {
        let is_outdated = |run: &Run| run.is_orphan() || run.spec.secrets != active.secrets;
        self.restart.is_none() && self.run.as_ref().is_some_and(is_outdated)
    }

    /// Whether this worker process has asked the current run to stop, for another reason than a failure.
    pub(crate) fn is_stopping_cleanly(&self) -> bool {
        let run = self.run.as_ref().filter(|run| run.is_confirmed);
        run.and_then(Run::stop_reason).is_some_and(|reason| reason != StopReason::Failure)
    }

    /// Applies the fields of a new specification that take effect immediately to the current run.
    pub(super) fn update_assignment(&mut self, desired: &TaskSpec) {
        if self.lasting_run().is_some()
            && let Some(run) = &mut self.run
        {
            let revision = run.spec.revision;
            copy_assignment(desired, &mut run.spec);
            run.spec.revision = revision;
        }
    }

    /// Applies a stop command: the task must exit within `grace` milliseconds, and is then removed.
    pub(crate) fn stop(&mut self, grace: u64, now: u64) {
        self.stop_requested = true;
        self.interrupt(grace, now);
    }

    /// Stops the current run within `grace` milliseconds for a worker shutdown. The task restarts with the worker.
    pub(crate) fn interrupt(&mut self, grace: u64, now: u64) {
        if let Some(run) = &mut self.run {
            run.stop(grace, now);
        }
    }

    /// Stops the current run as failed, unless it is already being stopped.
    pub(crate) fn fail_run(&mut self, reason: String, now: u64) {
        if let Some(run) = self.run.as_mut().filter(|run| run.stop_reason().is_none()) {
            run.fail(reason, now);
        }
    }

    /// Starts the active specification anew, with an empty history, as soon as the current run has ended.
    pub(super) fn restart(&mut self, reason: RestartReason, active: &TaskSpec, now: u64) {
        let Some(run) = &mut self.run else { return self.reset_history(active) };
        run.replace(StopReason::Revision, now);
        if self.restart != Some(RestartReason::Deployment) {
            self.restart = Some(reason);
        }
    }

    /// Makes the task report revision 0, so that the owner resends it with its secrets.
    pub(crate) const fn await_resend(&mut self) {
        self.history.awaits_resend = true;
    }

    /// Begins a new history at the active revision. No process may be running.
    pub(super) fn reset_history(&mut self, active: &TaskSpec) {
        let has_kept_running = self.history.evidence.has_kept_running;
        self.history = RunHistory::default();
        self.history.evidence.has_kept_running = has_kept_running;
        self.started_revision = active.revision;
        self.timer.min_ready_ms = self.timer.next_min_ready_ms;
    }

    /// Removes the current run, and completes the restart that has waited for its end.
    pub(super) fn end_run(&mut self, outcome: RunOutcome, active: &TaskSpec, now: u64) -> Option<EndedRun> {
        let is_replaced = self.lasting_run().is_none();
        let ended = EndedRun { run: self.run.take()?, outcome, is_replaced, ended_at: now };
        self.history.evidence.has_kept_running |= self.history.evidence.has_been_healthy && ended.has_lasted();
        if is_replaced {
            self.reset_history(active);
        }
        self.restart = None;
        self.timer.readiness = None;
        Some(ended)
    }

    /// Whether there is no lease that is fresh enough for a start. If half of the lease has elapsed, the process might
    /// have to stop as soon as it is ready.
    pub(super) fn lacks_lease(&self, now: u64) -> bool {
        self.lease.is_none_or(|Lease { requested_at, length }| requested_at + length.term_ms() / 2 <= now)
    }

    /// Returns the exit code of each service that the next run of a project must not start.
    pub(crate) const fn final_exits(&self) -> &BTreeMap<String, i32> {
        &self.history.evidence.final_exits
    }

    /// Returns the length of the task's latest lease.
    pub(crate) fn lease_length(&self) -> Option<LeaseLength> {
        self.lease.or_else(|| self.run.as_ref()?.lease).map(|lease| lease.length)
    }

    /// Returns the next time after `now` at which a restart delay or a series of failures ends, or the run's own
    /// deadline.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let Some(run) = &self.run else { return Some(self.history.next_start).filter(|time| *time > now) };
        let stable_at = (self.history.failures > 0 && run.stable_at() > now).then(|| run.stable_at());
        run.deadline().into_iter().chain(stable_at).min()
    }

    /// Returns the verdict if the task has ended, or its run is being stopped as failed. It holds for every kind.
    pub(super) fn final_verdict(&self) -> Option<Verdict> {
        let history = &self.history;
        if let Some(run) = self.run.as_ref().filter(|run| run.failure.is_some() && run.kind() != Kind::Scheduled) {
            let (cause, message) = history.stop_failure(run);
            let course = if history.failures >= CRASH_LOOP_FAILURES { Course::Persistent } else { Course::Retrying };
            return Some(failed(cause, course, Some(&message)));
        }
        Some(match (history.result?, &history.evidence.failure) {
            (TaskState::Complete, None) => Verdict::Completed,
            (TaskState::Complete, Some((cause, message))) if *cause != Cause::Exited => {
                failed(*cause, Course::Recovered, Some(message))
            }
            (_, Some((cause, message))) => failed(*cause, Course::Persistent, Some(message)),
            (_, None) => failed(Cause::Crashed, Course::Persistent, history.message.as_ref()),
        })
    }

    /// Judges a service or a job that has not ended.
    pub(super) fn verdict(&self) -> Verdict {
        let evidence = &self.history.evidence;
        // Under the policy `always`, a process that works may end itself often.
        let ends_itself = evidence.has_been_healthy && matches!(evidence.failure, Some((Cause::Exited, _)));
        self.verdict_with(match self.history.failures {
            CRASH_LOOP_FAILURES.. if !ends_itself => Course::Persistent,
            0 => Course::Recovered,
            1 if self.is_healthy() => Course::Recovered,
            _ => Course::Retrying,
        })
    }

    /// Returns the latest failure with its `course` since, or else whether the task has proved itself.
    pub(super) fn verdict_with(&self, course: Course) -> Verdict {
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
    fn is_healthy(&self) -> bool {
        let state = self.run.as_ref().filter(|run| !run.is_health_unknown()).map(Run::state);
        matches!(state, Some(TaskState::Running | TaskState::Paused)) && self.history.evidence.has_been_healthy
    }
}

pub(super) fn failed(cause: Cause, course: Course, message: Option<&String>) -> Verdict {
    Verdict::failed(cause, course, message.cloned().map(Into::into))
}
