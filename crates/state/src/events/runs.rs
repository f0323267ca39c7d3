//! Events of a scheduled task. Its reports carry their last results, so runs made offline get their events later.

use super::tasks::Transition;
use longshore_wire::schedule::{RunResult, ScheduleStatus};
use longshore_wire::task::{TaskState, TaskStatus};

pub(super) fn transitions(was: Option<&TaskStatus>, is: &TaskStatus, now: &ScheduleStatus) -> Vec<Transition> {
    // A worker that has lost the task's file counts from 0 again.
    let before = was.and_then(|was| was.schedule.as_ref()).filter(|before| before.runs <= now.runs);
    let (runs, failures) = before.map_or((0, 0), |before| (before.runs, before.failures));
    let count = now.runs - runs;
    let known = &now.results[now.results.len().saturating_sub(usize::try_from(count).unwrap_or(usize::MAX))..];
    let mut seen = Vec::new();
    let older = count - known.len() as u64;
    if older > 0 {
        let known_failures = known.iter().filter(|result| result.failure.is_some()).count() as u64;
        let failed = now.failures.saturating_sub(failures).saturating_sub(known_failures);
        let reason = format!("{older} earlier runs, of which {failed} failed");
        seen.push(Transition::Ended { reason, exit_code: None, failed: failed > 0 });
    }
    seen.extend(known.iter().cloned().map(Transition::RunEnded));
    let was_state = was.map_or(TaskState::Pending, |was| was.state);
    let is_live = |state| matches!(state, TaskState::Starting | TaskState::Running | TaskState::Stopping);
    match is.state {
        TaskState::Paused if was_state != TaskState::Paused => seen.push(Transition::Paused),
        TaskState::Paused => {}
        _ if was_state == TaskState::Paused => seen.push(Transition::Resumed),
        state if is_live(state) && (count > 0 || !is_live(was_state)) => seen.push(Transition::Started),
        TaskState::Failed if was_state != TaskState::Failed => {
            let reason = is.message.as_ref().map(ToString::to_string).unwrap_or_default();
            seen.push(Transition::Ended { reason, exit_code: None, failed: true });
        }
        _ => {}
    }
    seen
}

pub(super) fn reason(result: &RunResult) -> String {
    result.failure.as_ref().map_or_else(|| "exit code 0".to_owned(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::schedule::KEPT_RUNS;
    use serde_json::json;

    /// A waiting task whose first three runs have failed.
    fn after(runs: u64) -> TaskStatus {
        let result = |run| RunResult {
            started_ms: run,
            failure: (run < 3).then(|| "no".to_owned().into()),
            ..RunResult::default()
        };
        let results = (runs.saturating_sub(KEPT_RUNS as u64)..runs).map(result).collect();
        let schedule = ScheduleStatus { runs, failures: runs.min(3), results, ..ScheduleStatus::default() };
        let status = json!({"task": "t-1", "revision": 1, "state": "scheduled", "restarts": 0, "since_ms": 0, "schedule": schedule});
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn every_run_made_offline_is_counted_once() {
        let seen = |was: u64, is: u64| transitions(Some(&after(was)), &after(is), &after(is).schedule.unwrap());
        assert_eq!([seen(4, 4).len(), seen(4, 6).len(), seen(1, 30).len()], [0, 2, 1 + KEPT_RUNS]);
        let reason = "19 earlier runs, of which 2 failed".to_owned();
        assert_eq!(seen(1, 30)[0], Transition::Ended { reason, exit_code: None, failed: true });
    }
}
