//! Describes a task to its owner: its state and the reason for it, and the progress of its deployment.

use super::deployment::{RestartReason, Staged, missing_secret};
use super::preparation::Preparation;
use super::switch::SwitchWait;
use super::{Kind, Run, State, TaskMachine, Waiting, adoption};
use longshore_wire::adoption::MAX_REFUSAL_BYTES;
use longshore_wire::data::is_default;
use longshore_wire::deployment::{Change, DeploymentStatus, Phase};
use longshore_wire::secret::split_declared;
use longshore_wire::shorten;
use longshore_wire::task::{TaskSpec, TaskState, TaskStatus};
use std::collections::BTreeSet;

impl TaskMachine {
    /// Builds the status to report to the owner.
    pub(crate) fn status(&self, now: u64) -> TaskStatus {
        let (state, message) = self.describe(now);
        let spec = self.run.as_ref().map_or(&self.spec, Run::spec);
        let mut partitions: BTreeSet<u32> = self.run.iter().flat_map(|run| run.held.keys()).copied().collect();
        if !self.stop_requested {
            partitions.extend(self.spec.partitions.keys());
        }
        let delivery = self.delivery_status(state);
        // The owner resends a specification until the task reports its update, or has completed.
        let may_run_again = self.staged().is_some() || self.verdict().is_failing();
        let completed_update = if may_run_again { None } else { self.history.last_update };
        let mut status = TaskStatus {
            task: spec.task.clone(),
            revision: if self.history.awaits_resend { 0 } else { self.acknowledged_revision() },
            update: completed_update.unwrap_or(self.spec.update),
            state,
            restarts: self.history.restarts,
            exit_code: self.history.exit_code,
            since_ms: self.since.map_or(0, |(_, since)| since),
            message: self.with_warnings(message, &delivery).map(Into::into),
            health: spec.settings.health.as_ref().map(|_| self.history.health.clone()),
            schedule: spec.settings.schedule.as_ref().and(self.calendar.as_ref()).map(|calendar| calendar.status(spec)),
            partitions: partitions.into_iter().collect(),
            deployment: Some(Box::new(self.deployment_status(now))),
            delivery: (!is_default(&delivery)).then(|| Box::new(delivery)),
        };
        self.adapt_status(&mut status);
        status
    }

    /// Records the wall-clock time if the task's reported state has changed.
    pub(crate) fn record_state_change(&mut self, now: u64, unix_ms: u64) {
        let (state, _) = self.describe(now);
        if self.since.is_none_or(|(previous, _)| previous != state) {
            self.since = Some((state, unix_ms));
        }
    }

    /// Returns the state to report, with a message that explains it to users.
    fn describe(&self, now: u64) -> (TaskState, Option<String>) {
        match self.state(now) {
            State::Running(run) if run.is_probing => (TaskState::Pending, None),
            State::CleaningUp if self.is_hand_run() && self.deployment.adoption.is_none() && !self.stop_requested => {
                (TaskState::Pending, None)
            }
            State::Running(run) => self.describe_run(run),
            State::Waiting(reason) if self.spec.paused => (TaskState::Paused, self.describe_waiting(reason).1),
            State::Due if self.spec.paused => (TaskState::Paused, None),
            State::Waiting(reason) => self.describe_waiting(reason),
            State::Due => (TaskState::Pending, self.history.message.clone()),
            State::Ended(result) => self.describe_result(result),
            State::CleaningUp | State::Gone => (TaskState::Stopping, None),
        }
    }

    fn describe_run(&self, run: &Run) -> (TaskState, Option<String>) {
        match (run.state(), run.adoption(), &self.history.message) {
            (TaskState::Starting, ..) if self.engine_error.is_some() && matches!(run.kind(), Kind::Project { .. }) => {
                (TaskState::Unknown, self.engine_error.clone())
            }
            // Control nodes show a running task as healthy, so report it as unknown. It still receives requests.
            (TaskState::Starting | TaskState::Running, ..) if run.is_health_unknown() => {
                (TaskState::Unknown, run.health_wait_reason())
            }
            // An adoption may still be undone, so nobody may take the task for one that works.
            (TaskState::Running, Some(adoption), _) => {
                (TaskState::Starting, Some(run.reason().unwrap_or_else(|| adoption.to_string())))
            }
            // Until a restarted task is ready, the exit of its last run is the more useful message.
            (TaskState::Starting, _, Some(last_exit)) if self.history.restarts > 0 => {
                (TaskState::Starting, Some(format!("previous run: {last_exit}")))
            }
            (state, ..) => (state, run.reason()),
        }
    }

    fn describe_waiting(&self, reason: Waiting) -> (TaskState, Option<String>) {
        let after_last_exit = |text: &str| match &self.history.message {
            Some(last_exit) => Some(format!("{last_exit}; {text}")),
            None => Some(text.to_owned()),
        };
        let message = match reason {
            Waiting::Paused => return (TaskState::Paused, None),
            Waiting::Schedule => return (TaskState::Scheduled, None),
            Waiting::Archive => return (TaskState::Fetching, self.input_failure(reason)),
            Waiting::Preparation if self.is_left_down() => None,
            Waiting::Preparation if self.is_hand_run() && self.input_failure(reason).is_some() => None,
            Waiting::Preparation if self.is_hand_run() => Some("the hand-run project still serves".to_owned()),
            Waiting::NewerData | Waiting::Secret | Waiting::Preparation => self.input_failure(reason),
            Waiting::Resend => Some("a file of the task is corrupt on the worker; waiting for a new copy".to_owned()),
            Waiting::Lease => after_last_exit("waiting for a lease from the control nodes"),
            Waiting::Backoff => after_last_exit(&format!("restarting in {} s", self.history.backoff_ms / 1000)),
            Waiting::WorkerStopping | Waiting::Runtime | Waiting::Services | Waiting::DataInUse => {
                self.observed.obstacle.as_ref().and_then(|(_, message)| after_last_exit(message))
            }
            Waiting::Claim => after_last_exit("waiting for the control nodes to confirm this run"),
        };
        (TaskState::Pending, message)
    }

    fn deployment_status(&self, now: u64) -> DeploymentStatus {
        let state = &self.deployment;
        let version = match &self.run {
            Some(run) if run.is_orphan() || state.restart == Some(RestartReason::Deployment) => run.spec.version,
            _ => self.own_spec().version,
        };
        let verdict = self.verdict();
        let last_good = state.last_good.as_ref().filter(|spec| !adoption::is_hand_run(spec));
        let refusal = self.staged().and_then(|staged| staged.preparation.failure.clone());
        DeploymentStatus {
            version,
            last_good_version: last_good.map(|spec| spec.version).filter(|good| *good != version),
            started_revision: state.started_revision,
            secrets: self.run.as_ref().map_or(self.own_spec(), Run::spec).secrets.clone(),
            secrets_change: self.secrets_change(),
            unlisted_secrets: self.unlisted_secrets(),
            is_failing: verdict.is_persistent(),
            verdict: Some(verdict),
            waiting: if let State::Waiting(reason) = self.state(now) { Some(reason) } else { None },
            impairment: self.impairment().map(Into::into),
            down_services: self.run.as_ref().map(Run::down_services).unwrap_or_default(),
            service_failure: self.history.evidence.service_failure.clone(),
            lacks_time_zone: !self.observed.time_zone.is_known(),
            data: None,
            data_note: self.data_note(),
            adoption: self.adoption_stage(),
            refusal: if self.is_hand_run() { refusal.map(|text| shorten(text, MAX_REFUSAL_BYTES)) } else { None },
            change: self.change(now),
        }
    }

    /// A task is reported as pending while another specification is staged, because the cluster would take its final
    /// state for the result of that one.
    fn describe_result(&self, result: TaskState) -> (TaskState, Option<String>) {
        let Some(staged) = self.staged() else { return (result, self.history.message.clone()) };
        let ending = match result {
            TaskState::Complete => "has completed",
            TaskState::Failed => "has failed",
            _ => "has stopped",
        };
        let reason = self.history.message.as_ref().map(|message| format!(" ({message})")).unwrap_or_default();
        let (active, desired) = (self.spec.version, staged.spec.version);
        let message =
            format!("the last run, of version {active}, {ending}{reason}; waiting to start version {desired}");
        (TaskState::Pending, Some(message))
    }

    /// Describes why the task does not run the desired specification, if it does not.
    fn change(&self, now: u64) -> Option<Change> {
        if self.deployment.restart == Some(RestartReason::Deployment) || self.is_returning_to_hand_run() {
            return Some(Phase::Switching.into());
        }
        if let Some(staged) = &self.deployment.staged {
            return Some(self.staged_change(staged, now));
        }
        let is_waiting = match &self.run {
            Some(run) => run.is_orphan(),
            None => self.is_unprepared_schedule() || (!self.is_finished() && !self.observed.has_archive(&self.spec)),
        };
        let change = is_waiting.then(|| self.preparation_change(&self.spec, &self.deployment.preparation));
        change.or_else(|| self.run.as_ref()?.adoption_change())
    }

    /// Describes the progress of the desired specification that has not replaced the active one yet.
    fn staged_change(&self, staged: &Staged, now: u64) -> Change {
        if let Some(reason) = &staged.trial_failure {
            return Change { exit_code: staged.trial_exit_code, ..with_reason(Phase::RolledBack, reason.clone()) };
        }
        if let Some(reason) = self.staged_data_conflict() {
            return with_reason(Phase::PrepareFailed, reason);
        }
        if staged.preparation.prepared_at.is_none() {
            return self.preparation_change(&staged.spec, &staged.preparation);
        }
        let opens_ms = self.observed.window_state().and_then(|window| window.next_open_ms);
        match (self.switch_wait(now), &self.observed.window) {
            (Some(SwitchWait::Window), Some(Err(reason))) => {
                with_reason(Phase::PrepareFailed, format!("this worker cannot evaluate the window: {reason}"))
            }
            (Some(SwitchWait::Window), _) => {
                Change { opens_ms, has_missed_windows: self.has_missed_windows(), ..Phase::Staged.into() }
            }
            (Some(SwitchWait::Wave), _) => Change { opens_ms, ..Phase::Due.into() },
            (Some(SwitchWait::ScheduledRun), _) => Phase::AfterRun.into(),
            // The next tick makes the switch.
            (None, _) => Phase::Preparing.into(),
        }
    }

    /// Describes why the current process has older secret values than the active specification, if it has.
    fn secrets_change(&self) -> Option<Change> {
        let run = self.run.as_ref()?;
        let is_outdated = |(name, version)| self.spec.secrets.get(name).is_some_and(|newest| newest != version);
        if self.deployment.restart == Some(RestartReason::Secrets) {
            Some(Phase::Switching.into())
        } else if !run.spec.secrets.iter().any(is_outdated) {
            None
        } else if self.deployment.restart.is_some() {
            Some(Phase::Switching.into())
        } else if !run.kind().may_repeat() {
            Some(Phase::AfterRun.into())
        } else {
            Some(self.preparation_change(&self.spec, &self.deployment.preparation))
        }
    }

    /// Describes the progress of a specification that is not prepared yet.
    fn preparation_change(&self, spec: &TaskSpec, preparation: &Preparation) -> Change {
        let observed = &self.observed;
        if !observed.has_archive(spec) {
            return match &observed.download_failure {
                Some(reason) => with_reason(Phase::PrepareFailed, reason.clone()),
                None => {
                    Change { download: observed.progress.map(|(download, _)| download), ..Phase::Downloading.into() }
                }
            };
        }
        if let Some(reason) = self.describe_missing_secret(spec).or_else(|| preparation.failure.clone()) {
            return with_reason(Phase::PrepareFailed, reason);
        }
        match &spec.settings.image {
            Some(image) => Change {
                pull_progress: preparation.pull_progress,
                ..with_reason(Phase::Preparing, format!("getting the image '{image}'"))
            },
            None => Change { pull_progress: preparation.pull_progress, ..Phase::Preparing.into() },
        }
    }

    /// Says why a specification cannot start, if one of its secrets has no value.
    pub(super) fn describe_missing_secret(&self, spec: &TaskSpec) -> Option<String> {
        let declared = missing_secret(spec)?;
        let (app, name) = split_declared(&spec.app, declared);
        let mut advice = format!("set one with `longshore secret put {app}/{name}`");
        // The cluster sends values only for the versions that it knows, which is certain only of the desired one.
        if self.staged().is_some_and(|desired| !desired.spec.secrets.contains_key(declared)) {
            advice = format!("if a restore has lost version {}, apply it again; otherwise {advice}", spec.version);
        }
        Some(format!("the secret '{name}' has no value for this worker; {advice}"))
    }
}

fn with_reason(phase: Phase, reason: String) -> Change {
    Change { reason: Some(reason.into()), ..phase.into() }
}
