//! A Compose project: its containers, which outlive its runs, and its verdict, which follows from that of its services.

use super::history::{EndedRun, RunHistory};
use super::{Kind, Process, Run, Specs};
use crate::tasks::guard::ServiceCrashes;
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::{AdoptionReport, AdoptionStep, Baseline, ProjectReport, ProjectVerdict, Startup};
use longshore_wire::data::DataNote;
use longshore_wire::deployment::{Change, Phase, ServiceFailure, Trial};
use longshore_wire::task::{RestartPolicy, TaskSpec, TaskState};
use longshore_wire::usage::ContainerStatus;
use longshore_wire::verdict::{Cause, Course, STABLE_RUN_MS, Verdict};
use std::collections::BTreeSet;

#[derive(Debug, Clone, Default)]
pub(crate) struct Project {
    pub(crate) leftovers: Leftovers,
    /// Whether `task restart` has yet to replace all containers.
    pub(super) must_replace_containers: bool,
    /// Why the launcher could not reach the engine. It holds until a later launcher has reported.
    pub(super) engine_error: Option<String>,
    /// The services that were failing before a change, and so do not count against it.
    pub(super) excused_services: BTreeSet<String>,
}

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

/// A report of the launcher, as it has reached the worker.
pub(super) struct Received {
    pub(super) report: ProjectReport,
    /// Whether the project has been ready in this run.
    pub(super) has_started: bool,
    pub(super) now: u64,
}

impl Project {
    pub(crate) const fn has_containers(&self) -> bool {
        matches!(self.leftovers, Leftovers::Containers | Leftovers::Unwanted)
    }

    /// Whether a task without a run must wait for its project to be taken down.
    pub(super) fn must_take_down(&self, specs: &Specs, process: &Process) -> bool {
        match self.leftovers {
            Leftovers::Nothing => false,
            _ if specs.is_hand_run() => true,
            Leftovers::Networks => process.stop_requested,
            Leftovers::Containers if specs.is_orphan() => process.stop_requested,
            Leftovers::Containers => process.is_finished() || specs.kind() == Kind::Scheduled,
            Leftovers::Unwanted => true,
        }
    }

    /// Returns what the run that is about to start does with the containers.
    pub(crate) fn startup(&self, specs: &Specs, process: &Process) -> Startup {
        if self.must_replace_containers {
            Startup::Restart
        } else if specs.kind().runs_once() && process.history.restarts > 0 && self.has_containers() {
            Startup::Watch
        } else {
            Startup::Up
        }
    }

    /// Returns the policy for the end of a run. A project is not over because its launcher or its machine went down.
    pub(super) fn restart_policy(&self, EndedRun { run, outcome, .. }: &EndedRun, active: &TaskSpec) -> RestartPolicy {
        let is_cut_off =
            matches!(outcome, RunOutcome::Exited { code: None, .. } | RunOutcome::Exited { cause: Some(_), .. });
        let continues = is_cut_off && run.stop_reason().is_none() && self.has_containers();
        if continues { RestartPolicy::OnFailure } else { active.settings.restart }
    }

    /// Judges the services by a report, and counts their new failures against the task.
    pub(super) fn judge(&mut self, received: Received, specs: &Specs, process: &mut Process, trial: Option<Trial>) {
        let Received { report, has_started, now } = received;
        self.engine_error.clone_from(&report.engine_error);
        let baseline = Baseline {
            may_restart: !specs.kind().runs_once(),
            excused: &mut self.excused_services,
            counted_failures: &mut process.history.evidence.service_failures,
            has_last_good: specs.last_good.is_some(),
            has_been_healthy: process.history.evidence.has_been_healthy,
        };
        let (verdict, mut failures) = ProjectVerdict::judge(report, baseline);
        // After a power cut, a database may be unhealthy for a while. An undo would lose its rows, so the deadline decides.
        if specs.is_adopting() && process.history.restarts > 0 && !has_started {
            failures.clear();
        }
        for failure in failures {
            count_failure(process, (failure.fault, failure.restarts), trial, now);
            if let Some(service) = failure.service {
                let (exit_code, restarts) = (failure.exit_code, process.history.restarts);
                process.history.evidence.service_failure = Some(ServiceFailure { service, exit_code, restarts });
            }
        }
        let Some(run) = &mut process.run else { return };
        run.is_probing &= verdict.report.has_found_hand_run;
        if !has_started && !verdict.is_ready {
            run.mark_not_running();
        }
        if verdict.report.up.is_ready && run.stop_reason().is_none() {
            self.must_replace_containers = false;
        }
        if verdict.is_failing() {
            process.history.message = None;
        }
        run.project = Some(verdict);
    }

    /// Applies the crashes that a guard of release 0.6.0 has reported.
    pub(super) fn count_crashes(crashes: ServiceCrashes, process: &mut Process, trial: Option<Trial>, now: u64) {
        let seen = std::mem::replace(&mut process.history.evidence.service_crashes, crashes.count);
        if crashes.count > seen {
            count_failure(process, ((Cause::Crashed, crashes.message), crashes.count - seen), trial, now);
        }
    }

    /// Returns the verdict of a project that has not ended, once the launcher of its run has reported.
    pub(super) fn verdict(process: &Process) -> Option<Verdict> {
        let run = process.run.as_ref()?;
        let of_flow = if process.history.health.reason.is_some() {
            Course::Persistent
        } else if run.has_passed() && run.has_started() {
            Course::Recovered
        } else {
            Course::Retrying
        };
        Some(process.verdict_with(run.project.as_ref()?.course(of_flow)))
    }

    /// Excuses the services that fail at the end of a run, unless a change has broken them.
    pub(super) fn excuse_services(&mut self, run: &Run, specs: &Specs, history: &RunHistory) {
        let is_changed = !run.spec.is_same_workload(&specs.active) && run.has_working_service();
        if let Some(verdict) = &run.project
            && (history.evidence.has_been_healthy || (is_changed && specs.last_good.is_none()))
        {
            verdict.excuse_broken_services(&mut self.excused_services);
        }
    }

    /// Lets an excused service count again once it works.
    pub(super) fn review_excused_services(&mut self, run: &Run, now: u64) {
        if let Some(verdict) = &run.project
            && run.age(now) >= STABLE_RUN_MS
        {
            verdict.count_working_services_again(&mut self.excused_services);
        }
    }
}

/// Gives the task the fault and the restarts of a service. The run continues, unless it is on trial.
fn count_failure(process: &mut Process, (fault, restarts): ((Cause, String), u32), trial: Option<Trial>, now: u64) {
    let Some(run) = process.run.as_mut().filter(|run| run.stop_reason().is_none() && run.cause.is_none()) else {
        return;
    };
    if trial.is_some() {
        run.fail(fault.1, now);
    } else if run.kind() != Kind::Scheduled {
        process.history.restarts = process.history.restarts.saturating_add(restarts);
        process.history.evidence.failure = Some(fault);
    }
}

impl Run {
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

    pub(crate) fn containers(&self) -> &[ContainerStatus] {
        // What the engine has last said may no longer be true.
        self.project_report().filter(|report| report.engine_error.is_none()).map_or(&[], |report| &report.containers)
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

    /// A note about an adoption ends with the next version, even if that keeps the run.
    pub(super) fn data_note(&self, active: &TaskSpec) -> Option<DataNote> {
        let note = self.project_report()?.data_note.clone();
        note.filter(|note| !note.is_of_adoption || self.spec.version == active.version)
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
