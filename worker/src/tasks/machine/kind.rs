//! The kinds of task. The kind selects the part that judges a task, and that handles the end of its runs.

use longshore_wire::Runtime;
use longshore_wire::task::{RestartPolicy, TaskSpec};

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
        } else if spec.runtime == Runtime::Compose {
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
