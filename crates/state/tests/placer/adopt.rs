//! A task that has adopted a project is the only thing that runs it.

use super::fixture::Fixture;
use super::start;
use longshore_state::{Command, Deadlines, RolloutState, Update, UpgradeOptions, UpgradeTarget};
use longshore_wire::Digest;
use longshore_wire::task::TaskState;
use serde_json::json;

/// Widens an instance from one worker to three with `auto_rollback`, and lets that fail. Returns the plan's warnings too.
fn fail_to_widen(flow: &serde_json::Value) -> (Fixture, Vec<String>) {
    let mut fixture = Fixture::new("keep");
    fixture.install(Digest([1; 32]), flow);
    fixture.run(start("a", "all", "name=w0"));
    let options = UpgradeOptions { auto_rollback: true, ..UpgradeOptions::default() };
    let update = Update { instance: "a".into(), selector: Some(String::new()), options, ..Update::default() };
    let widen = Command::Update(Box::new(update));
    let warnings = fixture.state.plan_change(&widen, 0).unwrap().1.remove(0).warnings;
    fixture.run(widen);
    fixture.reported_state = TaskState::Failed;
    let mut deadlines = Deadlines::default();
    for minute in 0..10 {
        fixture.settle();
        deadlines.due_commands(&fixture.state, minute * 60_000).into_iter().for_each(|command| fixture.run(command));
    }
    (fixture, warnings)
}

#[test]
fn a_failed_widening_is_rolled_back_unless_the_flow_adopts() {
    let (plain, warnings) = fail_to_widen(&json!({"args": {}}));
    assert_eq!((plain.tasks(), warnings), (vec!["a@w0".to_owned()], vec![]));

    let (adopting, warnings) = fail_to_widen(&json!({"args": {}, "adopt": "shop"}));
    assert!(warnings[0].ends_with("does not apply to a change of placement with `adopt`"), "{warnings:?}");
    assert_eq!(adopting.state.flows().instance("a").unwrap().rollout.as_ref().unwrap().state, RolloutState::Failed);
    assert!(adopting.tasks().len() > 1);

    let (to, options) = (UpgradeTarget::Previous, UpgradeOptions::default());
    let rollback = Command::Upgrade { instance: "a".into(), to, options, gates: Default::default() };
    let warnings = adopting.state.plan_change(&rollback, 0).unwrap().1.remove(0).warnings;
    assert_eq!(warnings, ["where a task of 'a' ends, a project that it has adopted stays down"]);
}
