//! Tests that a relabel does not move a failed job with the restart policy `never`.

use super::fixture::Fixture;
use super::{EPOCH, commit, id, start};
use longshore_state::reconcile::{Reconciliation, Step};
use longshore_state::{Command, LEVEL, Sealed, SecretCommand, SecretName};
use longshore_wire::Digest;
use longshore_wire::task::{NodeState, TaskState};
use longshore_wire::worker::Report;
use serde_json::json;

/// A cluster whose job has ended in `result` on worker 1, which then stopped matching.
fn relabelled_job(restart: &str, on: &str, result: TaskState) -> Fixture {
    let mut fixture = Fixture::new("scratch");
    fixture.install(Digest([9; 32]), &json!({"args": {}, "data": "scratch", "restart": restart}));
    fixture.reported_state = result;
    fixture.run(start("job", on, "rack=1"));
    fixture.label(1, "rack=9");
    fixture
}

#[test]
fn failed_job_keeps_its_record_until_its_worker_is_drained() {
    for on in ["all", "one", "partitions:2"] {
        for result in [TaskState::Failed, TaskState::Stopped] {
            let mut fixture = relabelled_job("never", on, result);
            let task = fixture.state.flows().tasks().iter().next().unwrap().clone();
            if on != "all" {
                fixture.label(2, "rack=1");
            }
            fixture.label(1, "rack=1");
            assert!(fixture.state.flows().tasks().iter().eq([&task]), "{on}");
            assert!(fixture.state.flows().ended_jobs().failed_on(id(1)).eq([&task.id]));
            fixture.drain(1);
            assert_eq!(fixture.state.flows().tasks().on(id(1)).count(), 0);
        }
    }
    assert!(relabelled_job("on-failure", "one", TaskState::Failed).tasks().is_empty());
}

#[test]
fn restarted_job_starts_only_on_a_worker_that_matches() {
    let mut fixture = relabelled_job("never", "one", TaskState::Failed);
    fixture.label(2, "rack=1");
    let status = fixture.state.flows().tasks().iter().next().unwrap().current_status().unwrap().clone();
    commit(&mut fixture.state, Command::RestartTask(status.task.clone())).unwrap();
    let report = Report { state: NodeState::Ready, tasks: vec![status], archives: vec![Digest([9; 32])] };
    let steps = Reconciliation::new(&fixture.state, id(1), LEVEL, &report).unwrap().steps(|_| false);
    assert_eq!(steps, Vec::<Step>::new());
    fixture.settle();
    assert_eq!(fixture.tasks(), ["job@w2"]);
}

#[test]
fn job_that_ended_unnoticed_before_a_relabel_does_not_run_again() {
    for (on, last_label, result) in [
        ("all", "rack=1", TaskState::Failed),
        ("all", "rack=9", TaskState::Stopped),
        ("one", "rack=1", TaskState::Complete),
        ("one", "rack=9", TaskState::Failed),
        ("partitions:2", "rack=1", TaskState::Failed),
    ] {
        let mut fixture = Fixture::new("scratch");
        fixture.install(Digest([9; 32]), &json!({"args": {}, "data": "scratch", "restart": "never"}));
        fixture.run(start("job", on, "rack=1"));
        let Fixture { state, placer, .. } = &mut fixture;
        let mut status = state.flows().tasks().iter().next().unwrap().current_status().unwrap().clone();
        for label in ["rack=9", last_label] {
            commit(state, Command::SetLabels { nodes: vec![id(1)], set: label.parse().unwrap(), removed: vec![] })
                .unwrap();
            for command in placer.plan(state) {
                commit(state, command).unwrap();
            }
        }
        status.state = result;
        let revision = status.revision;
        let report = Report { state: NodeState::Ready, tasks: vec![status], archives: vec![Digest([9; 32])] };
        assert_eq!(Reconciliation::new(state, id(1), LEVEL, &report).unwrap().steps(|_| false), []);
        let command = state.report_command(id(1), EPOCH, &report.tasks, Vec::new()).unwrap();
        commit(state, command).unwrap();
        fixture.reported_state = result;
        fixture.settle();
        let tasks = fixture.state.flows().tasks().iter().map(|task| (task.assigned, task.revision, task.state()));
        assert_eq!(Vec::from_iter(tasks), [(true, revision, result)], "{on} {last_label}");
    }
}

#[test]
fn job_that_completed_unnoticed_stays_after_a_relabel_that_changes_its_secret() {
    let mut fixture = Fixture::new("scratch");
    fixture.install(Digest([9; 32]), &json!({"args": {}, "data": "scratch", "restart": "never", "secrets": ["key"]}));
    fixture.label(1, "site=a");
    fixture.run(Command::Secret(SecretCommand::UseKey { key: 1, replaces: None }));
    for selector in ["", "site=a"] {
        let secret = SecretName { app: "app".into(), name: "key".into(), selector: selector.into() };
        fixture.run(Command::Secret(SecretCommand::Put { secret, value: Sealed { key: 1, bytes: "value".into() } }));
    }
    fixture.run(start("job", "all", "site=a"));
    let Fixture { state, placer, .. } = &mut fixture;
    let mut status = state.flows().tasks().iter().next().unwrap().current_status().unwrap().clone();
    status.state = TaskState::Complete;
    let revision = status.revision;
    let relabel = Command::SetLabels { nodes: vec![id(1)], set: "site=b".parse().unwrap(), removed: vec![] };
    let report = Command::ReportTasks { node: id(1), epoch: EPOCH, tasks: vec![status], ended: vec![] };
    for (change, is_assigned) in [(relabel, false), (report, true)] {
        commit(state, change).unwrap();
        for command in placer.plan(state) {
            commit(state, command).unwrap();
        }
        let task = state.flows().tasks().iter().next().unwrap();
        assert!(task.revision > revision);
        assert_eq!(task.assigned, is_assigned);
    }
}
