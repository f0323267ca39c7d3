//! Tracks what no single report shows: for how long a task has been trying to start, how often it crashes, and whether
//! a recovery has lasted.

use crate::flows::rollout::TurnResult;
use crate::flows::tasks::Task;
use longshore_wire::deployment::{MIN_READY_TIME_MS, Phase, Waiting};
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, STABLE_RUN_MS};
use serde::{Deserialize, Serialize};

/// A run that lasts longer ends a series of crashes.
const MAX_CRASH_INTERVAL_MS: u64 = 240_000;

/// What follows from a task's successive reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stability {
    /// See [`Task::down_since_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    down_since_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    crashes: Option<Crashes>,
}

/// A series of crashes that are so far apart that the worker has taken each run for stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Crashes {
    count: u32,
    /// In Unix milliseconds by the cluster's clock.
    last_ms: u64,
}

impl Task {
    /// Whether the task keeps crashing, although it works for a minute or more in between.
    pub fn is_in_slow_crash_loop(&self, now_ms: u64) -> bool {
        self.stability.crashes.is_some_and(|it| it.count >= CRASH_LOOP_FAILURES && it.is_current(now_ms))
    }

    /// Whether the task has crashed, and has not recovered, even if it is ready at the moment.
    pub(crate) fn is_crashing(&self) -> bool {
        self.status.as_ref().is_some_and(has_crashed)
    }

    /// Since when the task has been trying to start, in Unix milliseconds by the cluster's clock.
    pub fn down_since_ms(&self) -> Option<u64> {
        self.stability.down_since_ms.filter(|_| self.status.as_ref().is_some_and(is_trying))
    }

    /// Records a recovery from failed secret values, so that a later fault is not blamed on them.
    pub(super) fn track_recovery(&mut self, works: bool, now_ms: u64) {
        if let Some(turn) = self.turns.secrets.as_mut().filter(|turn| turn.result == Some(TurnResult::Failed)) {
            turn.recovered_ms = recovery_after(turn.recovered_ms, works, now_ms);
        }
    }
}

impl Stability {
    /// Follows a task whose status changes from `old` to `new`.
    pub(super) fn track(&mut self, old: Option<&TaskStatus>, new: Option<&TaskStatus>, now_ms: u64) {
        self.track_downtime(old, new, now_ms);
        self.track_crashes(old, new, now_ms);
    }

    fn track_crashes(&mut self, old: Option<&TaskStatus>, new: Option<&TaskStatus>, now_ms: u64) {
        let reports = old.zip(new);
        let Some((old, new)) = reports.filter(|(old, new)| old.started_revision() == new.started_revision()) else {
            self.crashes = None;
            return;
        };
        if has_crashed(new) && !has_crashed(old) {
            self.crashes = Some(Crashes::after(self.crashes, now_ms));
        }
    }

    fn track_downtime(&mut self, old: Option<&TaskStatus>, new: Option<&TaskStatus>, now_ms: u64) {
        let is_same_outage = old.zip(new).is_some_and(|(old, new)| {
            let was_brief_run = old.state == TaskState::Running && !ends_long_run(old, new);
            is_trying(old) || old.state == TaskState::Stopping || was_brief_run
        });
        // A stop continues an outage, but begins none: it has a timeout of its own.
        let is_stopping = new.is_some_and(|new| new.state == TaskState::Stopping);
        if !is_same_outage || self.down_since_ms.is_none() {
            self.down_since_ms = (!is_stopping).then_some(now_ms);
        }
    }
}

impl Crashes {
    /// Adds a crash. The worker itself reports those that follow each other quickly, so they count as one.
    fn after(earlier: Option<Self>, now_ms: u64) -> Self {
        let count = match earlier.filter(|it| it.is_current(now_ms)) {
            Some(earlier) => earlier.count + u32::from(now_ms.saturating_sub(earlier.last_ms) >= STABLE_RUN_MS),
            None => 1,
        };
        Self { count, last_ms: now_ms }
    }

    const fn is_current(self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.last_ms) < MAX_CRASH_INTERVAL_MS
    }
}

/// The time of a recovery after another report. A recovery that ends before it is stable does not count.
pub(super) fn recovery_after(recovered_ms: Option<u64>, works: bool, now_ms: u64) -> Option<u64> {
    let since_ms = recovered_ms.unwrap_or(now_ms);
    (works || now_ms.saturating_sub(since_ms) >= STABLE_RUN_MS).then_some(since_ms)
}

/// Whether a run that was ready for [`MIN_READY_TIME_MS`] has ended between two reports.
pub(super) fn ends_long_run(old: &TaskStatus, new: &TaskStatus) -> bool {
    old.state == TaskState::Running && new.since_ms.abs_diff(old.since_ms) >= MIN_READY_TIME_MS
}

fn has_crashed(status: &TaskStatus) -> bool {
    let verdict = status.deployment.as_ref().and_then(|it| it.verdict.as_ref()).filter(|it| it.is_failing());
    verdict.and_then(|it| it.fault()).is_some_and(|fault| matches!(fault.cause, Cause::Crashed | Cause::Unhealthy))
}

/// Whether a task should be ready by itself soon. A transfer may take hours, and some waits are intended.
fn is_trying(status: &TaskStatus) -> bool {
    let deployment = status.deployment.as_ref();
    let is_preparing = deployment
        .and_then(|it| it.change.as_ref())
        .is_some_and(|it| it.phase == Phase::Preparing && it.pull_progress > 0);
    let is_waiting = matches!(
        deployment.and_then(|it| it.waiting),
        Some(Waiting::Preparation | Waiting::Paused | Waiting::Schedule | Waiting::WorkerStopping)
    );
    match status.state {
        TaskState::Pending | TaskState::Starting => !is_preparing && !is_waiting,
        // The message says why the download is stuck.
        TaskState::Fetching => status.message.is_some(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stable_recovery_outlasts_a_fault() {
        let recovered_ms = recovery_after(None, true, 5);
        assert_eq!(recovery_after(recovered_ms, false, 4 + STABLE_RUN_MS), None);
        assert_eq!(recovery_after(recovered_ms, false, 5 + STABLE_RUN_MS), Some(5));
        assert_eq!(recovery_after(None, false, 5 + STABLE_RUN_MS), None);
    }

    #[test]
    fn only_crashes_that_are_minutes_apart_form_a_series() {
        let count = |interval_ms: u64| {
            (0..4).fold(None, |earlier, index| Some(Crashes::after(earlier, index * interval_ms))).unwrap().count
        };
        assert_eq!([count(20_000), count(70_000), count(MAX_CRASH_INTERVAL_MS)], [1, 4, 1]);
    }
}
