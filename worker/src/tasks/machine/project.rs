//! What is different for a Compose project: its containers outlive its runs, and it is judged service by service.

use super::{Run, StopReason, TaskMachine};
use crate::tasks::guard::ServiceCrashes;
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::{
    AdoptionReport, AdoptionStep, ProjectReport, ServiceCondition, ServiceState, Startup,
};
use longshore_wire::app::COMPOSE_RUNTIME;
use longshore_wire::data::DataNote;
use longshore_wire::deployment::{Change, Phase, ServiceFailure};
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::usage::ContainerStatus;
use longshore_wire::verdict::{Cause, Course, STABLE_RUN_MS};
use std::collections::BTreeSet;

/// The key of `compose up` itself among the failures of services.
const UP: &str = "";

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

/// The latest report of a project's launcher, and what it means for the task.
#[derive(Debug, Clone)]
pub(super) struct ProjectState {
    report: ProjectReport,
    /// The worst state among the services that count, and a message for users about it.
    worst: (ServiceState, Option<String>),
    /// Names the services that do not work, although the task has not failed for them.
    pub(super) impairment: Option<String>,
}

impl ProjectState {
    fn new(report: ProjectReport, excused: &BTreeSet<String>) -> Self {
        let worst = conditions(&report).filter(|(name, _)| !excused.contains(*name)).max_by_key(|(_, it)| it.state);
        let worst = worst.map(|(name, condition)| (condition.state, describe(name, condition))).unwrap_or_default();
        let impaired = report.services.iter().filter(|(name, condition)| match condition.state {
            ServiceState::LeftStopped => true,
            state => excused.contains(*name) && !state.works(),
        });
        let unrecovered = |name| format!("service '{name}' has not recovered yet");
        let impaired = impaired.map(|(name, it)| describe(name, it).unwrap_or_else(|| unrecovered(name)));
        let impaired = Vec::from_iter(impaired.chain(report.warnings.iter().cloned()));
        Self { worst, impairment: (!impaired.is_empty()).then(|| impaired.join("; ")), report }
    }

    /// Describes a service that keeps a running project from working.
    pub(super) fn failure(&self) -> Option<&str> {
        self.worst.1.as_deref().filter(|_| self.worst.0 > ServiceState::Starting)
    }
}

fn conditions(report: &ProjectReport) -> impl Iterator<Item = (&str, &ServiceCondition)> {
    [(UP, &report.up)].into_iter().chain(report.services.iter().map(|(name, condition)| (name.as_str(), condition)))
}

fn is_broken(state: ServiceState) -> bool {
    state.is_failing() || state == ServiceState::Waiting
}

fn describe(name: &str, condition: &ServiceCondition) -> Option<String> {
    match condition.state {
        ServiceState::Completed | ServiceState::Ready => None,
        // Each new message is an entry in the cluster's log, so an ordinary start has none.
        ServiceState::Starting | ServiceState::Failing | ServiceState::Failed => {
            condition.fault.as_ref().map(|(_, message)| message.clone())
        }
        ServiceState::Waiting => Some("a service waits for those that it depends on".to_owned()),
        ServiceState::Stopped | ServiceState::LeftStopped => Some(format!(
            "service '{name}' was stopped through Docker; start it with `longshore task restart TASK --service {name}`"
        )),
    }
}

impl Run {
    pub(crate) const fn has_started(&self) -> bool {
        self.started.is_some()
    }

    /// Whether the pending stop leaves a project's containers to the next run.
    pub(super) fn keeps_containers(&self) -> bool {
        let is_lasting = self.spec.runtime == COMPOSE_RUNTIME && self.spec.settings.schedule.is_none();
        is_lasting && self.stop_reason().is_some_and(|reason| reason != StopReason::Stop)
    }

    /// Returns the state of a project that is not known to run.
    pub(super) fn project_state(&self) -> Option<(TaskState, Option<&str>)> {
        let project = self.project.as_ref()?;
        match &project.report.engine_error {
            Some(error) => Some((TaskState::Unknown, Some(error))),
            None if !self.has_started() => Some((TaskState::Starting, project.worst.1.as_deref())),
            None => None,
        }
    }

    /// Returns how a project has fared since its latest failure. `is_unhealthy` is the result of the flow's own check.
    pub(super) fn project_course(&self, is_unhealthy: bool) -> Option<Course> {
        match self.project.as_ref()?.worst.0 {
            ServiceState::Failed => Some(Course::Persistent),
            ServiceState::Failing => Some(Course::Retrying),
            ServiceState::Completed | ServiceState::Ready if is_unhealthy => Some(Course::Persistent),
            _ if !self.has_passed() || !self.has_started() => Some(Course::Retrying),
            _ => Some(Course::Recovered),
        }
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

    /// Names the services that are failing, whether or not the task has failed for them, or were left stopped.
    pub(super) fn down_services(&self) -> Vec<String> {
        let services = self.project.iter().filter(|_| !self.spec.paused).flat_map(|project| &project.report.services);
        services.filter(|(_, it)| it.state >= ServiceState::LeftStopped).map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn has_service_in_trouble(&self) -> bool {
        self.project.as_ref().is_some_and(|project| project.worst.0 > ServiceState::Starting)
    }

    pub(super) fn has_working_service(&self) -> bool {
        let mut services = self.project.iter().flat_map(|project| project.report.services.values());
        self.has_passed() && services.any(|condition| condition.state == ServiceState::Ready)
    }
}

impl TaskMachine {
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
            Leftovers::Containers => self.is_finished() || self.spec.settings.schedule.is_some(),
            Leftovers::Unwanted => true,
        }
    }

    /// Returns what the run that is about to start does with the project's containers.
    pub(crate) fn startup(&self) -> Startup {
        let runs_once = self.spec.settings.restart == RestartPolicy::Never && self.spec.settings.schedule.is_none();
        if self.must_replace_containers {
            Startup::Restart
        } else if runs_once && self.history.restarts > 0 && self.has_containers() {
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
        self.run.as_ref().and_then(|run| run.project.as_ref()).map_or(&[], |project| &project.report.containers)
    }

    /// Applies a report of the project's launcher. `has_started` is whether the project has been ready in this run.
    pub(crate) fn record_report(&mut self, report: ProjectReport, has_started: bool, now: u64) {
        self.track_adoption(&report, now);
        if self.deployment.last_good.is_none() {
            // Nothing has worked here yet, so a change of a service is an attempt to repair it.
            self.deployment
                .excused_services
                .retain(|name| report.services.get(name).is_none_or(|condition| !condition.is_replaced));
        }
        let excused = self.deployment.excused_services.clone();
        let counted = || conditions(&report).filter(|(name, _)| !excused.contains(*name));
        // A project that has worked is running after a boot, even if one of its services fails then.
        let has_been_healthy = self.history.evidence.has_been_healthy;
        let is_ready = counted().all(|(_, it)| it.is_ready || (has_been_healthy && is_broken(it.state)));
        // After a power cut, a database may be unhealthy for a while. An undo would lose its rows, so the deadline decides.
        let is_recovering = self.is_adopting() && self.history.restarts > 0 && !has_started;
        for (name, condition) in conditions(&report).filter(|(_, condition)| condition.failures > 0) {
            let seen = self.history.evidence.service_failures.insert(name.to_owned(), condition.failures);
            let new = condition.failures.saturating_sub(seen.unwrap_or(0));
            if let Some(fault) =
                condition.fault.clone().filter(|_| new > 0 && !excused.contains(name) && !is_recovering)
            {
                let stays_down =
                    self.spec.settings.restart == RestartPolicy::Never && condition.state == ServiceState::Failed;
                self.record_service_failure(fault, if name == UP || stays_down { 0 } else { new }, now);
                if name != UP {
                    let (service, restarts) = (name.to_owned(), self.history.restarts);
                    self.history.evidence.service_failure =
                        Some(ServiceFailure { service, exit_code: condition.exit_code, restarts });
                }
            }
        }
        let Some(run) = &mut self.run else { return };
        if !has_started && !is_ready {
            run.mark_not_running();
        }
        if report.up.is_ready && run.stop_reason().is_none() {
            self.must_replace_containers = false;
        }
        let project = ProjectState::new(report, &excused);
        if project.worst.0.is_failing() {
            self.history.message = None;
        }
        run.project = Some(project);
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
        } else if run.spec.settings.schedule.is_none() {
            self.history.restarts = self.history.restarts.saturating_add(restarts);
            self.history.evidence.failure = Some(fault);
        }
    }

    /// Lets an excused service count again once it works.
    pub(super) fn judge_project(&mut self, now: u64) {
        let Some(run) = &self.run else { return };
        if let Some(project) = run.project.as_ref().filter(|_| run.age(now) >= STABLE_RUN_MS) {
            let services = &project.report.services;
            self.deployment.excused_services.retain(|name| services.get(name).is_some_and(|it| !it.state.works()));
        }
    }

    /// Excuses the services that fail at the end of a run, unless a change has broken them.
    pub(super) fn note_failing_services(&mut self, run: &Run) {
        let is_changed = !run.spec.is_same_workload(&self.spec) && run.has_working_service();
        if let Some(project) = &run.project
            && (self.history.evidence.has_been_healthy || (is_changed && self.deployment.last_good.is_none()))
        {
            let failing = project.report.services.iter().filter(|(_, condition)| is_broken(condition.state));
            self.deployment.excused_services.extend(failing.map(|(name, _)| name.clone()));
        }
    }
}
