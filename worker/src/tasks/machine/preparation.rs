//! Decides which specifications the supervisor must prepare, and records the results.
//!
//! To prepare a specification is to check that it can start, without affecting the running process.

use super::TaskMachine;
use super::deployment::missing_secret;
use crate::tasks::process::lifecycle::backoff_ms;
use longshore_wire::deployment::PROGRESS_INTERVAL_MS;
use longshore_wire::task::TaskSpec;

/// A request to check that a specification can start. The supervisor responds with `TaskMachine::finish_preparation`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PrepareJob<'a> {
    /// Identifies the attempt. Each retry has a new id.
    pub(crate) id: u64,
    pub(crate) spec: &'a TaskSpec,
    /// Whether the specification is to replace a hand-run project.
    pub(crate) is_hand_run: bool,
}

/// The progress of checking that one specification can start. It is not stored, so a restarted worker checks again.
#[derive(Debug, Clone, Default)]
pub(super) struct Preparation {
    /// The id of the job in progress.
    job: Option<u64>,
    /// Whether the labels have changed since that job started, so that its result must be discarded.
    is_stale: bool,
    /// When the preparation succeeded, unless its inputs have changed since.
    pub(super) prepared_at: Option<u64>,
    /// Why the latest finished attempt failed.
    pub(super) failure: Option<String>,
    /// The number of consecutive failed attempts, which determines the backoff.
    failures: u32,
    /// The earliest time of the next attempt, in boot-clock milliseconds.
    retry_at: u64,
    /// The progress messages that the job had received from the engine at `progress_at`.
    pub(super) pull_progress: u64,
    progress_at: u64,
}

impl Preparation {
    /// Requires a new attempt without delay. A failure stays visible until an attempt succeeds.
    pub(super) fn invalidate(&mut self) {
        *self = Self { failure: self.failure.take(), ..Self::default() };
    }

    /// Like [`Preparation::invalidate`], but lets a job in progress finish, because Docker discards the partial layers
    /// of a cancelled pull.
    fn invalidate_after_job(&mut self) {
        if self.job.is_some() {
            self.is_stale = true;
        } else {
            self.invalidate();
        }
    }

    /// Starts a job with the id after `last_job`, if an attempt is due.
    fn start_if_due(&mut self, last_job: &mut u64, now: u64) {
        if self.job.is_none() && self.prepared_at.is_none() && self.retry_at <= now {
            *last_job += 1;
            self.job = Some(*last_job);
        }
    }

    fn finish(&mut self, result: Result<(), String>, now: u64) {
        if self.is_stale {
            return self.invalidate();
        }
        *self = match result {
            Ok(()) => Self { prepared_at: Some(now), ..Self::default() },
            Err(reason) => Self {
                failure: Some(reason),
                failures: self.failures.saturating_add(1),
                retry_at: now + backoff_ms(self.failures),
                ..Self::default()
            },
        };
    }

    /// Returns the time of the next attempt or of the next reading of a job's progress, if it is after `now`.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        if self.job.is_some() {
            return Some(now + PROGRESS_INTERVAL_MS);
        }
        (self.retry_at > now).then_some(self.retry_at)
    }
}

impl TaskMachine {
    /// Returns the jobs that must be in progress after the latest tick. Any other job is obsolete.
    pub(crate) fn prepare_jobs(&self) -> impl Iterator<Item = PrepareJob<'_>> {
        let active = (&self.deployment.preparation, &self.spec);
        let staged = self.staged().map(|staged| (&staged.preparation, &staged.spec));
        [active].into_iter().chain(staged).filter_map(|(preparation, spec)| {
            Some(PrepareJob { id: preparation.job?, spec, is_hand_run: self.is_hand_run() })
        })
    }

    /// Records the result of a job, unless the job is obsolete. An error is a message for users.
    pub(crate) fn finish_preparation(&mut self, id: u64, result: Result<(), String>, now: u64) {
        let state = &mut self.deployment;
        if state.preparation.job == Some(id) {
            state.is_new &= result.is_err();
            state.preparation.finish(result, now);
        } else if let Some(staged) = &mut state.staged
            && staged.preparation.job == Some(id)
        {
            staged.preparation.finish(result, now);
        }
    }

    /// Records how many progress messages a job has received while it gets an image.
    pub(crate) fn record_pull(&mut self, id: u64, messages: u64, now: u64) {
        let state = &mut self.deployment;
        for preparation in state.staged.iter_mut().map(|staged| &mut staged.preparation).chain([&mut state.preparation])
        {
            if preparation.job == Some(id) && now >= preparation.progress_at + PROGRESS_INTERVAL_MS {
                preparation.pull_progress = messages;
                preparation.progress_at = now;
            }
        }
    }

    /// Repeats all preparations, because the templates may render differently with the worker's new labels.
    pub(crate) fn labels_changed(&mut self) {
        let state = &mut self.deployment;
        state.preparation.invalidate();
        if let Some(staged) = &mut state.staged {
            staged.preparation.invalidate_after_job();
        }
    }

    /// Whether the active specification must be prepared: before it replaces an outdated run, or because it is a new
    /// scheduled task, whose errors would otherwise show only at its first tick.
    pub(super) fn must_prepare_active(&self) -> bool {
        match &self.run {
            Some(run) => self.is_run_outdated() && (run.is_orphan() || run.kind().may_repeat()),
            None => self.is_unprepared_schedule(),
        }
    }

    /// Starts the jobs that are due, and cancels those whose archive or secrets are missing.
    pub(super) fn update_preparations(&mut self, now: u64) {
        let must_prepare_active = self.must_prepare_active();
        let is_suspended = self.stop_requested || self.history.awaits_resend || self.is_returning_to_hand_run();
        let state = &mut self.deployment;
        let mut update = |preparation: &mut Preparation, spec: &TaskSpec| {
            if is_suspended || !self.observed.has_archive(spec) || missing_secret(spec).is_some() {
                *preparation = Preparation::default();
            } else {
                preparation.start_if_due(&mut state.last_job, now);
            }
        };
        if must_prepare_active {
            update(&mut state.preparation, &self.spec);
        } else {
            state.preparation = Preparation::default();
        }
        if let Some(staged) = &mut state.staged
            && staged.trial_failure.is_none()
        {
            update(&mut staged.preparation, &staged.spec);
        }
    }
}
