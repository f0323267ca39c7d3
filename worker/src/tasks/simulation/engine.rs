//! A small model of a site's container engine, for a till that adopts a hand-run project.

use crate::tasks::machine::{Leftovers, TaskMachine};
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::{AdoptionReport, AdoptionStep, ProjectReport};

/// The time from the stop of the old project until the new one starts.
const COPY_MS: u64 = 4000;

/// The containers of the hand-run project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Original {
    #[default]
    Absent,
    Running,
    Copying,
    OnTrial,
    Removed,
}

#[derive(Debug, Default)]
pub(super) struct Engine {
    pub(super) original: Original,
    /// When the old project was stopped, in Unix milliseconds.
    pub(super) stops: Vec<u64>,
    has_containers: bool,
}

impl Engine {
    pub(super) const fn is_adopting(&self) -> bool {
        matches!(self.original, Original::Copying | Original::OnTrial)
    }

    /// Begins a run. Returns the delay until its process starts, or `None` if the run has ended already.
    pub(super) fn launch(&mut self, machine: &mut TaskMachine, now: u64, unix_ms: u64) -> Option<u64> {
        self.has_containers = machine.spec().settings.adopt.is_some();
        self.feed(machine);
        if self.original == Original::Running {
            if machine.holds_adoption() {
                machine.record_report(ProjectReport { has_found_hand_run: true, ..Default::default() }, false, now);
                machine.finish_run(RunOutcome::Exited { code: Some(0), cause: None, description: "ended".into() }, now);
                return None;
            }
            self.original = Original::Copying;
            self.stops.push(unix_ms);
        }
        Some(if self.original == Original::Copying { COPY_MS } else { 0 })
    }

    /// Advances the adoption, and adds it to the judge's report.
    pub(super) fn report(&mut self, machine: &mut TaskMachine, mut report: ProjectReport, now: u64) {
        let Some(run) = machine.run_mut() else { return };
        if self.is_adopting() {
            let step;
            (self.original, step) = match run.desired_state().is_healthy {
                _ if !report.up.is_ready => (Original::Copying, Some(AdoptionStep::Stopping)),
                Some(true) => (Original::Removed, None),
                _ => (Original::OnTrial, Some(AdoptionStep::Trial)),
            };
            report.adoption = step.map(|step| AdoptionReport { project: "shop".to_owned(), step });
        }
        let has_started = run.has_started();
        run.record_guard_status(None, now);
        machine.record_report(report, has_started, now);
    }

    pub(super) fn take_down(&mut self, machine: &mut TaskMachine) {
        if self.is_adopting() {
            self.original = if machine.adoption.has_passed() { Original::Removed } else { Original::Running };
        }
        self.has_containers = false;
        self.feed(machine);
    }

    pub(super) fn feed(&self, machine: &mut TaskMachine) {
        machine.project.leftovers = if self.has_containers { Leftovers::Containers } else { Leftovers::Nothing };
    }
}
