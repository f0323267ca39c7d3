//! The gate between a rollout and a reboot.

use super::fixture::Fixture;
use super::{EPOCH, commit, connected, id, start};
use longshore_state::gate::{RebootGate, WaitReason};
use longshore_state::queue::{Action, Job, QueueCommand};
use longshore_state::{Canary, Command, Deadlines, RolloutOverrides, State, UpgradeTarget};
use longshore_wire::deployment::DeploymentStatus;
use longshore_wire::task::NodeState;
use longshore_wire::{Digest, RequestId};
use serde_json::json;

fn upgrade(version: u32, canary: Option<Canary>) -> Command {
    let overrides = RolloutOverrides { canary, ..RolloutOverrides::default() };
    Command::Upgrade {
        instance: "a".into(),
        to: UpgradeTarget::Version(version),
        options: Default::default(),
        overrides,
    }
}

#[test]
fn reboot_waits_for_a_catch_up_that_was_released_before_the_next_rollout() {
    let mut fixture = Fixture::new("keep");
    fixture.label(1, "site=ulm");
    fixture.label(2, "site=ulm");
    fixture.run(start("a", "all", ""));
    for digest in [2, 3] {
        fixture.install(Digest([digest; 32]), &json!({"args": {}, "data": "keep"}));
    }
    fixture.run(connected(1, NodeState::NotConnected));
    fixture.run(upgrade(2, None));
    fixture.finish_rollout("a");

    let state = &mut fixture.state;
    let reboot = Action::Reboot { options: Default::default(), deadline_ms: 60_000, force: false };
    let obstacle = |state: &State| RebootGate::new(state, 0).wait(id(2), &reboot).map(|wait| wait.worker);
    commit(state, connected(1, NodeState::Ready)).unwrap();
    for command in Deadlines::default().due_commands(state, 0) {
        commit(state, command).unwrap();
    }
    assert_eq!(obstacle(state), Some(id(1)));
    commit(state, upgrade(3, Some(Canary::Selector("name=w0".into())))).unwrap();
    assert_eq!(obstacle(state), Some(id(1)));
}

#[test]
fn reboot_waits_for_a_task_that_could_not_start_again_unless_it_is_forced() {
    let mut fixture = Fixture::new("keep");
    let flow = json!({"args": {}, "data": "keep", "serves": {"till": {"port": "80", "allow": []}}});
    fixture.install(Digest([2; 32]), &flow);
    fixture.run(start("a", "all", ""));
    let state = &mut fixture.state;
    let task = state.flows().tasks().at("a", id(1)).unwrap();
    let deployment = DeploymentStatus {
        version: task.version,
        start_obstacle: Some("its files are damaged".to_owned().into()),
        ..DeploymentStatus::default()
    };
    let report = json!([{
        "task": task.id, "revision": task.revision, "state": "running", "restarts": 0, "since_ms": 0,
        "deployment": deployment,
    }]);
    let tasks = serde_json::from_value(report).unwrap();
    commit(state, Command::ReportTasks { node: id(1), epoch: EPOCH, tasks, ended: Default::default() }).unwrap();

    let wait = |force| {
        let reboot = Action::Reboot { options: Default::default(), deadline_ms: 60_000, force };
        RebootGate::new(state, 0).wait(id(1), &reboot).map(|wait| wait.describe(state))
    };
    assert_eq!(wait(false).unwrap(), "until a on w1 could start again (its files are damaged)");
    assert_eq!(wait(true), None);
}

#[test]
fn a_broken_task_stays_broken_while_its_worker_restarts_for_new_settings() {
    // Unlike an offline task, one that is not ready also holds up a rollout.
    assert_eq!(wait_during_new_settings("failed"), WaitReason::NotReady);
}

#[test]
fn a_working_task_counts_as_offline_while_its_worker_restarts_for_new_settings() {
    assert_eq!(wait_during_new_settings("running"), WaitReason::NotConnected);
}

/// Returns what a reboot waits for while the site's other worker, whose task is in this state, takes new settings.
fn wait_during_new_settings(task_state: &str) -> WaitReason {
    let mut fixture = Fixture::new("keep");
    fixture.install(
        Digest([2; 32]),
        &json!({"args": {}, "data": "keep", "serves": {"till": {"port": "80", "allow": []}}}),
    );
    fixture.label(1, "site=ulm");
    fixture.label(2, "site=ulm");
    fixture.run(start("a", "all", ""));
    let state = &mut fixture.state;
    let task = state.flows().tasks().at("a", id(1)).unwrap();
    let report =
        json!([{"task": task.id, "revision": task.revision, "state": task_state, "restarts": 0, "since_ms": 0}]);
    let tasks = serde_json::from_value(report).unwrap();
    commit(state, Command::ReportTasks { node: id(1), epoch: EPOCH, tasks, ended: Default::default() }).unwrap();

    let action = json!({"configure": {"set": {"log.level": "debug"}, "unset": []}});
    let request = json!({"id": RequestId::from_u128(7), "who": "socket", "action": action, "ttl_ms": 60_000});
    let request = serde_json::from_value(request).unwrap();
    commit(state, Command::Queue(QueueCommand::Add { request, workers: vec![id(1)] })).unwrap();
    let job = Job { seq: state.queue().due(state.nodes(), id(1))[0].seq, worker: id(1), id: RequestId::from_u128(8) };
    let (boot, (owner, epoch)) = (RequestId::default(), state.nodes().owner_of(id(1)).unwrap());
    let start = QueueCommand::Start { job, boot, owner, epoch, needs_release: false, machine: None, clearance: None };
    commit(state, Command::Queue(start)).unwrap();
    commit(state, connected(1, NodeState::NotConnected)).unwrap();

    let reboot = Action::Reboot { options: Default::default(), deadline_ms: 60_000, force: false };
    RebootGate::new(state, 0).wait(id(2), &reboot).unwrap().reason
}
