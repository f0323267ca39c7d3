//! To prepare a specification is to check that it can start, without affecting the running process.

use crate::tasks::process::lifecycle::backoff_ms;
use longshore_wire::Labels;
use longshore_wire::deployment::PROGRESS_INTERVAL_MS;
use longshore_wire::task::TaskSpec;

/// A request to check that a specification can start. The supervisor responds with `Specs::finish_preparation`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PrepareJob<'a> {
    /// Identifies the attempt. Each retry has a new id.
    pub(crate) id: u64,
    pub(super) spec: &'a TaskSpec,
    pub(super) labels: Option<&'a Labels>,
    /// Whether the specification is the active one, and not the staged one.
    pub(crate) is_active: bool,
    /// Whether the specification is to replace a hand-run project.
    pub(crate) is_hand_run: bool,
}

impl PrepareJob<'_> {
    /// Returns the specification to check, which has the desired labels.
    pub(crate) fn spec(&self) -> TaskSpec {
        TaskSpec { labels: self.labels.or(self.spec.labels.as_ref()).cloned(), ..self.spec.clone() }
    }
}

/// The progress of checking one specification. It is not stored, so a restarted worker checks again.
#[derive(Debug, Clone, Default)]
pub(crate) struct Preparation {
    step: Step,
    /// Why the latest finished attempt failed.
    pub(super) failure: Option<String>,
    /// The number of consecutive failed attempts, which determines the backoff.
    failures: u32,
    /// The progress messages that the job had received from the engine at `progress_at`.
    pub(super) pull_progress: u64,
    progress_at: u64,
}

#[derive(Debug, Clone, Copy, Default)]
enum Step {
    #[default]
    Due,
    /// The job with this id is in progress.
    Running(u64),
    /// The same, but the labels have changed since it started, so that its result must be discarded.
    Stale(u64),
    BackoffUntil(u64),
    PreparedAt(u64),
}

impl Preparation {
    pub(super) const fn job(&self) -> Option<u64> {
        if let Step::Running(id) | Step::Stale(id) = self.step { Some(id) } else { None }
    }

    pub(super) const fn prepared_at(&self) -> Option<u64> {
        if let Step::PreparedAt(time) = self.step { Some(time) } else { None }
    }

    /// Requires a new attempt without delay. A failure stays visible until an attempt succeeds.
    pub(super) fn invalidate(&mut self) {
        *self = Self { failure: self.failure.take(), ..Self::default() };
    }

    /// Like [`Preparation::invalidate`], but lets a job in progress finish, because Docker discards the partial layers
    /// of a cancelled pull.
    pub(super) fn invalidate_after_job(&mut self) {
        match self.job() {
            Some(id) => self.step = Step::Stale(id),
            None => self.invalidate(),
        }
    }

    /// Starts a job with the id after `last_job`, if an attempt is due.
    pub(super) const fn start_if_due(&mut self, last_job: &mut u64, now: u64) {
        if matches!(self.step, Step::Due) || matches!(self.step, Step::BackoffUntil(time) if time <= now) {
            *last_job += 1;
            self.step = Step::Running(*last_job);
        }
    }

    /// Records how many progress messages the job has received while it gets an image.
    pub(crate) const fn record_pull(&mut self, messages: u64, now: u64) {
        if now >= self.progress_at + PROGRESS_INTERVAL_MS {
            self.pull_progress = messages;
            self.progress_at = now;
        }
    }

    pub(super) fn finish(&mut self, result: Result<(), String>, now: u64) {
        *self = match (self.step, result) {
            (Step::Stale(_), _) => return self.invalidate(),
            (_, Ok(())) => Self { step: Step::PreparedAt(now), ..Self::default() },
            (_, Err(reason)) => Self {
                step: Step::BackoffUntil(now + backoff_ms(self.failures)),
                failure: Some(reason),
                failures: self.failures.saturating_add(1),
                ..Self::default()
            },
        };
    }

    /// Returns the time of the next attempt or of the next reading of a job's progress, if it is after `now`.
    pub(super) const fn deadline(&self, now: u64) -> Option<u64> {
        match self.step {
            Step::Running(_) | Step::Stale(_) => Some(now + PROGRESS_INTERVAL_MS),
            Step::BackoffUntil(time) if time > now => Some(time),
            _ => None,
        }
    }
}
