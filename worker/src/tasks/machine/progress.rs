//! Describes the progress of a deployment in the task's status.

use super::deployment::{DeploymentState, RestartReason, Staged, missing_secret};
use super::preparation::Preparation;
use super::switch::Gate;
use super::{Run, TaskMachine};
use longshore_wire::deployment::{Change, DeploymentStatus, Phase};
use longshore_wire::task::{TaskSpec, TaskState};

impl TaskMachine {
    /// Builds the deployment's part of the status, if the latest command was a deployment.
    pub(super) fn deployment_status(&self, now: u64) -> Option<Box<DeploymentStatus>> {
        let state = self.deployment.as_deref()?;
        let version = match &self.run {
            Some(run) if run.is_orphan() || state.restart == Some(RestartReason::Deployment) => run.spec.version,
            _ => self.spec.version,
        };
        let verdict = self.verdict();
        Some(Box::new(DeploymentStatus {
            version,
            last_good_version: state.last_good.as_ref().map(|spec| spec.version).filter(|good| *good != version),
            started_revision: state.started_revision,
            secrets: self.run.as_ref().map_or(&self.spec, Run::spec).secrets.clone(),
            secrets_change: self.secrets_change(state),
            is_failing: verdict.is_persistent(),
            verdict: Some(verdict),
            impairment: self.impairment().map(Into::into),
            lacks_time_zone: !longshore_archive::is_local_time_zone_known(),
            data: None,
            data_note: self.run.as_ref().and_then(Run::data_note),
            change: self.change(state, now),
        }))
    }

    /// Returns the state and message of a task without a process, if its deployment keeps it from starting.
    pub(super) fn blocked_state(&self) -> Option<(TaskState, Option<String>)> {
        let state = self.deployment.as_ref()?;
        if let Some(reason) = self.history.data_conflict.clone().or_else(|| missing_secret(&self.spec)) {
            return Some((TaskState::Pending, Some(reason)));
        }
        if !state.observed.has_archive(&self.spec) {
            return Some((TaskState::Fetching, state.observed.download_failure.clone()));
        }
        self.is_unprepared_schedule().then(|| (TaskState::Pending, state.preparation.failure.clone()))
    }

    /// Returns the message for a task that has a final state while another specification is staged. Such a task is
    /// reported as pending, because the cluster would take the final state as the result of the staged specification.
    pub(super) fn superseded_result(&self, result: TaskState) -> Option<String> {
        let staged = self.staged().filter(|_| !self.stop_requested)?;
        let ending = match result {
            TaskState::Complete => "has completed",
            TaskState::Failed => "has failed",
            _ => "has stopped",
        };
        let reason = self.history.message.as_ref().map(|message| format!(" ({message})")).unwrap_or_default();
        let (active, desired) = (self.spec.version, staged.spec.version);
        Some(format!("the last run, of version {active}, {ending}{reason}; waiting to start version {desired}"))
    }

    /// Describes why the task does not run the desired specification, if it does not.
    fn change(&self, state: &DeploymentState, now: u64) -> Option<Change> {
        if state.restart == Some(RestartReason::Deployment) {
            return Some(Phase::Switching.into());
        }
        if let Some(staged) = &state.staged {
            return Some(self.staged_change(state, staged, now));
        }
        let is_waiting = match &self.run {
            Some(run) => run.is_orphan(),
            None => self.is_unprepared_schedule() || (!self.is_finished() && !state.observed.has_archive(&self.spec)),
        };
        let change = is_waiting.then(|| preparation_change(state, &self.spec, &state.preparation));
        change.or_else(|| self.run.as_ref()?.adoption_change())
    }

    /// Describes the progress of the desired specification that has not replaced the active one yet.
    fn staged_change(&self, state: &DeploymentState, staged: &Staged, now: u64) -> Change {
        if let Some(reason) = &staged.trial_failure {
            return Change { exit_code: staged.trial_exit_code, ..with_reason(Phase::RolledBack, reason.clone()) };
        }
        if let Some(reason) = self.staged_data_conflict() {
            return with_reason(Phase::PrepareFailed, reason);
        }
        if staged.preparation.prepared_at.is_none() {
            return preparation_change(state, &staged.spec, &staged.preparation);
        }
        let opens_ms = state.observed.window_state().and_then(|window| window.next_open_ms);
        match (self.closed_gate(now), &state.observed.window) {
            (Some(Gate::Window), Some(Err(reason))) => {
                with_reason(Phase::PrepareFailed, format!("this worker cannot evaluate the window: {reason}"))
            }
            (Some(Gate::Window), _) => Change { opens_ms, ..Phase::Staged.into() },
            (Some(Gate::Wave), _) => Change { opens_ms, ..Phase::Due.into() },
            (Some(Gate::ScheduledRun), _) => Phase::AfterRun.into(),
            // The next tick makes the switch.
            (None, _) => Phase::Preparing.into(),
        }
    }

    /// Describes why the current process has older secret values than the active specification, if it has.
    fn secrets_change(&self, state: &DeploymentState) -> Option<Change> {
        let run = self.run.as_ref()?;
        let is_outdated = |(name, version)| self.spec.secrets.get(name).is_some_and(|newest| newest != version);
        if state.restart == Some(RestartReason::Secrets) {
            Some(Phase::Switching.into())
        } else if !run.spec.secrets.iter().any(is_outdated) {
            None
        } else if state.restart.is_some() {
            Some(Phase::Switching.into())
        } else if run.must_finish() {
            Some(Phase::AfterRun.into())
        } else {
            Some(preparation_change(state, &self.spec, &state.preparation))
        }
    }
}

/// Describes the progress of a specification that is not prepared yet.
fn preparation_change(state: &DeploymentState, spec: &TaskSpec, preparation: &Preparation) -> Change {
    let observed = &state.observed;
    if !observed.has_archive(spec) {
        return match &observed.download_failure {
            Some(reason) => with_reason(Phase::PrepareFailed, reason.clone()),
            None => Change { download: observed.progress.map(|(download, _)| download), ..Phase::Downloading.into() },
        };
    }
    if let Some(reason) = missing_secret(spec).or_else(|| preparation.failure.clone()) {
        return with_reason(Phase::PrepareFailed, reason);
    }
    match &spec.settings.image {
        Some(image) => Change {
            pull_progress: preparation.pull_progress,
            ..with_reason(Phase::Preparing, format!("getting the image '{image}'"))
        },
        None => Phase::Preparing.into(),
    }
}

fn with_reason(phase: Phase, reason: String) -> Change {
    Change { reason: Some(reason.into()), ..phase.into() }
}
