//! The labels that a task's templates see. New ones become active only once the task is known to start with them, so
//! that it starts with those it last ran with after a crash or a power cut.

use super::{RestartReason, TaskMachine};
use longshore_wire::Labels;
use longshore_wire::labels::LabelUse;
use longshore_wire::task::TaskSpec;

/// The labels that a task should have.
#[derive(Debug, Clone, Default)]
pub(super) struct DesiredLabels {
    /// Those of the latest deployment, which change with the task's wave.
    pub(super) of_owner: Option<Labels>,
    /// The worker's current ones. They count if the owner sends none, as before feature level 13.
    pub(super) of_worker: Option<Labels>,
    /// See [`Deployment::secrets_fit_previous_labels`](longshore_wire::deployment::Deployment).
    pub(super) may_defer: bool,
    /// Whether they have failed, and wait until the task has restarted with new secret values.
    pub(super) is_deferred: bool,
}

impl DesiredLabels {
    pub(super) fn get(&self) -> Option<&Labels> {
        if self.is_deferred { None } else { self.of_owner.as_ref().or(self.of_worker.as_ref()) }
    }

    /// Whether a specification's templates may render differently with them than with its own.
    pub(super) fn would_change(&self, spec: &TaskSpec) -> bool {
        let Some(desired) = self.get().filter(|desired| spec.labels.as_ref() != Some(desired)) else { return false };
        let usage = LabelUse::of(&spec.settings, None);
        match &spec.labels {
            Some(own) => own.changed_items(desired).iter().any(|name| usage.includes(name)),
            None => !usage.is_empty(),
        }
    }

    /// Gives them to a specification. Returns whether it may render differently now.
    pub(super) fn apply_to(&self, spec: &mut TaskSpec) -> bool {
        let has_changed = self.would_change(spec);
        if let Some(desired) = self.get().filter(|desired| spec.labels.as_ref() != Some(desired)) {
            spec.labels = Some(desired.clone());
        }
        has_changed
    }
}

impl TaskMachine {
    /// Keeps labels that fail from holding back a secret's new value, which may replace a revoked one.
    pub(super) fn defer_failed_labels(&mut self) {
        let specs = &mut self.specs;
        let have_failed = specs.labels.is_deferred || (specs.has_new_labels() && specs.preparation.failure.is_some());
        let is_deferred = have_failed && specs.labels.may_defer && self.process.is_outdated(&specs.active);
        if is_deferred != specs.labels.is_deferred {
            specs.labels.is_deferred = is_deferred;
            specs.preparation = Default::default();
        }
    }

    /// Makes the desired labels active if they are prepared, or need no preparation.
    pub(super) fn advance_labels(&mut self, now: u64) {
        let specs = &mut self.specs;
        if let Some(staged) = &mut specs.staged
            && specs.labels.apply_to(&mut staged.spec)
        {
            staged.preparation.invalidate_after_job();
        }
        let has_nothing_to_keep = specs.is_new
            || specs.is_hand_run()
            || self.process.history.result.is_some()
            || (specs.active.labels.is_none() && self.process.run.is_none());
        let is_due = has_nothing_to_keep || specs.preparation.prepared_at().is_some() || !specs.has_new_labels();
        let had_labels = specs.active.labels.is_some();
        if !is_due || !specs.labels.apply_to(&mut specs.active) {
            return;
        }
        match &self.process.run {
            Some(run) if run.kind().may_repeat() && !self.specs.is_hand_run() => {
                self.process.restart(RestartReason::Secrets, &self.specs.active, now);
            }
            None if had_labels => self.retry_with_new_values(now),
            _ => {}
        }
    }

    /// Returns the specification of the current run with the desired labels, if only those may require a restart.
    pub(crate) fn relabelled_run(&self) -> Option<TaskSpec> {
        let run = self.process.lasting_run().filter(|_| !self.process.is_outdated(self.spec()))?;
        self.specs.has_new_labels().then(|| TaskSpec { labels: self.specs.labels.get().cloned(), ..run.spec.clone() })
    }

    /// Records that a job has found the templates of [`TaskMachine::relabelled_run`] to render as they did.
    pub(crate) fn keep_run(&mut self, job: u64) {
        if self.specs.preparation.job() == Some(job) {
            self.specs.labels.apply_to(&mut self.specs.active);
            self.specs.preparation = Default::default();
            if let Some(run) = &mut self.process.run {
                self.specs.labels.apply_to(&mut run.spec);
            }
        }
    }
}
