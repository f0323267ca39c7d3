//! The steps of a change. A staged specification keeps nothing from running: it is prepared, waits for its window and
//! its wave, becomes active, and is rolled back if it fails its trial. New secret values and labels restart the process.

use super::adoption::Progress;
use super::preparation::Preparation;
use super::switch::SwitchWait;
use super::{Kind, Leftovers, RestartReason, Run, TaskMachine};
use longshore_wire::Runtime;
use longshore_wire::deployment::WaveWait;
use longshore_wire::task::{TaskSpec, TaskState};

/// A process is stopped only for a specification that was prepared this recently. While a specification waits for its
/// window, its archive may be damaged.
const MAX_PREPARATION_AGE_MS: u64 = 600_000;
/// The same for a specification with images. No container uses them yet, so any prune removes them.
const MAX_IMAGE_PREPARATION_AGE_MS: u64 = 2000;

impl TaskMachine {
    /// Takes every step that is possible now.
    pub(super) fn advance_change(&mut self, now: u64) {
        self.defer_failed_labels();
        // This comes before the steps, because it discards a preparation whose archive has been lost since.
        self.update_preparations(now);
        if self.process.stop_requested {
            return;
        }
        self.advance_labels(now);
        self.advance_trial(now);
        if let Some(run) = &mut self.process.run {
            self.project.review_excused_services(run, now);
            run.has_passed_adoption = self.adoption.has_passed();
        }
        self.advance_staged(now);
        if self.specs.preparation.prepared_at().is_some() && self.process.is_outdated(self.spec()) {
            let is_orphan = self.run().is_some_and(Run::is_orphan);
            let reason = if is_orphan { RestartReason::Deployment } else { RestartReason::Secrets };
            self.process.restart(reason, &self.specs.active, now);
            self.defer_failed_labels();
        }
        self.update_preparations(now);
    }

    /// Starts the jobs that are due, and cancels those whose archive or secrets are missing.
    fn update_preparations(&mut self, now: u64) {
        // The errors of a new scheduled task would otherwise show only at its first tick.
        let must_prepare_active = match self.run() {
            Some(run) => self.process.is_outdated(self.spec()) && (run.is_orphan() || run.kind().may_repeat()),
            None => self.specs.is_unprepared_schedule(&self.process),
        };
        // A restart would end a pause.
        let must_prepare_active = must_prepare_active || (self.specs.has_new_labels() && !self.spec().paused);
        let is_suspended =
            self.process.stop_requested || self.process.history.awaits_resend || self.is_returning_to_hand_run();
        let specs = &mut self.specs;
        let mut update = |preparation: &mut Preparation, spec: &TaskSpec, is_needed: bool| {
            if is_needed && !is_suspended && self.inputs.are_complete(spec) {
                preparation.start_if_due(&mut specs.last_job, now);
            } else {
                *preparation = Preparation::default();
            }
        };
        update(&mut specs.preparation, &specs.active, must_prepare_active);
        if let Some(staged) = &mut specs.staged {
            update(&mut staged.preparation, &staged.spec, staged.trial_failure.is_none());
        }
    }

    /// Returns the first condition that keeps the desired specification from replacing the active one, if any.
    pub(super) fn switch_wait(&self, now: u64) -> Option<SwitchWait> {
        let (run, is_hand_run) = (self.run(), self.specs.is_hand_run());
        let cannot_start = run.is_none() && !self.process.is_finished() && !self.inputs.are_complete(self.spec());
        let is_working = is_hand_run || (!self.specs.is_new && !cannot_start && !self.verdict().is_persistent());
        let is_paused = self.spec().paused && (run.is_some() || is_hand_run);
        if self.timing.awaits_window() && is_working {
            Some(SwitchWait::Window)
        } else if self.timing.awaits_wave(now) || (is_hand_run && self.adoption.is_held) || is_paused {
            Some(SwitchWait::Wave)
        } else if run.is_some_and(|run| run.kind() == Kind::Scheduled) {
            Some(SwitchWait::ScheduledRun)
        } else {
            None
        }
    }

    /// Activates the staged specification if it needs no restart, or if it is prepared and waits for nothing.
    fn advance_staged(&mut self, now: u64) {
        let may_switch = self.switch_wait(now).is_none() && self.specs.staged_data_conflict().is_none();
        let has_process = self.run().is_some() || self.specs.is_hand_run();
        let Some(staged) = &mut self.specs.staged else { return };
        if staged.spec.is_same_workload(&self.specs.active) {
            if self.inputs.has_archive(&staged.spec) {
                self.specs.activate_equivalent();
                // An operator may have chosen this version for the data on which the other one could not start.
                self.process.history.data_conflict = None;
            }
        } else if may_switch && let Some(prepared_at) = staged.preparation.prepared_at() {
            let has_images = staged.spec.runtime == Runtime::Compose || staged.spec.settings.image.is_some();
            let max_age_ms = if has_images { MAX_IMAGE_PREPARATION_AGE_MS } else { MAX_PREPARATION_AGE_MS };
            if has_process && now > prepared_at + max_age_ms {
                staged.preparation.invalidate();
            } else {
                self.switch(now);
            }
        }
    }

    /// Activates the staged specification, and replaces the process.
    fn switch(&mut self, now: u64) {
        let has_worked = self.specs.has_been_ready && self.specs.pending_trial(&self.inputs).is_none();
        if self.specs.is_hand_run() {
            self.adoption.progress = Some(Progress::Copying);
        } else if has_worked && !self.verdict().is_persistent() {
            self.mark_good();
        }
        if let Some(previous) = self.specs.switch() {
            self.start_anew(&previous, now);
        }
    }

    /// Replaces the process, after a specification with another workload than `previous` has become active.
    pub(super) fn start_anew(&mut self, previous: &TaskSpec, now: u64) {
        let is_rolling_restart = self.specs.active.restarts > previous.restarts;
        self.project.must_replace_containers |= is_rolling_restart && self.project.has_containers();
        self.scheduled.reschedule(previous, &self.specs.active, self.process.run.as_ref());
        self.process.restart(RestartReason::Deployment, &self.specs.active, now);
        self.advance_schedule(self.unix_ms);
    }

    /// Marks the active specification as good once its run has been ready for long enough.
    fn advance_trial(&mut self, now: u64) {
        let (trial, process) = (self.specs.pending_trial(&self.inputs), &mut self.process);
        let Some(run) = &mut process.run else {
            // The task has failed for good while the last good specification still lacked its archive or a secret.
            if trial.is_some()
                && process.is_finished()
                && let Some((_, message)) = process.history.evidence.failure.take()
            {
                self.roll_back(message, self.process.history.exit_code, now);
            }
            return;
        };
        process.timer.advance(run, trial, now);
        let Some(passes_at) = process.timer.passes_at() else { return };
        self.specs.has_been_ready = true;
        // After a failed check, the next ones decide: either one passes, or the run becomes unhealthy.
        if now >= passes_at && !run.is_check_failing() {
            process.history.evidence.has_been_healthy = true;
            if now >= run.stable_at() {
                process.history.failures = 0;
            }
            self.mark_good();
        }
    }

    /// Records that the active specification works. A task that has completed has nothing to return to.
    pub(super) fn mark_good(&mut self) {
        self.adoption.end(&mut self.specs);
        if self.process.history.result == Some(TaskState::Complete) {
            self.specs.last_good = None;
        } else {
            self.specs.mark_good();
        }
    }

    pub(super) fn roll_back(&mut self, reason: String, exit_code: Option<i32>, now: u64) {
        if let Some(failed) = self.specs.roll_back(reason, exit_code) {
            self.start_anew(&failed, now);
        }
    }

    /// Whether the task's own run or containers have yet to make way for the hand-run project.
    pub(super) fn is_returning_to_hand_run(&self) -> bool {
        self.specs.is_hand_run() && (self.run().is_some() || self.project.leftovers != Leftovers::Nothing)
    }

    /// Whether the next run must report a running project instead of adopting it.
    pub(crate) fn holds_adoption(&self) -> bool {
        if self.specs.is_adopting() {
            // If the old project has outlived a power cut, the window may have closed since.
            return self.process.history.restarts > 0;
        }
        self.adoption.is_held || self.timing.wave_wait != WaveWait::Never || self.timing.window.is_some()
    }
}
