//! A task that has adopted a project is the only thing that runs it.

use super::fixture::Fixture;
use super::{EPOCH, commit, connected, id, start};
use longshore_state::{Batch, Command, Deadlines, RolloutState, State, Update, UpgradeOptions, UpgradeTarget};
use longshore_wire::Digest;
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::deployment::{DeploymentStatus, Phase};
use longshore_wire::task::{NodeState, TaskState};
use serde_json::json;

/// Widens an instance from one worker to three with `auto_rollback`, and lets that fail.
fn fail_to_widen(flow: &serde_json::Value) -> Fixture {
    let mut fixture = Fixture::at_level("keep", longshore_wire::level::ADOPTION);
    fixture.install(Digest([1; 32]), flow);
    fixture.run(start("a", "all", "name=w0"));
    let options = UpgradeOptions { auto_rollback: true, ..UpgradeOptions::default() };
    let update = Update { instance: "a".into(), selector: Some(String::new()), options, ..Update::default() };
    let widen = Command::Update(Box::new(update));
    fixture.run(widen);
    fixture.reported_state = TaskState::Failed;
    let mut deadlines = Deadlines::default();
    for minute in 0..10 {
        fixture.settle();
        deadlines.due_commands(&fixture.state, minute * 60_000).into_iter().for_each(|command| fixture.run(command));
    }
    fixture
}

/// At this feature level, the cluster does not know whether a task has adopted anything.
#[test]
fn a_failed_widening_is_rolled_back_unless_that_may_end_an_adopted_project() {
    assert_eq!(fail_to_widen(&json!({"args": {}})).tasks(), ["a@w0"]);

    let adopting = fail_to_widen(&json!({"args": {}, "adopt": "shop"}));
    let rollout = adopting.state.flows().instances().get("a").unwrap().rollout.as_ref().unwrap();
    assert!(rollout.state == RolloutState::Failed && rollout.reason.as_ref().unwrap().contains("would end task"));
    assert!(adopting.tasks().len() > 1);

    let (to, options) = (UpgradeTarget::Previous, UpgradeOptions::default());
    let rollback = Command::Upgrade { instance: "a".into(), to, options, overrides: Default::default() };
    assert!(adopting.state.plan_change(&rollback, 0).is_err_and(|it| it.message.contains("would end task")));

    let narrow = Update { instance: "a".into(), selector: Some("name=w0".into()), ..Update::default() };
    let warnings = adopting.state.plan_change(&Command::Update(Box::new(narrow)), 0).unwrap().1.remove(0).warnings;
    assert_eq!(warnings, ["where a task of 'a' ends, a project that it has adopted stays down"]);
}

/// Lets `w1` report that it has the latest terms, and that its hand-run project still serves.
fn report_hand_run(state: &mut State) {
    let task = state.flows().tasks().at("a", id(1)).unwrap();
    let deployment = DeploymentStatus {
        version: task.version,
        adoption: Some(AdoptionStage::HandRun),
        change: Some(Phase::Due.into()),
        ..DeploymentStatus::default()
    };
    let tasks = json!([{
        "task": task.id, "revision": task.revision, "update": state.flows().deployments().spec(task).unwrap().update,
        "state": "pending", "restarts": 0,
        "since_ms": 0, "deployment": deployment,
    }]);
    let tasks = serde_json::from_value(tasks).unwrap();
    commit(state, Command::ReportTasks { node: id(1), epoch: EPOCH, tasks, ended: vec![] }).unwrap();
}

#[test]
fn no_rollback_ends_a_task_whose_worker_was_lost_after_its_adoption_was_released() {
    let mut fixture = Fixture::new("keep");
    fixture.install(Digest([1; 32]), &json!({"args": {}, "adopt": "shop"}));
    fixture.run(start("a", "all", "name=w0"));
    let options = UpgradeOptions { batch: Batch::Percent(100), ..UpgradeOptions::default() };
    let update = Update { instance: "a".into(), selector: Some(String::new()), options, ..Update::default() };
    fixture.run(Command::Update(Box::new(update)));
    let (state, mut deadlines) = (&mut fixture.state, Deadlines::default());
    let mut advance = |state: &mut State, now_ms| {
        for command in deadlines.due_commands(state, now_ms) {
            commit(state, command).unwrap();
        }
        state.flows().tasks().at("a", id(1)).unwrap().is_staged()
    };
    report_hand_run(state);
    assert!((0..4).any(|round| !advance(state, round * 20_000)), "a wave releases the adoption");
    commit(state, connected(1, NodeState::NotConnected)).unwrap();
    assert!(advance(state, 80_000), "the leader takes the release back");

    let to = UpgradeTarget::Previous;
    let rollback = Command::Upgrade { instance: "a".into(), to, options, overrides: Default::default() };
    assert!(state.plan_change(&rollback, 0).is_err_and(|it| it.message.contains("would end task")));
    commit(state, connected(1, NodeState::Ready)).unwrap();
    report_hand_run(state);
    assert!(state.plan_change(&rollback, 0).is_ok());
}
