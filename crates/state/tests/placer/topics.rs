//! Tests of flows that declare topics: feature levels, and permissions during an upgrade.

use super::{EPOCH, cluster, commit, id, start};
use longshore_state::placement::Placer;
use longshore_state::{Command, InstanceSpec, State, TopicCommand, UpgradeOptions, UpgradeTarget};
use longshore_wire::level::FLOOR;
use longshore_wire::rights::TopicRight;
use longshore_wire::{Digest, RequestId};
use serde_json::json;

/// The command that installs a version of `app` whose `main` flow declares `topic`.
fn deploy(topic: &str) -> Command {
    let flows = json!({"main": {"args": {}, "topics": [topic]}, "side": {"args": {}, "topics": ["side"]}});
    let digest = Digest([topic.as_bytes()[0]; 32]);
    let manifest =
        json!({"format": 1, "name": "app", "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
    Command::InstallApp {
        manifest: serde_json::from_value(manifest).unwrap(),
        digest,
        size: 1,
        details: Default::default(),
    }
}

/// Commits a command, and then the placer's resulting plan.
pub(super) fn run(state: &mut State, command: Command) {
    commit(state, command).unwrap();
    for command in Placer::default().plan(state) {
        commit(state, command).unwrap();
    }
}

/// A cluster in which worker 1 is below the floor. The newest app version declares topic `a`.
pub(super) fn mixed_cluster() -> State {
    let mut state = cluster(2);
    run(&mut state, Command::SetWorkerLevel { node: id(1), boot: RequestId::default(), level: FLOOR - 1 });
    run(&mut state, deploy("a"));
    state
}

#[test]
fn worker_below_the_floor_gets_no_partition() {
    let mut state = mixed_cluster();
    run(&mut state, Command::Topic(TopicCommand::Create { topic: "a".into(), partitions: Some(6), keep: None }));
    let spec = InstanceSpec { instance: "i".into(), app: "app".into(), flow: "main".into(), ..InstanceSpec::default() };
    run(&mut state, Command::StartInstance(spec.with_on("partitions:a").unwrap()));
    assert_eq!(
        Vec::from_iter(state.flows().tasks().iter().map(|task| (task.node, task.partitions.len()))),
        [(id(0), 6)]
    );
}

#[test]
fn replaced_process_retains_topic_access_until_it_exits() {
    let allowed = |state: &State| {
        ["a", "b", "side"].map(|topic| {
            state
                .flows()
                .rights()
                .check_topic_right(state.flows().tasks().iter().next().unwrap(), topic, TopicRight::Read)
                .is_ok()
        })
    };
    let report = |state: &mut State| {
        let task = state.flows().tasks().iter().next().unwrap();
        let tasks =
            json!([{"task": task.id, "revision": task.revision, "state": "running", "restarts": 0, "since_ms": 0}]);
        let tasks = serde_json::from_value(tasks).unwrap();
        run(state, Command::ReportTasks { node: id(0), epoch: EPOCH, tasks, ended: Vec::new() });
    };
    let mut state = mixed_cluster();
    run(&mut state, start("i", "one", ""));
    report(&mut state);
    run(&mut state, deploy("b"));
    assert_eq!(allowed(&state), [true, false, false]);
    run(
        &mut state,
        Command::Upgrade {
            instance: "i".into(),
            to: UpgradeTarget::Newest,
            options: UpgradeOptions::default(),
            overrides: Default::default(),
        },
    );
    assert_eq!(allowed(&state), [true, true, false]);
    report(&mut state);
    assert_eq!(allowed(&state), [false, true, false]);
}
