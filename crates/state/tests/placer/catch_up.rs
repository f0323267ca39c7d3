//! Which faults of a task count as a failure of the change that it has caught up to.

use super::fixture::Fixture;
use super::{EPOCH, commit, commit_at, connected, id, start};
use longshore_state::{Command, Deadlines, LEVEL, State, UpgradeTarget};
use longshore_wire::level::CATCH_UP_WAVES;
use longshore_wire::task::NodeState;
use longshore_wire::verdict::{Cause, Course, STABLE_RUN_MS, Verdict};
use serde_json::{Value, json};

/// A cluster in which the second worker has missed an upgrade, has returned, and has been sent the new version.
fn after_return(level: u32) -> State {
    let mut fixture = Fixture::at_level("keep", level);
    fixture.run(start("a", "all", ""));
    fixture.deploy("scratch");
    fixture.run(connected(1, NodeState::NotConnected));
    let (options, overrides) = Default::default();
    fixture.run(Command::Upgrade { instance: "a".into(), to: UpgradeTarget::Newest, options, overrides });
    fixture.finish_rollout("a");

    let mut state = fixture.state;
    commit(&mut state, connected(1, NodeState::Ready)).unwrap();
    for command in Deadlines::default().due_commands(&state, 0) {
        commit(&mut state, command).unwrap();
    }
    state
}

/// Lets that worker report these verdicts on the new version, each at its time. Returns whether the change has failed.
fn has_change_failed(level: u32, reports: &[(u64, Verdict)]) -> bool {
    has_change_failed_with(level, reports, |_| Value::Null)
}

/// The same with the status of a schedule, which `schedule` returns for the task's revision.
fn has_change_failed_with(level: u32, reports: &[(u64, Verdict)], schedule: impl Fn(u64) -> Value) -> bool {
    let mut state = after_return(level);
    for (now_ms, verdict) in reports {
        let task = state.flows().tasks().on(id(1)).next().unwrap();
        let status = json!({
            "task": task.id, "revision": task.revision, "restarts": 0, "since_ms": now_ms,
            "state": if verdict.is_failing() { "pending" } else { "running" },
            "schedule": schedule(task.revision),
            "deployment": {"version": task.version, "started_revision": task.revision, "verdict": verdict},
        });
        let tasks = vec![serde_json::from_value(status).unwrap()];
        commit_at(&mut state, Command::ReportTasks { node: id(1), epoch: EPOCH, tasks, ended: vec![] }, *now_ms)
            .unwrap();
    }
    state.flows().verdicts().change_failure(state.flows().tasks().on(id(1)).next().unwrap()).is_some()
}

fn crashed(course: Course) -> Verdict {
    Verdict::failed(Cause::Crashed, course, None)
}

#[test]
fn crash_before_a_stable_run_is_blamed_on_the_change() {
    for (first, crash_ms) in [(Verdict::Healthy, STABLE_RUN_MS - 1), (Verdict::Pending, 2 * STABLE_RUN_MS)] {
        assert!(has_change_failed(LEVEL, &[(0, first), (crash_ms, crashed(Course::Retrying))]));
    }
}

#[test]
fn crash_after_a_stable_run_is_not_blamed_on_the_change() {
    let reports = [(0, Verdict::Healthy), (STABLE_RUN_MS, crashed(Course::Retrying))];
    assert!(!has_change_failed(LEVEL, &reports));
    assert!(has_change_failed(CATCH_UP_WAVES, &reports), "an older log must replay as it did");
}

#[test]
fn later_crash_does_not_revive_a_failure_from_which_the_task_has_recovered() {
    let failure = |now_ms| (now_ms, crashed(Course::Retrying));
    let recovery = (1000, crashed(Course::Recovered));
    assert!(has_change_failed(LEVEL, &[failure(0), recovery.clone(), failure(2000)]));
    assert!(!has_change_failed(LEVEL, &[failure(0), recovery, failure(1000 + STABLE_RUN_MS)]));
}

#[test]
fn wait_for_the_first_scheduled_run_is_no_stable_run() {
    let after_run = |revision: u64| {
        let results = json!([{"revision": revision, "started_ms": 0, "duration_ms": 1}]);
        json!({"runs": 1, "failures": 0, "results": results, "run_request": 0})
    };
    let reports = [(0, Verdict::Healthy), (STABLE_RUN_MS, Verdict::failed(Cause::RunFailed, Course::Retrying, None))];
    assert!(has_change_failed_with(LEVEL, &reports, |_| after_run(1)));
    assert!(!has_change_failed_with(LEVEL, &reports, after_run));
}
