//! Describes a task to its owner: its state and the reason for it, and the progress of its deployment.

use super::losses::describe_losses;
use super::preparation::Preparation;
use super::specs::Staged;
use super::{Kind, RestartReason, Run, RunHistory, State, TaskMachine, Waiting, adoption};
use longshore_wire::adoption::{AdoptionStage, MAX_REFUSAL_BYTES};
use longshore_wire::data::is_default;
use longshore_wire::delivery::DeliveryStatus;
use longshore_wire::deployment::{
    Change, DeploymentStatus, LOCAL_TIME_ZONE, NO_SECRET_VALUE, Phase, UNKNOWN_TIME_ZONE_REASON,
};
use longshore_wire::shorten;
use longshore_wire::task::{TaskSpec, TaskState, TaskStatus};
use longshore_wire::verdict::Lifetime;
use std::collections::BTreeSet;

impl TaskMachine {
    /// Builds the status to report to the owner.
    pub(crate) fn status(&self, now: u64) -> TaskStatus {
        let (state, message) = self.describe(now);
        let spec = self.run().map_or(self.spec(), Run::spec);
        let mut partitions: BTreeSet<u32> = self.process.run.iter().flat_map(|run| run.held.keys()).copied().collect();
        if !self.process.stop_requested {
            partitions.extend(self.spec().partitions.keys());
        }
        let delivery = self.losses.status(self.run(), state);
        // The owner resends a specification until the task reports its update, or has completed.
        let may_run_again = self.specs.staged.is_some() || self.verdict().is_failing();
        let completed_update = if may_run_again { None } else { self.process.history.last_update };
        TaskStatus {
            task: spec.task.clone(),
            revision: if self.process.history.awaits_resend { 0 } else { self.spec().revision },
            update: completed_update.unwrap_or(self.spec().update),
            state,
            restarts: self.process.history.restarts,
            exit_code: self.process.history.exit_code,
            since_ms: self.since.map_or(0, |(_, since)| since),
            message: self.with_warnings(message, &delivery).map(Into::into),
            health: spec.settings.health.as_ref().map(|_| self.process.history.health.clone()),
            schedule: spec.settings.schedule.is_some().then(|| self.scheduled.status(spec)),
            partitions: partitions.into_iter().collect(),
            deployment: Some(Box::new(self.deployment_status(now))),
            delivery: (!is_default(&delivery)).then(|| Box::new(delivery)),
        }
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
        let has_only_probed = self.specs.is_hand_run() && self.adoption.progress.is_none();
        match self.state(now) {
            State::Running(run) if run.is_probing => (TaskState::Pending, None),
            State::TakingDown if has_only_probed && !self.process.stop_requested => (TaskState::Pending, None),
            State::Running(run) => self.describe_run(run),
            State::Waiting(reason) if self.spec().paused => (TaskState::Paused, self.describe_waiting(reason).1),
            State::Due if self.spec().paused => (TaskState::Paused, None),
            State::Waiting(reason) => self.describe_waiting(reason),
            State::Due => (TaskState::Pending, self.process.history.message.clone()),
            State::Ended(result) => self.describe_result(result),
            State::ReportingLosses | State::TakingDown | State::Gone => (TaskState::Stopping, None),
        }
    }

    fn describe_run(&self, run: &Run) -> (TaskState, Option<String>) {
        let is_project = matches!(run.kind(), Kind::Project { .. });
        match (run.state(), run.adoption(), &self.process.history.message) {
            (TaskState::Starting, ..) if is_project && self.project.engine_error.is_some() => {
                (TaskState::Unknown, self.project.engine_error.clone())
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
            (TaskState::Starting, _, Some(last_exit)) if self.process.history.restarts > 0 => {
                (TaskState::Starting, Some(format!("previous run: {last_exit}")))
            }
            (state, ..) => (state, run.reason()),
        }
    }

    fn describe_waiting(&self, reason: Waiting) -> (TaskState, Option<String>) {
        let after_last_exit = |text: &str| match &self.process.history.message {
            Some(last_exit) => Some(format!("{last_exit}; {text}")),
            None => Some(text.to_owned()),
        };
        let message = match reason {
            Waiting::Paused => return (TaskState::Paused, None),
            Waiting::Schedule => return (TaskState::Scheduled, None),
            Waiting::Archive => return (TaskState::Fetching, self.input_failure(reason)),
            Waiting::Preparation if self.adoption.is_left_down(&self.specs) => None,
            Waiting::Preparation if self.specs.is_hand_run() && self.input_failure(reason).is_some() => None,
            Waiting::Preparation if self.specs.is_hand_run() => Some("the hand-run project still serves".to_owned()),
            Waiting::NewerData | Waiting::Secret | Waiting::Preparation => self.input_failure(reason),
            Waiting::Resend => Some("a file of the task is corrupt on the worker; waiting for a new copy".to_owned()),
            Waiting::Lease => after_last_exit("waiting for a lease from the control nodes"),
            Waiting::Backoff => after_last_exit(&format!("restarting in {} s", self.process.history.backoff_ms / 1000)),
            Waiting::WorkerStopping | Waiting::Runtime | Waiting::Services | Waiting::DataInUse => {
                self.obstacle.as_ref().and_then(|(_, message)| after_last_exit(message))
            }
            Waiting::Claim => after_last_exit("waiting for the control nodes to confirm this run"),
        };
        (TaskState::Pending, message)
    }

    fn deployment_status(&self, now: u64) -> DeploymentStatus {
        let (specs, process, run) = (&self.specs, &self.process, self.run());
        let version = match run {
            Some(run) if run.is_orphan() || process.restart == Some(RestartReason::Deployment) => run.spec.version,
            _ => specs.own().version,
        };
        let verdict = self.verdict();
        let last_good = specs.last_good.as_ref().filter(|spec| !adoption::is_hand_run(spec));
        let refusal = specs.staged.as_ref().and_then(|staged| staged.preparation.failure.clone());
        let stored_version = |name: &String| {
            let mut versions = self.specs_with_secrets().into_iter().filter_map(|spec| spec.secrets.get(name));
            Some((name.clone(), *versions.find(|version| **version != NO_SECRET_VALUE)?))
        };
        let adoption = if self.is_returning_to_hand_run() {
            self.adoption.progress.map(|_| AdoptionStage::OnTrial)
        } else {
            self.adoption.stage(specs, run)
        };
        DeploymentStatus {
            version,
            last_good_version: last_good.map(|spec| spec.version).filter(|good| *good != version),
            started_revision: process.started_revision,
            secrets: run.map_or(specs.own(), Run::spec).secrets.clone(),
            labels: specs.labels.of_owner.as_ref().and(specs.active.labels.clone()),
            secrets_change: self.secrets_change(),
            unlisted_secrets: specs.unlisted_secrets.iter().filter_map(stored_version).collect(),
            is_failing: verdict.is_persistent(),
            verdict: Some(verdict),
            waiting: if let State::Waiting(reason) = self.state(now) { Some(reason) } else { None },
            impairment: self.impairment().map(Into::into),
            start_obstacle: self.start_obstacle().map(Into::into),
            downloaded_bytes: self.inputs.downloaded_bytes,
            down_services: run.map(Run::down_services).unwrap_or_default(),
            service_failure: process.history.evidence.service_failure.clone(),
            has_exited_unexpectedly: process.history.result == Some(TaskState::Complete)
                && process.history.evidence.has_kept_running
                && Lifetime::of(&specs.active.settings, true) != Lifetime::Job,
            lacks_time_zone: !self.time_zone.is_known(),
            data: None,
            data_note: run.and_then(|run| run.data_note(&specs.active)),
            adoption,
            refusal: if specs.is_hand_run() { refusal.map(|text| shorten(text, MAX_REFUSAL_BYTES)) } else { None },
            change: self.change(now),
        }
    }

    /// Adds warnings to a status message: lost events, a failed drain, an impairment, and a blockage.
    pub(super) fn with_warnings(&self, message: Option<String>, delivery: &DeliveryStatus) -> Option<String> {
        let mut parts = describe_losses(&self.process, delivery.losses);
        // Without a restart or a schedule, the exit code is that of the previous revision's process.
        if let RunHistory { exit_code: Some(code), restarts: 0, is_restart: false, .. } = self.process.history
            && self.specs.kind() != Kind::Scheduled
        {
            parts.push(format!("the previous process did not drain (code {code})"));
        }
        parts.extend(self.impairment());
        parts.extend(message);
        parts.extend(delivery.blocked.as_ref().map(ToString::to_string));
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// Says why a running process could not be followed by another one.
    fn start_obstacle(&self) -> Option<String> {
        self.run().filter(|_| !self.specs.is_orphan() && !self.specs.is_hand_run())?;
        let is_damaged = !self.inputs.has_archive(self.spec()) || self.process.history.awaits_resend;
        let damage = is_damaged.then(|| "its files are damaged, and the cluster has yet to send them again".to_owned());
        self.specs.describe_missing_secret(self.spec()).or(damage)
    }

    /// Says how the task differs from its specification, without having failed.
    fn impairment(&self) -> Option<String> {
        let mut parts = Vec::new();
        if let Some(run) = self.run() {
            parts.extend(run.render_warning.clone());
            parts.extend(run.limits_warning.clone());
            parts.extend(run.project.as_ref().and_then(|verdict| verdict.impairment.clone()));
            parts.extend(self.scheduled.hung_run_warning(run));
        }
        if self.specs.has_new_labels() && self.specs.labels.of_owner.is_none() {
            let failure = self.specs.preparation.failure.as_ref();
            parts.extend(
                failure.map(|reason| format!("it keeps its previous labels, because the new ones fail: {reason}")),
            );
        }
        parts.extend(self.scheduled.clock_warning());
        let window = self.specs.staged.as_ref().and(self.timing.window.as_ref());
        let uses_local_zone = self.spec().settings.schedule.as_ref().is_some_and(|it| it.time_zone == LOCAL_TIME_ZONE)
            || window.is_some_and(|window| window.time_zone == LOCAL_TIME_ZONE);
        if uses_local_zone && !self.time_zone.is_known() {
            parts.push(UNKNOWN_TIME_ZONE_REASON.to_owned());
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// A task is reported as pending while another specification is staged, because the cluster would take its final
    /// state for the result of that one.
    fn describe_result(&self, result: TaskState) -> (TaskState, Option<String>) {
        let Some(staged) = self.specs.staged.as_ref() else { return (result, self.process.history.message.clone()) };
        let ending = match result {
            TaskState::Complete => "has completed",
            TaskState::Failed => "has failed",
            _ => "has stopped",
        };
        let reason = self.process.history.message.as_ref().map(|message| format!(" ({message})")).unwrap_or_default();
        let (active, desired) = (self.spec().version, staged.spec.version);
        let message =
            format!("the last run, of version {active}, {ending}{reason}; waiting to start version {desired}");
        (TaskState::Pending, Some(message))
    }

    /// Describes why the task does not run the desired specification, if it does not.
    fn change(&self, now: u64) -> Option<Change> {
        if self.process.restart == Some(RestartReason::Deployment) || self.is_returning_to_hand_run() {
            return Some(Phase::Switching.into());
        }
        if let Some(staged) = &self.specs.staged {
            return Some(self.staged_change(staged, now));
        }
        let is_waiting = match self.run() {
            Some(run) => run.is_orphan(),
            None => {
                self.specs.is_unprepared_schedule(&self.process)
                    || (!self.process.is_finished() && !self.inputs.has_archive(self.spec()))
            }
        };
        let change = is_waiting.then(|| self.preparation_change(self.spec(), &self.specs.preparation));
        change.or_else(|| self.run()?.adoption_change())
    }

    /// Describes the progress of the desired specification that has not replaced the active one yet.
    fn staged_change(&self, staged: &Staged, now: u64) -> Change {
        if let Some(reason) = &staged.trial_failure {
            return Change { exit_code: staged.trial_exit_code, ..with_reason(Phase::RolledBack, reason.clone()) };
        }
        if let Some(reason) = self.specs.staged_data_conflict() {
            return with_reason(Phase::PrepareFailed, reason);
        }
        if staged.preparation.prepared_at().is_none() {
            return self.preparation_change(&staged.spec, &staged.preparation);
        }
        // If it waits for nothing, the next tick makes the switch.
        self.switch_wait(now).map_or_else(|| Phase::Preparing.into(), |wait| self.timing.describe(wait))
    }

    /// Describes why the current process has older secret values or labels than the deployment, if it has.
    fn secrets_change(&self) -> Option<Change> {
        if self.specs.has_new_labels() && self.specs.labels.of_owner.is_some() {
            return Some(self.preparation_change(self.spec(), &self.specs.preparation));
        }
        let run = self.run()?;
        let is_outdated = |(name, version)| self.spec().secrets.get(name).is_some_and(|newest| newest != version);
        if self.process.restart == Some(RestartReason::Secrets) {
            Some(Phase::Switching.into())
        } else if !run.spec.secrets.iter().any(is_outdated) {
            None
        } else if self.process.restart.is_some() {
            Some(Phase::Switching.into())
        } else if !run.kind().may_repeat() {
            Some(Phase::AfterRun.into())
        } else {
            Some(self.preparation_change(self.spec(), &self.specs.preparation))
        }
    }

    /// Describes the progress of a specification that is not prepared yet.
    fn preparation_change(&self, spec: &TaskSpec, preparation: &Preparation) -> Change {
        if !self.inputs.has_archive(spec) {
            return match &self.inputs.download_failure {
                Some(reason) => with_reason(Phase::PrepareFailed, reason.clone()),
                None => {
                    Change { download: self.inputs.progress.map(|(download, _)| download), ..Phase::Downloading.into() }
                }
            };
        }
        if let Some(reason) = self.specs.describe_missing_secret(spec).or_else(|| preparation.failure.clone()) {
            return with_reason(Phase::PrepareFailed, reason);
        }
        let reason = spec.settings.image.as_ref().map(|image| format!("getting the image '{image}'").into());
        Change { reason, pull_progress: preparation.pull_progress, ..Phase::Preparing.into() }
    }
}

fn with_reason(phase: Phase, reason: String) -> Change {
    Change { reason: Some(reason.into()), ..phase.into() }
}
