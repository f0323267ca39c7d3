//! Tasks stay with their data, and removals delete it only when they may.

use super::{EPOCH, cluster, commit, connected, id, register, start};
use longshore_state::placement::Placer;
use longshore_state::{Command, ControlNode, LEVEL, State, Target, UpgradeOptions, Wanted, snapshot};
use longshore_wire::data::RemovalAction::{Expire, Purge, SetAside};
use longshore_wire::task::{NodeState, TaskStatus, WantedState};
use longshore_wire::{Code, Digest, NodeId, RequestId};
use serde_json::json;

const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;

/// Three workers that obey at once.
struct Rig {
    state: State,
    placer: Placer,
}

impl Rig {
    fn new(policy: &str) -> Self {
        let mut rig = Self { state: cluster(3), placer: Placer::default() };
        let (node, boot, level) = (NodeId::from_u128(1), RequestId::default(), LEVEL);
        let control = ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "2".into(), level };
        rig.run(Command::RegisterControl(control));
        rig.run(Command::SetLevel { level });
        (0..3).for_each(|worker| rig.run(Command::SetWorkerLevel { node: id(worker), boot, level }));
        rig.deploy(policy);
        rig
    }

    fn deploy(&mut self, policy: &str) {
        let (digest, flows) = (Digest([policy.as_bytes()[0]; 32]), json!({"main": {"args": {}, "data": policy}}));
        let manifest =
            json!({"format": 1, "name": "app", "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
        self.run(Command::InstallApp { manifest: serde_json::from_value(manifest).unwrap(), digest, size: 1 });
    }

    fn run(&mut self, command: Command) {
        commit(&mut self.state, command).unwrap();
        self.settle();
    }

    fn settle(&mut self) {
        for _ in 0..3 {
            for command in self.placer.plan(&self.state) {
                commit(&mut self.state, command).unwrap();
            }
            let state = self.state.clone();
            for node in state.workers().filter(|node| !node.is_away()).map(|node| node.id) {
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
        self.run(Command::SetInstance { instance: instance.into(), wanted: Wanted::Stopped });
    }

    fn drain(&mut self, worker: usize) {
        self.run(Command::SetWanted { nodes: vec![id(worker)], wanted: WantedState::Drained, grace_ms: None });
        self.run(connected(worker, NodeState::Stopped));
    }

    fn reload(&mut self) {
        let mut bytes = Vec::new();
        snapshot::write(&self.state, &[], &mut bytes).unwrap();
        self.state = snapshot::read(&mut &bytes[..]).unwrap().0;
    }

    /// `INSTANCE@WORKER`, each with its note.
    fn tasks(&self) -> Vec<String> {
        let shown = self.state.tasks().map(|task| {
            let (node, note) = (&self.state.node(task.node).unwrap().name, task.data_note.as_deref().unwrap_or(""));
            format!("{}@{node} {note}", task.instance).trim().to_owned()
        });
        shown.collect()
    }
}

#[test]
fn a_started_instance_returns_to_its_data_unless_that_is_scratch() {
    for (policy, expected) in [("keep", ["db@w1", "db@w2"]), ("scratch", ["db@w0", "db@w1"])] {
        let mut rig = Rig::new(policy);
        rig.run(start("db", "2", "rack!=0"));
        rig.stop("db");
        rig.reload();
        if policy == "keep" {
            rig.run(Command::RemoveNode { node: id(2) });
            rig.run(register(2));
            rig.run(connected(2, NodeState::Ready));
        }
        rig.run(start("db", "2", ""));
        assert_eq!(rig.tasks(), expected);
    }
}

#[test]
fn after_an_outage_the_placer_waits_a_while_for_the_workers_with_the_data() {
    let mut rig = Rig::new("keep");
    rig.placer.set_time(0);
    ["a", "b", "c"].into_iter().for_each(|name| rig.run(start(name, "one", "")));
    (0..3).for_each(|worker| rig.run(connected(worker, NodeState::NotConnected)));
    let closed = rig.state.workers().map(|node| (node.id, node.closing.unwrap().revision)).collect();
    rig.run(Command::ReleaseWorkers(closed));
    rig.run(connected(1, NodeState::Ready));
    assert_eq!(rig.tasks(), ["b@w1"]);
    rig.run(connected(0, NodeState::Ready));
    assert_eq!(rig.tasks(), ["a@w0", "b@w1"]);
    rig.placer.set_time(20_000);
    rig.settle();
    assert_eq!(rig.tasks()[2], "c@w0 started empty; earlier data is on 'w2'");
    rig.run(connected(2, NodeState::Ready));
    rig.drain(0);
    assert_eq!(rig.tasks()[2], "c@w2 started with older data; newer data is on 'w0'");
}

#[test]
fn only_an_explicit_command_releases_a_pin() {
    let delete = Command::SetDataLocation { instance: "db".into(), app: "app".into(), node: id(1), present: false };
    for release in [delete, Command::RemoveNode { node: id(1) }] {
        let mut rig = Rig::new("pinned");
        rig.run(start("db", "one", "rack=1"));
        assert!(!rig.state.tasks().next().unwrap().leased);
        for (worker, label) in [(0, "rack=1"), (1, "rack=9")] {
            rig.run(Command::SetLabels { nodes: vec![id(worker)], set: label.parse().unwrap(), removed: vec![] });
        }
        assert!(rig.tasks().is_empty());
        rig.stop("db");
        rig.run(start("db", "one", ""));
        assert_eq!(rig.tasks(), ["db@w1"]);
        rig.drain(1);
        rig.reload();
        let reason = rig.state.unplaced(rig.state.instance("db").unwrap(), 0).unwrap().reason;
        assert!(reason.contains("pinned to 'w1'") && rig.state.pinned_to(id(1)).contains("db"), "{reason}");
        rig.run(release);
        assert!(rig.tasks()[0].starts_with("db@w0"));
    }
}

/// Restores the cluster from its present state.
fn restore(state: &mut State) {
    let (node, boot, level) = (NodeId::from_u128(99), RequestId::default(), LEVEL);
    state.restore(state.applied() + 1, None, node, 1);
    let control = ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "2".into(), level };
    commit(state, Command::RegisterControl(control)).unwrap();
    commit(state, Command::SetRing { owners: vec![node] }).unwrap();
}

fn report(state: &mut State, worker: usize, task: &str, revision: u64) {
    let running = json!([{"task": task, "revision": revision, "state": "running", "restarts": 0, "since_ms": 0}]);
    let tasks: Vec<TaskStatus> = serde_json::from_value(running).unwrap();
    let (node, epoch) = (id(worker), state.owner_of(id(worker)).unwrap().1);
    commit(state, Command::ReportTasks { node, epoch, tasks: tasks.clone(), ended: vec![] }).unwrap();
    assert!(!state.would_adopt(node, &tasks), "the worker would never get orders again");
}

#[test]
fn a_pin_follows_a_task_that_is_adopted_after_a_restore() {
    let mut rig = Rig::new("pinned");
    rig.run(start("db", "one", ""));
    assert!(rig.state.pinned_to(id(0)).contains("db"));
    restore(&mut rig.state);
    report(&mut rig.state, 1, "db-3", 500);
    assert!(rig.state.pinned_to(id(0)).is_empty() && rig.state.pinned_to(id(1)).contains("db"));
    report(&mut rig.state, 2, "db-4", 600);
    assert_eq!(rig.tasks(), ["db@w1 data from after the restored snapshot is on 'w2'"]);
}

#[test]
fn after_a_restore_replicas_name_a_worker_with_newer_data() {
    let mut rig = Rig::new("keep");
    rig.run(start("db", "2", ""));
    restore(&mut rig.state);
    report(&mut rig.state, 2, "db-4", 600);
    let noted = |task| format!("{task} data from after the restored snapshot is on 'w2'");
    assert_eq!(rig.tasks(), ["db@w0", "db@w1"].map(noted));
}

#[test]
fn after_a_restore_tasks_go_where_they_ran_last() {
    let mut rig = Rig::new("keep");
    rig.run(start("db", "one", ""));
    restore(&mut rig.state);
    report(&mut rig.state, 2, "db-4", 600);
    report(&mut rig.state, 2, "later-4", 700);
    rig.reload();
    report(&mut rig.state, 1, "db-3", 500);
    commit(&mut rig.state, start("later", "one", "")).unwrap();
    for command in Placer::default().plan(&rig.state) {
        commit(&mut rig.state, command).unwrap();
    }
    assert_eq!(rig.tasks(), ["db@w2", "later@w2"]);
}

#[test]
fn a_stopped_instance_is_pinned_where_it_ran_after_the_snapshot() {
    let mut rig = Rig::new("pinned");
    rig.run(start("db", "one", ""));
    rig.stop("db");
    restore(&mut rig.state);
    report(&mut rig.state, 1, "db-3", 500);
    commit(&mut rig.state, start("db", "one", "")).unwrap();
    assert!(rig.state.pinned_to(id(0)).is_empty() && rig.state.pinned_to(id(1)).contains("db"));
}

#[test]
fn an_old_worker_is_passed_over_or_asked_to_upgrade() {
    let mut rig = Rig::new("pinned");
    rig.run(Command::SetWorkerLevel { node: id(0), boot: RequestId::default(), level: 2 });
    rig.run(start("db", "one", ""));
    assert_eq!(rig.tasks(), ["db@w1"]);
    commit(&mut rig.state, start("everywhere", "all", "")).unwrap();
    for command in rig.placer.plan(&rig.state) {
        commit(&mut rig.state, command).unwrap();
    }
    let view = rig.state.task_view(rig.state.tasks_on(id(0)).next().unwrap(), Some(NodeState::Ready), 0);
    assert_eq!(view.state.to_string(), "pending");
    assert!(view.reason.unwrap().starts_with("upgrade this worker"));
}

#[test]
fn an_instance_that_becomes_pinned_waits_for_its_data() {
    let mut rig = Rig::new("keep");
    rig.run(start("db", "one", ""));
    rig.deploy("pinned");
    let upgrade = Command::Upgrade { instance: "db".into(), to: Target::Newest, options: UpgradeOptions::default() };
    assert_eq!(commit(&mut rig.state, upgrade).unwrap_err().code, Code::Conflict);
    rig.stop("db");
    rig.run(connected(0, NodeState::NotConnected));
    assert_eq!(commit(&mut rig.state, start("db", "partitions:4", "")).unwrap_err().code, Code::Invalid);
    rig.run(start("db", "2", ""));
    assert_eq!(rig.tasks(), ["db@w1"]);
    rig.run(connected(0, NodeState::Ready));
    assert_eq!(rig.tasks(), ["db@w0", "db@w1"]);
}

#[test]
fn data_is_deleted_after_a_week_or_a_purge_and_never_after_a_restore() {
    let due = |state: &State, now| (state.removals("app", now)[0].action, state.may_delete_data("app", now));
    let mut rig = Rig::new("keep");
    rig.run(Command::RemoveApp { app: "app".into() });
    rig.reload();
    assert_eq!([due(&rig.state, WEEK_MS - 1), due(&rig.state, WEEK_MS)], [(SetAside, false), (Expire, true)]);
    let removed = rig.state.clone();
    rig.run(Command::PurgeApp { app: "app".into() });
    assert_eq!(due(&rig.state, 0), (Purge, true));
    for mut state in [removed, rig.state.clone()] {
        state.restore(state.applied() + 1, None, NodeId::from_u128(99), 1);
        assert_eq!(due(&state, 2 * WEEK_MS), (SetAside, false));
    }
    rig.deploy("keep");
    assert_eq!(due(&rig.state, 0), (Purge, false), "a worker of 0.1.0 would delete the new data too");
    assert!(rig.state.removals("app", 0)[0].redeployed);
}
