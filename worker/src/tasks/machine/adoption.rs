//! An adoption is a switch from the specification "hand-run", which stands for the project that runs on the machine.
//!
//! While that is the active specification, the task starts nothing, and its own is staged. During the trial it is the last
//! good one. A rollback to it takes the task's project down, which starts the old containers again.

use super::deployment::Staged;
use super::{Leftovers, TaskMachine};
use crate::tasks::runtimes::compose::{AdoptionStep, ProjectReport};
use longshore_wire::Digest;
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::data::DataNote;
use longshore_wire::deployment::{Trial, WaveWait};
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};

const HAND_RUN_RUNTIME: &str = "hand-run";
/// The trial of an adoption for which the cluster has sent none, as below feature level 12.
pub(super) const DEFAULT_TRIAL: Trial = Trial { deadline_ms: 15 * 60_000, only_adoption: true };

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

pub(super) fn is_hand_run(spec: &TaskSpec) -> bool {
    spec.runtime == HAND_RUN_RUNTIME
}

impl TaskMachine {
    /// Whether the active specification is "hand-run".
    pub(crate) fn is_hand_run(&self) -> bool {
        is_hand_run(&self.spec)
    }

    /// Whether the task has switched from a hand-run project, and may still return to it.
    pub(super) fn is_adopting(&self) -> bool {
        !self.is_hand_run() && self.deployment.last_good.as_ref().is_some_and(is_hand_run)
    }

    /// Whether the task's own run or containers have yet to make way for the hand-run project.
    pub(super) fn is_returning_to_hand_run(&self) -> bool {
        self.is_hand_run() && (self.run.is_some() || self.observed.leftovers != Leftovers::Nothing)
    }

    /// Whether the next run must report a running project instead of adopting it.
    pub(crate) fn holds_adoption(&self) -> bool {
        let state = &self.deployment;
        if self.is_adopting() {
            // If the old project has outlived a power cut, the window may have closed since.
            return self.history.restarts > 0;
        }
        state.holds_adoption || state.wave_wait != WaveWait::Never || state.window.is_some()
    }

    pub(crate) fn has_passed_adoption(&self) -> bool {
        self.deployment.adoption == Some(Progress::Passed)
    }

    /// Records that this task, or an earlier one on its data, has adopted a project.
    pub(crate) const fn mark_adopted(&mut self) {
        self.deployment.has_adopted = true;
    }

    /// Returns the active specification, or the one that is to replace a hand-run project.
    pub(crate) fn own_spec(&self) -> &TaskSpec {
        match self.staged() {
            Some(staged) if self.is_hand_run() => &staged.spec,
            _ => &self.spec,
        }
    }

    /// Adds how the hand-run project has fared to the reason of a failed trial.
    pub(crate) fn record_undo(&mut self, ending: &str) {
        if let Some(reason) = self.deployment.staged.as_mut().and_then(|staged| staged.trial_failure.as_mut()) {
            *reason = format!("{ending}: {reason}");
        }
    }

    pub(crate) const fn mark_left_down(&mut self) {
        self.deployment.adoption = Some(Progress::LeftDown);
    }

    /// Whether nothing serves in the task's place, as far as the worker knows.
    pub(super) fn is_left_down(&self) -> bool {
        self.is_hand_run() && self.deployment.adoption == Some(Progress::LeftDown)
    }

    /// Follows what the launcher reports of an adoption.
    pub(super) fn track_adoption(&mut self, report: &ProjectReport, now: u64) {
        if self.is_hand_run() || self.is_orphan() || self.deployment.restart.is_some() {
            return;
        }
        if report.has_found_hand_run {
            let (hand_run, state) = (self.hand_run_spec(), &mut self.deployment);
            state.staged.get_or_insert_with(|| Staged::new(self.spec.clone(), state.trial));
            (state.last_good, state.adoption, state.has_adopted) = (Some(hand_run.clone()), None, false);
            return self.activate(hand_run, now);
        }
        match report.adoption.as_ref().map(|adoption| adoption.step) {
            Some(AdoptionStep::Stopping | AdoptionStep::Copying { .. }) => self.continue_adoption(Progress::Copying),
            Some(AdoptionStep::Trial) if !self.has_passed_adoption() => self.continue_adoption(Progress::Trial),
            // The old containers are gone, so there is nothing to return to.
            Some(AdoptionStep::Completing) if self.is_adopting() => self.end_adoption(),
            None if self.is_adopting() && (report.up.is_ready || report.data_note.is_some()) => self.end_adoption(),
            _ => {}
        }
    }

    /// A project that was stopped, or that an earlier release has begun to adopt, gets its trial without a switch.
    fn continue_adoption(&mut self, progress: Progress) {
        self.deployment.last_good = Some(self.hand_run_spec());
        self.deployment.adoption = Some(progress);
    }

    pub(super) fn end_adoption(&mut self) {
        let state = &mut self.deployment;
        state.last_good = None;
        state.adoption = (state.adoption == Some(Progress::Trial)).then_some(Progress::Passed);
        state.has_adopted |= state.adoption.is_some();
    }

    /// Returns the run's note. One about an adoption ends with the next version, even if that keeps the run.
    pub(super) fn data_note(&self) -> Option<DataNote> {
        let run = self.run.as_ref()?;
        run.data_note().filter(|note| !note.is_of_adoption || run.spec.version == self.spec.version)
    }

    pub(super) fn adoption_stage(&self) -> Option<AdoptionStage> {
        let report = self.run.as_ref().and_then(|run| run.project_report());
        if self.is_returning_to_hand_run() {
            self.deployment.adoption.map(|_| AdoptionStage::OnTrial)
        } else if self.is_hand_run() {
            Some(AdoptionStage::HandRun)
        } else if self.is_adopting() || (self.has_passed_adoption() && report.is_some_and(|it| it.adoption.is_some())) {
            Some(AdoptionStage::OnTrial)
        } else if report.is_some_and(|report| report.is_original_running) {
            Some(AdoptionStage::Duplicated)
        } else {
            self.deployment.has_adopted.then_some(AdoptionStage::Adopted)
        }
    }

    /// It needs no archive and no secrets, and its version is older than any other.
    fn hand_run_spec(&self) -> TaskSpec {
        TaskSpec {
            runtime: HAND_RUN_RUNTIME.to_owned(),
            version: 0,
            digest: Digest([0; 32]),
            settings: Default::default(),
            secrets: Default::default(),
            ..self.spec.clone()
        }
    }
}
