//! Decides when a staged specification becomes the active one, and when a process is restarted for new secret values.

use super::adoption::Progress;
use super::deployment::{RestartReason, missing_secret};
use super::preparation::Preparation;
use super::trial::can_return_to;
use super::{Kind, Run, TaskMachine};
use longshore_wire::app::COMPOSE_RUNTIME;
use longshore_wire::deployment::WaveWait;
use longshore_wire::task::TaskSpec;

/// A process is stopped only for a specification that was prepared this recently. While a specification waits for its
/// window, its archive may be damaged.
const MAX_PREPARATION_AGE_MS: u64 = 600_000;
/// The same for a specification with images. No container uses them yet, so any prune removes them.
const MAX_IMAGE_PREPARATION_AGE_MS: u64 = 2000;

/// What keeps a prepared specification from becoming the active one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SwitchWait {
    /// The maintenance window is closed.
    Window,
    /// The task's rollout wave has not begun, or its process is paused and could not be replaced by a running one.
    Wave,
    /// A scheduled run is in progress.
    ScheduledRun,
}

impl TaskMachine {
    /// Takes every step of the deployment that is possible now.
    pub(super) fn advance_deployment(&mut self, now: u64) {
        // This comes first, because it discards a preparation whose archive has been lost since.
        self.update_preparations(now);
        if !self.stop_requested {
            self.review_excused_services(now);
            self.advance_trial(now);
            let has_passed = self.has_passed_adoption();
            self.run.iter_mut().for_each(|run| run.has_passed_adoption = has_passed);
            self.advance_staged(now);
            self.replace_outdated_run(now);
            self.update_preparations(now);
        }
    }

    /// Returns when [`TaskMachine::advance_deployment`] must be called again even if no event occurs.
    pub(super) fn deployment_deadline(&self, now: u64) -> Option<u64> {
        let state = &self.deployment;
        let staged_retry = self.staged().and_then(|staged| staged.preparation.deadline(now));
        let deadlines =
            [self.observed.deadline(now), state.preparation.deadline(now), staged_retry, self.trial_deadline(now)];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the first condition that keeps the desired specification from replacing the active one, if any.
    pub(super) fn switch_wait(&self, now: u64) -> Option<SwitchWait> {
        let state = &self.deployment;
        let is_window_open = state.window.is_none() || self.observed.window_state().is_some_and(|state| state.is_open);
        let cannot_start = self.run.is_none() && !self.is_finished() && !self.has_inputs(&self.spec);
        let is_broken = self.verdict().is_persistent() && !self.run.as_ref().is_some_and(Run::has_working_service);
        let is_working = self.is_hand_run() || (!state.is_new && !cannot_start && !is_broken);
        let waits_for_wave = match state.wave_wait {
            _ if state.holds_adoption && self.is_hand_run() => true,
            WaveWait::Never => false,
            WaveWait::WhileConnected => self.observed.offline_at().is_none_or(|time| now < time),
            WaveWait::Always => true,
        };
        if !is_window_open && is_working {
            Some(SwitchWait::Window)
        } else if waits_for_wave || (self.spec.paused && self.has_process()) {
            Some(SwitchWait::Wave)
        } else if self.is_in_scheduled_run() {
            Some(SwitchWait::ScheduledRun)
        } else {
            None
        }
    }

    /// Whether a switch would stop anything.
    fn has_process(&self) -> bool {
        self.run.is_some() || self.is_hand_run()
    }

    /// Whether a specification has its archive, and a value for each of its secrets.
    pub(super) fn has_inputs(&self, spec: &TaskSpec) -> bool {
        self.observed.has_archive(spec) && missing_secret(spec).is_none()
    }

    /// Activates the staged specification if it needs no restart, or if it is prepared and waits for nothing.
    fn advance_staged(&mut self, now: u64) {
        let is_open = self.switch_wait(now).is_none() && self.staged_data_conflict().is_none();
        let has_process = self.has_process();
        let Some(staged) = &mut self.deployment.staged else { return };
        if staged.spec.is_same_workload(&self.spec) {
            if self.observed.has_archive(&staged.spec) {
                self.activate_equivalent();
            }
        } else if is_open && let Some(prepared_at) = staged.preparation.prepared_at {
            let has_images = staged.spec.runtime == COMPOSE_RUNTIME || staged.spec.settings.image.is_some();
            let max_age_ms = if has_images { MAX_IMAGE_PREPARATION_AGE_MS } else { MAX_PREPARATION_AGE_MS };
            if has_process && now > prepared_at + max_age_ms {
                staged.preparation.invalidate();
            } else {
                self.switch(now);
            }
        }
    }

    /// Activates a staged specification that has the same workload as the active one. The process keeps running.
    pub(super) fn activate_equivalent(&mut self) {
        let state = &mut self.deployment;
        let Some(staged) = state.staged.take() else { return };
        self.spec = staged.spec;
        state.requested_revision = self.spec.revision;
        if let Some(last_good) = &mut state.last_good
            && last_good.is_same_workload(&self.spec)
        {
            last_good.clone_from(&self.spec);
        }
    }

    /// Activates the staged specification, and replaces the process.
    fn switch(&mut self, now: u64) {
        if self.is_hand_run() {
            self.deployment.adoption = Some(Progress::Copying);
        } else if self.deployment.has_been_ready && self.pending_trial().is_none() && !self.verdict().is_persistent() {
            self.mark_good();
        }
        let of_adoption = if self.is_adopting() { self.deployment.trial } else { None };
        let state = &mut self.deployment;
        let Some(staged) = state.staged.take() else { return };
        state.trial = staged.trial.or(of_adoption);
        state.is_new = false;
        state.has_been_ready = false;
        // A scheduled task has no readiness to test, so it passes its trial immediately. A version that was left by
        // a rollback or a restore is not returned to later: the one that replaces it takes its place.
        let is_withdrawn = state.own_trial().is_none()
            && state.last_good.as_ref().is_some_and(|good| good.version > staged.spec.version);
        if Kind::of(&staged.spec) == Kind::Scheduled || is_withdrawn {
            state.last_good = can_return_to(&staged.spec).then(|| staged.spec.clone());
        }
        self.activate(staged.spec, now);
    }

    /// Replaces the active specification with one that has another workload, and starts the task anew.
    pub(super) fn activate(&mut self, spec: TaskSpec, now: u64) {
        self.reset_calendar_for(&spec);
        self.spec = spec;
        self.restart(RestartReason::Deployment, now);
        self.deployment.requested_revision = self.spec.revision;
        self.deployment.preparation = Preparation::default();
        self.advance_schedule(self.observed.unix_ms);
    }

    /// Restarts an outdated run once the active specification is prepared.
    fn replace_outdated_run(&mut self, now: u64) {
        if self.deployment.preparation.prepared_at.is_some() && self.is_run_outdated() {
            let is_orphan = self.run.as_ref().is_some_and(Run::is_orphan);
            self.restart(if is_orphan { RestartReason::Deployment } else { RestartReason::Secrets }, now);
        }
    }
}
