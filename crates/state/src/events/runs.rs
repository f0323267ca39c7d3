//! Events of scheduled tasks. Reports include the latest results, so runs on a disconnected worker are recorded later.

use super::body::{EndReason, Transition};
use longshore_wire::schedule::ScheduleStatus;
use longshore_wire::task::{TaskState, TaskStatus};

/// Derives a scheduled task's transitions from two successive status reports.
pub(super) fn transitions(old: Option<&TaskStatus>, new: &TaskStatus, schedule: &ScheduleStatus) -> Vec<Transition> {
    // A worker that has lost the task's file restarts the count at 0.
    let old_schedule = old.and_then(|old| old.schedule.as_ref()).filter(|old| old.runs <= schedule.runs);
    let (old_runs, old_failures) = old_schedule.map_or((0, 0), |old| (old.runs, old.failures));
    let new_runs = schedule.runs - old_runs;
    let first_new = schedule.results.len().saturating_sub(usize::try_from(new_runs).unwrap_or(usize::MAX));
    let results = &schedule.results[first_new..];
    let mut transitions = Vec::new();
    let without_result = new_runs - results.len() as u64;
    if without_result > 0 {
        let listed_failures = results.iter().filter(|result| result.failure.is_some()).count() as u64;
        let failed = schedule.failures.saturating_sub(old_failures).saturating_sub(listed_failures);
        let reason = EndReason::EarlierRuns { runs: without_result, failed };
        transitions.push(Transition::Ended { reason, exit_code: None, failed: failed > 0 });
    }
    transitions.extend(results.iter().cloned().map(Transition::RunEnded));
    let old_state = old.map_or(TaskState::Pending, |old| old.state);
    let is_live = |state| matches!(state, TaskState::Starting | TaskState::Running | TaskState::Stopping);
    match new.state {
        TaskState::Paused if old_state != TaskState::Paused => transitions.push(Transition::Paused),
        TaskState::Paused => {}
        _ if old_state == TaskState::Paused => transitions.push(Transition::Resumed),
        state if is_live(state) && (new_runs > 0 || !is_live(old_state)) => transitions.push(Transition::Started),
        TaskState::Failed if old_state != TaskState::Failed => {
            let reason = EndReason::Reported(new.message.as_ref().map(ToString::to_string).unwrap_or_default());
            transitions.push(Transition::Ended { reason, exit_code: None, failed: true });
        }
        _ => {}
    }
    transitions
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::schedule::{MAX_RUN_HISTORY, RunResult};
    use serde_json::json;

    /// The status of a scheduled task after `runs` runs, of which the first three failed.
    fn status_after(runs: u64) -> TaskStatus {
        let result = |run| RunResult {
            started_ms: run,
            failure: (run < 3).then(|| "no".to_owned().into()),
            ..RunResult::default()
        };
        let results = (runs.saturating_sub(MAX_RUN_HISTORY as u64)..runs).map(result).collect();
        let schedule = ScheduleStatus { runs, failures: runs.min(3), results, ..ScheduleStatus::default() };
        let status = json!({"task": "t-1", "revision": 1, "state": "scheduled", "restarts": 0, "since_ms": 0, "schedule": schedule});
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn each_offline_run_is_counted_once() {
        let between = |old: u64, new: u64| {
            transitions(Some(&status_after(old)), &status_after(new), &status_after(new).schedule.unwrap())
        };
        assert_eq!([between(4, 4).len(), between(4, 6).len(), between(1, 30).len()], [0, 2, 1 + MAX_RUN_HISTORY]);
        let reason = EndReason::EarlierRuns { runs: 19, failed: 2 };
        assert_eq!(between(1, 30)[0], Transition::Ended { reason, exit_code: None, failed: true });
    }
}
