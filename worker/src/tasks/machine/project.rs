//! What is different for a Compose project: its containers outlive its runs, and the runtime's judge gives its verdict.

use super::{Kind, Run, StopReason, TaskMachine};
use crate::tasks::guard::ServiceCrashes;
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::{AdoptionReport, AdoptionStep, Baseline, ProjectReport, ProjectVerdict, Startup};
use longshore_wire::data::DataNote;
use longshore_wire::deployment::{Change, Phase, ServiceFailure};
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::usage::ContainerStatus;
use longshore_wire::verdict::{Cause, Course, STABLE_RUN_MS};

/// What the engine may have of the task's project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Leftovers {
    #[default]
    Nothing,
    Networks,
    /// The next run continues with them.
    Containers,
    /// They must go before anything else happens, for example because their data is about to be moved.
    Unwanted,
}

impl Run {
    pub(crate) const fn has_started(&self) -> bool {
        self.started.is_some()
    }

    /// Whether the pending stop leaves a project's containers to the next run.
    pub(super) fn keeps_containers(&self) -> bool {
        matches!(self.kind(), Kind::Project { .. })
            && self.stop_reason().is_some_and(|reason| reason != StopReason::Stop)
    }

    /// Returns the state of a project that is not known to run.
    pub(super) fn project_state(&self) -> Option<(TaskState, Option<&str>)> {
        let project = self.project.as_ref()?;
        match &project.report.engine_error {
            Some(error) => Some((TaskState::Unknown, Some(error))),
            None if !self.has_started() => Some((TaskState::Starting, project.reason.as_deref())),
            None => None,
        }
    }

    /// Describes a service that keeps a running project from working.
    pub(super) fn service_trouble(&self) -> Option<&str> {
        self.project.as_ref().filter(|project| project.is_troubled())?.reason.as_deref()
    }

    pub(super) fn project_impairment(&self) -> Option<String> {
        self.project.as_ref()?.impairment.clone()
    }

    pub(super) fn project_report(&self) -> Option<&ProjectReport> {
        Some(&self.project.as_ref()?.report)
    }

    pub(super) fn adoption(&self) -> Option<&AdoptionReport> {
        self.project.as_ref()?.report.adoption.as_ref()
    }

    /// Describes an adoption until the new project starts, so that a rollout waits as long as it makes progress.
    pub(super) fn adoption_change(&self) -> Option<Change> {
        let adoption = self.adoption()?;
        let pull_progress = match adoption.step {
            AdoptionStep::Checking | AdoptionStep::Stopping => 1,
            AdoptionStep::Copying { bytes, .. } => bytes + 2,
            AdoptionStep::Trial | AdoptionStep::Completing => return None,
        };
        Some(Change { reason: Some(adoption.to_string().into()), pull_progress, ..Phase::Preparing.into() })
    }

    pub(super) fn data_note(&self) -> Option<DataNote> {
        self.project.as_ref()?.report.data_note.clone()
    }

    pub(super) fn down_services(&self) -> Vec<String> {
        match &self.project {
            Some(project) if !self.spec.paused => project.down_services(),
            _ => Vec::new(),
        }
    }

    pub(crate) fn has_service_in_trouble(&self) -> bool {
        self.project.as_ref().is_some_and(ProjectVerdict::is_troubled)
    }

    pub(super) fn has_working_service(&self) -> bool {
        self.has_passed() && self.project.as_ref().is_some_and(ProjectVerdict::has_working_service)
    }
}

impl TaskMachine {
    /// Returns how a project has fared since its latest failure, once its launcher has reported.
    pub(super) fn project_course(&self) -> Option<Course> {
        let run = self.run.as_ref()?;
        let of_flow = if self.history.health.reason.is_some() {
            Course::Persistent
        } else if run.has_passed() && run.has_started() {
            Course::Recovered
        } else {
            Course::Retrying
        };
        Some(run.project.as_ref()?.course(of_flow))
    }

    pub(crate) fn has_containers(&self) -> bool {
        matches!(self.observed.leftovers, Leftovers::Containers | Leftovers::Unwanted)
    }

    /// Whether the task is leaving this worker, so that its networks go too.
    pub(crate) const fn is_leaving(&self) -> bool {
        self.stop_requested
    }

    /// Whether a task without a run must wait for its project to be taken down.
    pub(super) fn must_take_down(&self) -> bool {
        match self.observed.leftovers {
            Leftovers::Nothing => false,
            _ if self.is_hand_run() => true,
            Leftovers::Networks => self.stop_requested,
            Leftovers::Containers if self.is_orphan() => self.stop_requested,
            Leftovers::Containers => self.is_finished() || self.kind() == Kind::Scheduled,
            Leftovers::Unwanted => true,
        }
    }

    /// Returns what the run that is about to start does with the project's containers.
    pub(crate) fn startup(&self) -> Startup {
        if self.must_replace_containers {
            Startup::Restart
        } else if self.kind().runs_once() && self.history.restarts > 0 && self.has_containers() {
            Startup::Watch
        } else {
            Startup::Up
        }
    }

    /// Returns the policy for the end of a run. A project is not over because its launcher or its machine went down.
    pub(super) fn restart_policy_after(&self, run: &Run, outcome: &RunOutcome) -> RestartPolicy {
        let is_cut_off =
            matches!(outcome, RunOutcome::Exited { code: None, .. } | RunOutcome::Exited { cause: Some(_), .. });
        let continues = is_cut_off && run.stop_reason().is_none() && self.has_containers();
        if continues { RestartPolicy::OnFailure } else { self.spec.settings.restart }
    }

    pub(crate) fn containers(&self) -> &[ContainerStatus] {
        // What the engine has last said may no longer be true.
        let report = self.run.as_ref().and_then(Run::project_report).filter(|report| report.engine_error.is_none());
        report.map_or(&[], |report| &report.containers)
    }

    /// Applies a report of the project's launcher. `has_started` is whether the project has been ready in this run.
    pub(crate) fn record_report(&mut self, report: ProjectReport, has_started: bool, now: u64) {
        self.track_adoption(&report, now);
        self.engine_error.clone_from(&report.engine_error);
        let baseline = Baseline {
            may_restart: !self.kind().runs_once(),
            excused: &mut self.deployment.excused_services,
            counted_failures: &mut self.history.evidence.service_failures,
            has_last_good: self.deployment.last_good.is_some(),
            has_been_healthy: self.history.evidence.has_been_healthy,
        };
        let (verdict, mut failures) = ProjectVerdict::judge(report, baseline);
        // After a power cut, a database may be unhealthy for a while. An undo would lose its rows, so the deadline decides.
        if self.is_adopting() && self.history.restarts > 0 && !has_started {
            failures.clear();
        }
        for failure in failures {
            self.record_service_failure(failure.fault, failure.restarts, now);
            if let Some(service) = failure.service {
                let (exit_code, restarts) = (failure.exit_code, self.history.restarts);
                self.history.evidence.service_failure = Some(ServiceFailure { service, exit_code, restarts });
            }
        }
        let Some(run) = &mut self.run else { return };
        run.is_probing &= verdict.report.has_found_hand_run;
        if !has_started && !verdict.is_ready {
            run.mark_not_running();
        }
        if verdict.report.up.is_ready && run.stop_reason().is_none() {
            self.must_replace_containers = false;
        }
        if verdict.is_failing() {
            self.history.message = None;
        }
        run.project = Some(verdict);
    }

    /// Applies the crashes that a guard of release 0.6.0 has reported.
    pub(crate) fn record_crashes(&mut self, crashes: ServiceCrashes, now: u64) {
        let seen = std::mem::replace(&mut self.history.evidence.service_crashes, crashes.count);
        if crashes.count > seen {
            self.record_service_failure((Cause::Crashed, crashes.message), crashes.count - seen, now);
        }
    }

    /// Gives the task the verdict of a service. The run continues, unless it is on trial.
    fn record_service_failure(&mut self, fault: (Cause, String), restarts: u32, now: u64) {
        let is_on_trial = self.pending_trial().is_some();
        let Some(run) = self.run.as_mut().filter(|run| run.stop_reason().is_none() && run.cause.is_none()) else {
            return;
        };
        if is_on_trial {
            run.fail(fault.1, now);
        } else if run.kind() != Kind::Scheduled {
            self.history.restarts = self.history.restarts.saturating_add(restarts);
            self.history.evidence.failure = Some(fault);
        }
    }

    /// Lets an excused service count again once it works.
    pub(super) fn review_excused_services(&mut self, now: u64) {
        if let Some(run) = &self.run
            && let Some(project) = &run.project
            && run.age(now) >= STABLE_RUN_MS
        {
            project.count_working_services_again(&mut self.deployment.excused_services);
        }
    }

    /// Excuses the services that fail at the end of a run, unless a change has broken them.
    pub(super) fn note_failing_services(&mut self, run: &Run) {
        let is_changed = !run.spec.is_same_workload(&self.spec) && run.has_working_service();
        if let Some(project) = &run.project
            && (self.history.evidence.has_been_healthy || (is_changed && self.deployment.last_good.is_none()))
        {
            project.excuse_broken_services(&mut self.deployment.excused_services);
        }
    }
}
