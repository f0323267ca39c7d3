//! An adoption is a switch from the specification "hand-run", which stands for the project that runs on the machine.
//!
//! While that is the active specification, the task starts nothing, and its own is staged. During the trial it is the last
//! good one. A rollback to it takes the task's project down, which starts the old containers again.

use super::{Run, Specs};
use crate::tasks::runtimes::compose::{AdoptionStep, ProjectReport};
use longshore_wire::Digest;
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::deployment::Trial;
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};

const HAND_RUN_RUNTIME: &str = "hand-run";
/// The trial of an adoption for which the cluster has sent none, as below feature level 12.
pub(super) const DEFAULT_TRIAL: Trial = Trial { deadline_ms: 15 * 60_000, only_adoption: true };

#[derive(Debug, Clone, Default)]
pub(crate) struct Adoption {
    /// See [`Deployment::holds_adoption`](longshore_wire::deployment::Deployment::holds_adoption).
    pub(super) is_held: bool,
    pub(super) progress: Option<Progress>,
    /// Whether this task, or an earlier one on its data, has adopted a project.
    pub(crate) has_adopted: bool,
}

/// How far a switch from a hand-run project has come. It is stored in `task.json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Progress {
    /// The new project has not started, so a power cut says nothing about it.
    Copying,
    Trial,
    Passed,
    /// It has been undone, but the hand-run project has not started again.
    LeftDown,
}

impl Adoption {
    pub(crate) fn has_passed(&self) -> bool {
        self.progress == Some(Progress::Passed)
    }

    pub(crate) const fn mark_left_down(&mut self) {
        self.progress = Some(Progress::LeftDown);
    }

    /// Whether nothing serves in the task's place, as far as the worker knows.
    pub(super) fn is_left_down(&self, specs: &Specs) -> bool {
        specs.is_hand_run() && self.progress == Some(Progress::LeftDown)
    }

    /// Follows what the launcher reports. If it has found a hand-run project, that becomes the active specification,
    /// and the previous one is returned.
    pub(super) fn track(&mut self, report: &ProjectReport, specs: &mut Specs) -> Option<TaskSpec> {
        if specs.is_hand_run() || specs.is_orphan() {
            return None;
        }
        if report.has_found_hand_run {
            specs.stage_active();
            specs.last_good = Some(hand_run_spec(&specs.active));
            (self.progress, self.has_adopted) = (None, false);
            return Some(specs.activate(hand_run_spec(&specs.active)));
        }
        match report.adoption.as_ref().map(|adoption| adoption.step) {
            Some(AdoptionStep::Stopping | AdoptionStep::Copying { .. }) => self.resume(Progress::Copying, specs),
            Some(AdoptionStep::Trial) if !self.has_passed() => self.resume(Progress::Trial, specs),
            // The old containers are gone, so there is nothing to return to.
            Some(AdoptionStep::Completing) => self.end(specs),
            None if report.up.is_ready || report.data_note.is_some() => self.end(specs),
            _ => {}
        }
        None
    }

    /// A project that was stopped, or that an earlier release has begun to adopt, gets its trial without a switch.
    fn resume(&mut self, progress: Progress, specs: &mut Specs) {
        specs.last_good = Some(hand_run_spec(&specs.active));
        self.progress = Some(progress);
    }

    /// Gives up the return to the hand-run project, if that is still possible.
    pub(super) fn end(&mut self, specs: &mut Specs) {
        if specs.is_adopting() {
            specs.last_good = None;
            self.progress = (self.progress == Some(Progress::Trial)).then_some(Progress::Passed);
            self.has_adopted |= self.has_passed();
        }
    }

    /// Returns the stage of a task that is not on its way back to the hand-run project.
    pub(super) fn stage(&self, specs: &Specs, run: Option<&Run>) -> Option<AdoptionStage> {
        let report = run.and_then(Run::project_report);
        if specs.is_hand_run() {
            Some(AdoptionStage::HandRun)
        } else if specs.is_adopting() || (self.has_passed() && report.is_some_and(|it| it.adoption.is_some())) {
            Some(AdoptionStage::OnTrial)
        } else if report.is_some_and(|report| report.is_original_running) {
            Some(AdoptionStage::Duplicated)
        } else {
            self.has_adopted.then_some(AdoptionStage::Adopted)
        }
    }
}

pub(super) fn is_hand_run(spec: &TaskSpec) -> bool {
    spec.runtime.name() == HAND_RUN_RUNTIME
}

/// It needs no archive and no secrets, and its version is older than any other.
fn hand_run_spec(own: &TaskSpec) -> TaskSpec {
    TaskSpec {
        runtime: HAND_RUN_RUNTIME.into(),
        version: 0,
        digest: Digest([0; 32]),
        settings: Default::default(),
        secrets: Default::default(),
        ..own.clone()
    }
}
