//! Tests that tasks are placed with their data, and that removals delete data only when it is due.

use super::{EPOCH, cluster, commit, connected, id, register, start};
use longshore_state::placement::Placer;
use longshore_state::{
    Command, ControlNode, DesiredInstanceState, LEVEL, State, UpgradeOptions, UpgradeTarget, snapshot,
};
use longshore_wire::data::RemovalAction::{Expire, Purge, SetAside};
use longshore_wire::task::{DesiredNodeState, NodeState, TaskStatus};
use longshore_wire::{Code, Digest, NodeId, RequestId};
use serde_json::json;

const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;

/// A cluster with three workers that execute commands immediately.
struct Fixture {
    state: State,
    placer: Placer,
}

impl Fixture {
    /// Creates the cluster at the current feature level, and deploys `app` with this data policy.
    fn new(policy: &str) -> Self {
        let mut fixture = Self { state: cluster(3), placer: Placer::default() };
        let node = NodeId::from_u128(1);
        let boot = RequestId::default();
        let level = LEVEL;
        let control = ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "2".into(), level };
        fixture.run(Command::RegisterControl(control));
        fixture.run(Command::SetLevel { level });
        for worker in 0..3 {
            fixture.run(Command::SetWorkerLevel { node: id(worker), boot, level });
        }
        fixture.deploy(policy);
        fixture
    }

    /// Installs a version of `app` whose flow has this data policy.
    fn deploy(&mut self, policy: &str) {
        let digest = Digest([policy.as_bytes()[0]; 32]);
        let flows = json!({"main": {"args": {}, "data": policy}});
        let manifest =
            json!({"format": 1, "name": "app", "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
        self.run(Command::InstallApp { manifest: serde_json::from_value(manifest).unwrap(), digest, size: 1 });
    }

    /// Commits a command, and lets the placer and the workers react.
    fn run(&mut self, command: Command) {
        commit(&mut self.state, command).unwrap();
        self.settle();
    }

    /// Runs three rounds in which the placer plans and connected workers report their assigned tasks as running.
    fn settle(&mut self) {
        for _ in 0..3 {
            for command in self.placer.plan(&self.state) {
                commit(&mut self.state, command).unwrap();
            }
            let state = self.state.clone();
            for node in state.workers().filter(|node| !node.is_disconnected()).map(|node| node.id) {
                let running = state.tasks_on(node).filter(|task| task.assigned).map(|task| {
                    json!({"task": task.id, "revision": task.revision, "state": "running", "restarts": 0, "since_ms": 0})
                });
                let tasks: Vec<TaskStatus> = serde_json::from_value(running.collect()).unwrap();
                let ended = state.ended_tasks(node, &tasks);
                commit(&mut self.state, Command::ReportTasks { node, epoch: EPOCH, tasks, ended }).unwrap();
            }
        }
    }

    fn stop(&mut self, instance: &str) {
        self.run(Command::SetInstance { instance: instance.into(), desired: DesiredInstanceState::Stopped });
    }

    /// Drains the worker with this 0-based index, and reports it as stopped.
    fn drain(&mut self, worker: usize) {
        self.run(Command::SetDesiredState {
            nodes: vec![id(worker)],
            desired: DesiredNodeState::Drained,
            grace_ms: None,
        });
        self.run(connected(worker, NodeState::Stopped));
    }

    /// Round-trips the state through a snapshot.
    fn reload(&mut self) {
        let mut bytes = Vec::new();
        snapshot::write(&self.state, &[], &mut bytes).unwrap();
        self.state = snapshot::read(&mut &bytes[..]).unwrap().0;
    }

    /// Formats each task as `INSTANCE@WORKER`, followed by its data note.
    fn tasks(&self) -> Vec<String> {
        let lines = self.state.tasks().map(|task| {
            let node = &self.state.node(task.node).unwrap().name;
            let note = task.data_note.as_deref().unwrap_or("");
            format!("{}@{node} {note}", task.instance).trim().to_owned()
        });
        lines.collect()
    }
}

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
    let closed = fixture.state.workers().map(|node| (node.id, node.closing.unwrap().revision)).collect();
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
        assert!(!fixture.state.tasks().next().unwrap().leased);
        for (worker, label) in [(0, "rack=1"), (1, "rack=9")] {
            fixture.run(Command::SetLabels { nodes: vec![id(worker)], set: label.parse().unwrap(), removed: vec![] });
        }
        assert!(fixture.tasks().is_empty());
        fixture.stop("db");
        fixture.run(start("db", "one", ""));
        assert_eq!(fixture.tasks(), ["db@w1"]);
        fixture.drain(1);
        fixture.reload();
        let reason = fixture.state.unplaced(fixture.state.instance("db").unwrap(), 0).unwrap().reason;
        assert!(
            reason.contains("pinned to 'w1'") && fixture.state.instances_pinned_to(id(1)).contains("db"),
            "{reason}"
        );
        fixture.run(release);
        assert!(fixture.tasks()[0].starts_with("db@w0"));
    }
}

/// Restores the cluster from its current state.
fn restore(state: &mut State) {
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
    let epoch = state.owner_of(node).unwrap().1;
    commit(state, Command::ReportTasks { node, epoch, tasks: tasks.clone(), ended: vec![] }).unwrap();
    assert!(!state.would_adopt(node, &tasks), "the worker would never get commands again");
}

#[test]
fn pin_follows_task_adopted_after_restore() {
    let mut fixture = Fixture::new("pinned");
    fixture.run(start("db", "one", ""));
    assert!(fixture.state.instances_pinned_to(id(0)).contains("db"));
    restore(&mut fixture.state);
    report(&mut fixture.state, 1, "db-3", 500);
    assert!(
        fixture.state.instances_pinned_to(id(0)).is_empty() && fixture.state.instances_pinned_to(id(1)).contains("db")
    );
    report(&mut fixture.state, 2, "db-4", 600);
    assert_eq!(fixture.tasks(), ["db@w1 data from after the restored snapshot is on 'w2'"]);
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
        fixture.state.instances_pinned_to(id(0)).is_empty() && fixture.state.instances_pinned_to(id(1)).contains("db")
    );
}

#[test]
fn outdated_worker_is_skipped_or_reported_as_needing_upgrade() {
    let mut fixture = Fixture::new("pinned");
    fixture.run(Command::SetWorkerLevel { node: id(0), boot: RequestId::default(), level: 2 });
    fixture.run(start("db", "one", ""));
    assert_eq!(fixture.tasks(), ["db@w1"]);
    commit(&mut fixture.state, start("everywhere", "all", "")).unwrap();
    for command in fixture.placer.plan(&fixture.state) {
        commit(&mut fixture.state, command).unwrap();
    }
    let view = fixture.state.task_view(fixture.state.tasks_on(id(0)).next().unwrap(), Some(NodeState::Ready), 0);
    assert_eq!(view.state.to_string(), "pending");
    assert!(view.reason.unwrap().starts_with("upgrade this worker"));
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
        gates: Default::default(),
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
fn data_is_deleted_after_a_week_or_a_purge_and_never_after_a_restore() {
    let due = |state: &State, now| (state.removals("app", now)[0].action, state.may_delete_data("app", now));
    let mut fixture = Fixture::new("keep");
    fixture.run(Command::RemoveApp { app: "app".into() });
    fixture.reload();
    assert_eq!([due(&fixture.state, WEEK_MS - 1), due(&fixture.state, WEEK_MS)], [(SetAside, false), (Expire, true)]);
    let removed = fixture.state.clone();
    fixture.run(Command::PurgeApp { app: "app".into() });
    assert_eq!(due(&fixture.state, 0), (Purge, true));
    for mut state in [removed, fixture.state.clone()] {
        state.restore(state.applied() + 1, None, NodeId::from_u128(99), 1);
        assert_eq!(due(&state, 2 * WEEK_MS), (SetAside, false));
    }
    fixture.deploy("keep");
    assert_eq!(due(&fixture.state, 0), (Purge, false), "a worker of 0.1.0 would delete the new data too");
    assert!(fixture.state.removals("app", 0)[0].redeployed);
}
