//! Tests that tasks are placed with their data, and that removals delete data only after a purge.

use super::fixture::Fixture;
use super::{commit, connected, id, register, start};
use longshore_state::placement::Placer;
use longshore_state::{Command, ControlNode, LEVEL, State, UpgradeOptions, UpgradeTarget};
use longshore_wire::data::RemovalAction::{Purge, SetAside};
use longshore_wire::task::{NodeState, TaskStatus};
use longshore_wire::{Code, NodeId, RequestId};
use serde_json::json;

#[test]
fn restarted_instance_is_placed_with_its_data_unless_policy_is_scratch() {
    for (policy, expected) in [("keep", ["db@w1", "db@w2"]), ("scratch", ["db@w0", "db@w1"])] {
        let mut fixture = Fixture::new(policy);
        fixture.run(start("db", "2", "rack!=0"));
        fixture.stop("db");
        fixture.reload();
        if policy == "keep" {
            fixture.run(Command::RemoveNode { node: id(2) });
            fixture.run(register(2));
            fixture.run(connected(2, NodeState::Ready));
        }
        fixture.run(start("db", "2", ""));
        assert_eq!(fixture.tasks(), expected);
    }
}

#[test]
fn after_outage_placer_briefly_waits_for_workers_with_data() {
    let mut fixture = Fixture::new("keep");
    fixture.placer.set_time(0);
    for name in ["a", "b", "c"] {
        fixture.run(start(name, "one", ""));
    }
    for worker in 0..3 {
        fixture.run(connected(worker, NodeState::NotConnected));
    }
    let closed = fixture.state.nodes().workers().map(|node| (node.id, node.closing.unwrap().revision)).collect();
    fixture.run(Command::ReleaseWorkers(closed));
    fixture.run(connected(1, NodeState::Ready));
    assert_eq!(fixture.tasks(), ["b@w1"]);
    fixture.run(connected(0, NodeState::Ready));
    assert_eq!(fixture.tasks(), ["a@w0", "b@w1"]);
    fixture.placer.set_time(20_000);
    fixture.settle();
    assert_eq!(fixture.tasks()[2], "c@w0 started empty; earlier data is on 'w2'");
    fixture.run(connected(2, NodeState::Ready));
    fixture.drain(0);
    assert_eq!(fixture.tasks()[2], "c@w2 started with older data; newer data is on 'w0'");
}

/// Checks that an instance stays pinned to the worker that has its data until an operator releases the pin.
#[test]
fn only_explicit_command_releases_pin() {
    let delete = Command::SetDataLocation { instance: "db".into(), app: "app".into(), node: id(1), present: false };
    for release in [delete, Command::RemoveNode { node: id(1) }] {
        let mut fixture = Fixture::new("pinned");
        fixture.run(start("db", "one", "rack=1"));
        assert!(!fixture.state.flows().tasks().iter().next().unwrap().leased);
        for (worker, label) in [(0, "rack=1"), (1, "rack=9")] {
            fixture.run(Command::SetLabels { nodes: vec![id(worker)], set: label.parse().unwrap(), removed: vec![] });
        }
        assert!(fixture.tasks().is_empty());
        fixture.stop("db");
        fixture.run(start("db", "one", ""));
        assert_eq!(fixture.tasks(), ["db@w1"]);
        fixture.drain(1);
        fixture.reload();
        let reason = fixture.state.unplaced(fixture.state.flows().instances().get("db").unwrap(), 0).unwrap().reason;
        assert!(
            reason.contains("pinned to 'w1'") && fixture.state.flows().data().instances_pinned_to(id(1)).contains("db"),
            "{reason}"
        );
        fixture.run(release);
        assert!(fixture.tasks()[0].starts_with("db@w0"));
    }
}

/// Restores the cluster from its current state.
pub(super) fn restore(state: &mut State) {
    let node = NodeId::from_u128(99);
    let boot = RequestId::default();
    let level = LEVEL;
    state.restore(state.applied() + 1, None, node, 1);
    let control = ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "2".into(), level };
    commit(state, Command::RegisterControl(control)).unwrap();
    commit(state, Command::SetRing { owners: vec![node] }).unwrap();
}

/// Commits a report that `task` is the worker's only running task, and checks that nothing is left to adopt.
fn report(state: &mut State, worker: usize, task: &str, revision: u64) {
    let running = json!([{"task": task, "revision": revision, "state": "running", "restarts": 0, "since_ms": 0}]);
    let tasks: Vec<TaskStatus> = serde_json::from_value(running).unwrap();
    let node = id(worker);
    let epoch = state.nodes().owner_of(node).unwrap().1;
    commit(state, Command::ReportTasks { node, epoch, tasks: tasks.clone(), ended: vec![] }).unwrap();
    assert!(!state.flows().would_adopt(node, &tasks), "the worker would never get commands again");
}

#[test]
fn pin_follows_task_adopted_after_restore() {
    let mut fixture = Fixture::new("pinned");
    fixture.run(start("db", "one", ""));
    assert!(fixture.state.flows().data().instances_pinned_to(id(0)).contains("db"));
    restore(&mut fixture.state);
    report(&mut fixture.state, 1, "db-3", 500);
    assert!(
        fixture.state.flows().data().instances_pinned_to(id(0)).is_empty()
            && fixture.state.flows().data().instances_pinned_to(id(1)).contains("db")
    );
    report(&mut fixture.state, 2, "db-4", 600);
    assert_eq!(fixture.tasks(), ["db@w1 data from after the restored snapshot is on 'w2'"]);
}

#[test]
fn in_strict_mode_a_report_after_a_restore_obtains_no_flow_of_other_workers() {
    for (policy, worker, expected) in [("pinned", 2, "db@w0"), ("keep", 2, "db@w0"), ("pinned", 1, "db@w1")] {
        let mut fixture = Fixture::new(policy);
        fixture.run(Command::SetStrict { strict: true });
        fixture.run(start("db", "one", "rack=0 || rack=1"));
        restore(&mut fixture.state);
        report(&mut fixture.state, worker, &format!("db-{}", worker + 2), 500);
        assert_eq!(fixture.tasks(), [expected], "{policy}");
    }
}

#[test]
fn after_restore_replicas_get_note_about_worker_with_newer_data() {
    let mut fixture = Fixture::new("keep");
    fixture.run(start("db", "2", ""));
    restore(&mut fixture.state);
    report(&mut fixture.state, 2, "db-4", 600);
    let with_note = |task| format!("{task} data from after the restored snapshot is on 'w2'");
    assert_eq!(fixture.tasks(), ["db@w0", "db@w1"].map(with_note));
}

#[test]
fn after_restore_tasks_are_placed_where_they_last_ran() {
    let mut fixture = Fixture::new("keep");
    fixture.run(start("db", "one", ""));
    restore(&mut fixture.state);
    report(&mut fixture.state, 2, "db-4", 600);
    report(&mut fixture.state, 2, "later-4", 700);
    fixture.reload();
    report(&mut fixture.state, 1, "db-3", 500);
    commit(&mut fixture.state, start("later", "one", "")).unwrap();
    for command in Placer::default().plan(&fixture.state) {
        commit(&mut fixture.state, command).unwrap();
    }
    assert_eq!(fixture.tasks(), ["db@w2", "later@w2"]);
}

#[test]
fn stopped_instance_is_pinned_where_it_ran_after_snapshot() {
    let mut fixture = Fixture::new("pinned");
    fixture.run(start("db", "one", ""));
    fixture.stop("db");
    restore(&mut fixture.state);
    report(&mut fixture.state, 1, "db-3", 500);
    commit(&mut fixture.state, start("db", "one", "")).unwrap();
    assert!(
        fixture.state.flows().data().instances_pinned_to(id(0)).is_empty()
            && fixture.state.flows().data().instances_pinned_to(id(1)).contains("db")
    );
}

#[test]
fn instance_that_becomes_pinned_waits_for_its_data() {
    let mut fixture = Fixture::new("keep");
    fixture.run(start("db", "one", ""));
    fixture.deploy("pinned");
    let upgrade = Command::Upgrade {
        instance: "db".into(),
        to: UpgradeTarget::Newest,
        options: UpgradeOptions::default(),
        overrides: Default::default(),
    };
    assert_eq!(commit(&mut fixture.state, upgrade).unwrap_err().code, Code::Conflict);
    fixture.stop("db");
    fixture.run(connected(0, NodeState::NotConnected));
    assert_eq!(commit(&mut fixture.state, start("db", "partitions:4", "")).unwrap_err().code, Code::Invalid);
    fixture.run(start("db", "2", ""));
    assert_eq!(fixture.tasks(), ["db@w1"]);
    fixture.run(connected(0, NodeState::Ready));
    assert_eq!(fixture.tasks(), ["db@w0", "db@w1"]);
}

#[test]
fn data_is_deleted_only_after_a_purge_and_never_after_a_restore() {
    let due = |state: &State| state.flows().removals().of_app("app")[0].action;
    let mut fixture = Fixture::new("keep");
    fixture.run(Command::RemoveApp { app: "app".into() });
    fixture.reload();
    assert_eq!(due(&fixture.state), SetAside);
    let removed = fixture.state.clone();
    fixture.run(Command::PurgeApp { app: "app".into() });
    assert_eq!(due(&fixture.state), Purge);
    for mut state in [removed, fixture.state.clone()] {
        state.restore(state.applied() + 1, None, NodeId::from_u128(99), 1);
        assert_eq!(due(&state), SetAside);
    }
    fixture.deploy("keep");
    assert_eq!(due(&fixture.state), Purge);
    assert!(fixture.state.flows().removals().of_app("app")[0].redeployed);
}
