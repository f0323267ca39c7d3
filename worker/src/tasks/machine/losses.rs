//! Counts the events that a task has lost, describes them in its status, and interprets the exit codes that signal
//! such losses.

use super::delivery::Throughput;
use super::{Process, Run};
use longshore_wire::Runtime;
use longshore_wire::StatusMessage;
use longshore_wire::delivery::{DeliveryStatus, EventLosses};
use longshore_wire::task::TaskState;
use serde::{Deserialize, Serialize};

/// The exit code of a Troy flow that finished normally but dropped events earlier. A restart would not recover them.
const EXIT_FINISHED_WITH_LOSS: i32 = 3;

/// The losses of a task's finished runs, over all its revisions. They are stored in `task.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TotalLosses {
    counts: EventLosses,
    /// Why the last event was dropped.
    drop_cause: Option<StatusMessage>,
    /// The counts that the cluster had committed at the last stop command, if it tracks them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recorded: Option<EventLosses>,
}

impl TotalLosses {
    pub(super) fn add_run(&mut self, run: &Run) {
        self.counts = self.counts.saturating_add(run.losses);
        if run.losses.dropped > 0 {
            self.drop_cause.clone_from(&run.drop_cause);
        }
    }

    /// Counts what the worker has dropped of the task's output.
    pub(crate) fn count_dropped(&mut self, dropped: u64, cause: &str) {
        if dropped > 0 {
            self.counts = self.counts.saturating_add(EventLosses { dropped, invalid: 0 });
            self.drop_cause = Some(cause.to_owned().into());
        }
    }

    /// Whether the cluster lacks the last losses of a stopped task.
    pub(super) fn are_unrecorded(&self) -> bool {
        self.recorded.is_some_and(|recorded| recorded != self.counts)
    }

    /// Builds the part of the status that says whether the task is blocked, and what it has lost.
    pub(super) fn status(&self, run: Option<&Run>, state: TaskState) -> DeliveryStatus {
        let mut total = self.clone();
        let mut throughput = Throughput::default();
        if let Some(run) = run {
            total.add_run(run);
            throughput.clone_from(&run.throughput.published);
        }
        DeliveryStatus {
            blocked: if state == TaskState::Running { throughput.blocked } else { None },
            backlog: throughput.backlog,
            losses: total.counts,
            drop_cause: total.drop_cause,
        }
    }
}

/// Describes the lost events of the process, or the task's `total` if that is more.
pub(super) fn describe_losses(process: &Process, total: EventLosses) -> Vec<String> {
    let of_history = process.history.losses;
    let recent = process.run.as_ref().map_or(of_history, |run| of_history.saturating_add(run.losses));
    let mut parts = Vec::new();
    for (recent, total, participle) in
        [(recent.dropped, total.dropped, "dropped"), (recent.invalid, total.invalid, "invalid")]
    {
        if total > recent {
            parts.push(format!("{} in total", describe_count(total, participle)));
        } else if recent > 0 {
            parts.push(describe_count(recent, participle));
        }
    }
    parts
}

/// Describes a count of events for the task's status message, such as `3 events dropped`.
pub(super) fn describe_count(count: u64, participle: &str) -> String {
    format!("{count} event{} {participle}", if count == 1 { "" } else { "s" })
}

impl Run {
    /// Whether the exit code means that the process finished its work, with or without losses.
    pub(super) fn has_finished(&self, code: Option<i32>) -> bool {
        code == Some(0) || (self.spec.runtime == Runtime::Troy && code == Some(EXIT_FINISHED_WITH_LOSS))
    }

    /// Whether a run that was stopped exited with events still in flight.
    pub(super) fn has_failed_to_drain(&self, code: Option<i32>) -> bool {
        self.spec.runtime == Runtime::Troy && self.ready && !self.has_finished(code)
    }
}
