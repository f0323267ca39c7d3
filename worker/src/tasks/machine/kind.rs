//! The kinds of task. Each has its own verdict, and its own rule for the end of a run.
//!
//! | kind | its file | its state |
//! |---|---|---|
//! | service, job | [`process`](super::process) | the failures of its runs |
//! | scheduled | [`scheduled`](super::scheduled) | the calendar |
//! | project | [`project`](super::project) | the judge's verdict, and the containers that outlive a run |

use super::{Run, TaskMachine};
use crate::tasks::process::lifecycle::RunOutcome;
use longshore_wire::app::COMPOSE_RUNTIME;
use longshore_wire::task::{RestartPolicy, TaskSpec};
use longshore_wire::verdict::Verdict;

/// It follows from a specification, so a change may give a task another kind than its run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A process that is restarted.
    Service,
    /// A process that runs once.
    Job,
    /// A process or a project that runs at each tick. Nothing of it remains between two runs.
    Scheduled,
    Project {
        runs_once: bool,
    },
}

impl Kind {
    pub(super) fn of(spec: &TaskSpec) -> Self {
        let runs_once = spec.settings.restart == RestartPolicy::Never;
        if spec.settings.schedule.is_some() {
            Self::Scheduled
        } else if spec.runtime == COMPOSE_RUNTIME {
            Self::Project { runs_once }
        } else if runs_once {
            Self::Job
        } else {
            Self::Service
        }
    }

    pub(super) const fn runs_once(self) -> bool {
        matches!(self, Self::Job | Self::Project { runs_once: true })
    }

    /// Whether the worker may start it again of its own accord: for new labels or secrets, or to roll back to it.
    pub(super) const fn may_repeat(self) -> bool {
        matches!(self, Self::Service | Self::Project { runs_once: false })
    }
}

impl Run {
    pub(super) fn kind(&self) -> Kind {
        Kind::of(&self.spec)
    }
}

impl TaskMachine {
    pub(super) fn kind(&self) -> Kind {
        Kind::of(&self.spec)
    }

    /// Judges a task that is able to run, and has not ended.
    pub(super) fn verdict_by_kind(&self) -> Verdict {
        match (self.kind(), self.project_course()) {
            (Kind::Scheduled, _) => self.schedule_verdict(),
            (_, Some(of_project)) => self.verdict_from_evidence(of_project),
            (_, None) => self.verdict_from_evidence(self.process_course()),
        }
    }

    /// Ends the current run once none of its processes is left.
    pub(crate) fn finish_run(&mut self, outcome: RunOutcome, now: u64) {
        let Some(run) = &self.run.take() else { return };
        self.total_losses.add_run(run);
        self.note_failing_services(run);
        let is_replaced = self.is_replaced(run);
        if is_replaced {
            self.reset_history();
        }
        match run.kind() {
            Kind::Scheduled => self.finish_scheduled_run(run, outcome, now),
            _ if is_replaced => self.finish_replaced_run(run, &outcome),
            Kind::Service | Kind::Job => self.finish_process(run, outcome, self.spec.settings.restart, now),
            Kind::Project { .. } => {
                let policy = self.restart_policy_after(run, &outcome);
                self.finish_process(run, outcome, policy, now);
            }
        }
        self.deployment.restart = None;
        self.deployment.timers = Default::default();
    }
}
