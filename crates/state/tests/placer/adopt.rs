//! A task that has adopted a project is the only thing that runs it.

use super::fixture::Fixture;
use super::start;
use longshore_state::{Command, Deadlines, RolloutState, Update, UpgradeOptions, UpgradeTarget};
use longshore_wire::Digest;
use longshore_wire::task::TaskState;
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
    let rollout = adopting.state.flows().instance("a").unwrap().rollout.as_ref().unwrap();
    assert!(rollout.state == RolloutState::Failed && rollout.reason.as_ref().unwrap().contains("would end task"));
    assert!(adopting.tasks().len() > 1);

    let (to, options) = (UpgradeTarget::Previous, UpgradeOptions::default());
    let rollback = Command::Upgrade { instance: "a".into(), to, options, gates: Default::default() };
    assert!(adopting.state.plan_change(&rollback, 0).is_err_and(|it| it.message.contains("would end task")));

    let narrow = Update { instance: "a".into(), selector: Some("name=w0".into()), ..Update::default() };
    let warnings = adopting.state.plan_change(&Command::Update(Box::new(narrow)), 0).unwrap().1.remove(0).warnings;
    assert_eq!(warnings, ["where a task of 'a' ends, a project that it has adopted stays down"]);
}
