//! The rollout option `min_ready`: which value a task gets, its feature level, and older workers.

use super::fixture::Fixture;
use super::{commit, start};
use longshore_state::{Command, InstanceSpec, RolloutOptions, Task, Update, UpgradeOptions, UpgradeTarget};
use longshore_wire::level::{MIN_READY, PLANNED_ROLLOUTS};

fn stored(min_ready_ms: u64) -> RolloutOptions {
    RolloutOptions { min_ready_ms: Some(min_ready_ms), ..RolloutOptions::default() }
}

fn start_with(min_ready_ms: u64) -> Command {
    let Command::StartInstance(spec) = start("a", "all", "name=w0") else { unreachable!() };
    Command::StartInstance(InstanceSpec { rollout_defaults: stored(min_ready_ms), ..spec })
}

fn store(min_ready_ms: u64) -> Command {
    let rollout_defaults = Some(stored(min_ready_ms));
    Command::Update(Box::new(Update { instance: "a".into(), rollout_defaults, ..Update::default() }))
}

fn upgrade(min_ready_ms: Option<u64>) -> Command {
    let options = UpgradeOptions { min_ready_ms, ..UpgradeOptions::default() };
    Command::Upgrade { instance: "a".into(), to: UpgradeTarget::Newest, options, overrides: Default::default() }
}

/// One task with a stored `min_ready` of one second, and a newer version of its app.
fn fixture() -> Fixture {
    let mut fixture = Fixture::new("keep");
    fixture.run(start_with(1000));
    fixture.deploy("scratch");
    fixture
}

fn task(fixture: &Fixture) -> Task {
    fixture.state.flows().tasks().iter().next().unwrap().clone()
}

fn sent_min_ready_ms(fixture: &Fixture) -> Option<u64> {
    fixture.state.flows().deployments().of(&task(fixture)).unwrap().min_ready_ms
}

#[test]
fn rollout_overrides_the_stored_min_ready_once() {
    let mut fixture = fixture();
    assert_eq!(sent_min_ready_ms(&fixture), Some(1000));
    fixture.run(upgrade(Some(600_000)));
    fixture.reload();
    assert_eq!(sent_min_ready_ms(&fixture), Some(600_000));
    fixture.finish_rollout("a");
    fixture.run(Command::RestartTask(task(&fixture).id));
    assert_eq!(sent_min_ready_ms(&fixture), Some(1000));
}

#[test]
fn change_of_min_ready_is_sent_without_a_new_revision() {
    let mut fixture = fixture();
    let revision = task(&fixture).revision;
    fixture.run(store(0));
    assert_eq!((sent_min_ready_ms(&fixture), task(&fixture).revision), (Some(0), revision));

    commit(&mut fixture.state, upgrade(Some(600_000))).unwrap();
    let before = fixture.state.flows().deployments().of(&task(&fixture)).unwrap();
    commit(&mut fixture.state, upgrade(Some(500))).unwrap();
    let after = fixture.state.flows().deployments().of(&task(&fixture)).unwrap();
    assert_eq!((after.min_ready_ms, after.spec.revision), (Some(500), before.spec.revision));
    assert!(after.spec.update > before.spec.update);
}

#[test]
fn only_commands_with_min_ready_need_its_feature_level() {
    let state = fixture().state;
    let level = |command| state.rollouts().plan(command).unwrap().level();
    assert_eq!([start_with(0), store(0), upgrade(Some(0))].map(level), [MIN_READY; 3]);
    assert_eq!(level(upgrade(None)), PLANNED_ROLLOUTS);
    assert!(
        !serde_json::to_string(&(UpgradeOptions::default(), RolloutOptions::default())).unwrap().contains("min_ready")
    );
}
