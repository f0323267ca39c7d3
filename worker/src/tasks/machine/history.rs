//! What the runs of one revision have left behind, and the delay before the next.

use super::EventLosses;
use super::verdict::Evidence;
use crate::tasks::process::lifecycle::backoff_ms;
use longshore_wire::data::is_default;
use longshore_wire::health::HealthStatus;
use longshore_wire::task::TaskState;
use serde::{Deserialize, Serialize};

/// The accumulated results of the runs of one revision. It is stored in `task.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct RunHistory {
    /// The final state. Once it is set, the task does not start again.
    pub(super) result: Option<TaskState>,
    /// For a completed task: the number of the specification update that assigned its newest partition. Partitions
    /// assigned by later updates were not processed.
    pub(super) last_update: Option<u64>,
    /// The number of times that this revision has been restarted.
    pub(super) restarts: u32,
    /// Whether the next start counts as a restart.
    pub(super) is_restart: bool,
    /// The number of consecutive failures, which determines the backoff.
    pub(super) failures: u32,
    /// The exit code of the last run, if it is known.
    pub(super) exit_code: Option<i32>,
    /// The status message for users, such as the reason for the last exit.
    pub(super) message: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) health: HealthStatus,
    /// The total numbers of dropped and invalid events in the finished runs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) losses: EventLosses,
    /// The current restart delay.
    #[serde(skip)]
    pub(super) backoff_ms: u64,
    /// When the restart delay expires, in boot-clock milliseconds.
    #[serde(skip)]
    pub(super) next_start: u64,
    /// Whether the task's secrets file is corrupt. See [`super::TaskMachine::await_resend`].
    #[serde(skip)]
    pub(super) awaits_resend: bool,
    /// Why the task must not start on its data. See [`super::TaskMachine::admit_run`].
    #[serde(skip)]
    pub(super) data_conflict: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) evidence: Evidence,
}

impl RunHistory {
    pub(super) fn begin_run(&mut self) {
        self.restarts = self.restarts.saturating_add(std::mem::take(&mut self.is_restart).into());
        self.evidence.service_crashes = 0;
        self.evidence.service_failures.clear();
    }

    /// Sets the task's final state, after which it does not start again.
    pub(super) fn finish(&mut self, result: TaskState, message: Option<String>) {
        self.result = Some(result);
        self.message = message;
    }

    /// Schedules a restart with exponential backoff.
    pub(super) fn schedule_restart(&mut self, reason: &str, now: u64) {
        let backoff_ms = backoff_ms(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.message = Some(reason.to_owned());
        self.backoff_ms = backoff_ms;
        self.next_start = now + backoff_ms;
    }
}
