//! A small cluster in which the placer and the workers react to each command.

use super::{EPOCH, cluster_at_level, commit, connected, id};
use longshore_state::placement::{Placer, Unplaced};
use longshore_state::{Command, ControlNode, Deadlines, DesiredInstanceState, LEVEL, RolloutState, State, snapshot};
use longshore_wire::deployment::MIN_READY_TIME_MS;
use longshore_wire::task::{DesiredNodeState, NodeState, TaskState, TaskStatus};
use longshore_wire::{Digest, NodeId, RequestId};
use serde_json::{Value, json};

/// A cluster with three workers that execute commands immediately.
pub(super) struct Fixture {
    pub(super) state: State,
    pub(super) placer: Placer,
    /// The state in which workers report their tasks.
    pub(super) reported_state: TaskState,
}

impl Fixture {
    /// Creates the cluster at the current feature level, and deploys `app` with this data policy.
    pub(super) fn new(policy: &str) -> Self {
        Self::at_level(policy, LEVEL)
    }

    /// Like [`Fixture::new`], but raises the feature level only to `cluster_level`. All nodes support the current one.
    pub(super) fn at_level(policy: &str, cluster_level: u32) -> Self {
        let mut fixture = Self {
            state: cluster_at_level(3, cluster_level),
            placer: Placer::default(),
            reported_state: TaskState::Running,
        };
        let node = NodeId::from_u128(1);
        let boot = RequestId::default();
        let level = LEVEL;
        let control = ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "2".into(), level };
        fixture.run(Command::RegisterControl(control));
        fixture.deploy(policy);
        fixture
    }

    /// Installs a version of `app` whose flow has this data policy.
    pub(super) fn deploy(&mut self, policy: &str) {
        self.install(Digest([policy.as_bytes()[0]; 32]), &json!({"args": {}, "data": policy}));
    }

    /// Installs a version of `app` with this flow.
    pub(super) fn install(&mut self, digest: Digest, flow: &Value) {
        let flows = json!({"main": flow});
        let manifest =
            json!({"format": 1, "name": "app", "sha256": digest, "runtime": "exec", "flows": flows, "files": []});
        self.run(Command::InstallApp {
            manifest: serde_json::from_value(manifest).unwrap(),
            digest,
            size: 1,
            details: Default::default(),
        });
    }

    /// Commits a command, and lets the placer and the workers react.
    pub(super) fn run(&mut self, command: Command) {
        commit(&mut self.state, command).unwrap();
        self.settle();
    }

    /// Runs three rounds in which the placer plans and connected workers report their assigned tasks.
    pub(super) fn settle(&mut self) {
        for _ in 0..3 {
            for command in self.placer.plan(&self.state) {
                commit(&mut self.state, command).unwrap();
            }
            let state = self.state.clone();
            for node in state.nodes().workers().filter(|node| !node.is_disconnected()).map(|node| node.id) {
                let running = state.flows().tasks().on(node).filter(|task| task.assigned).map(|task| {
                    json!({"task": task.id, "revision": task.revision, "state": self.reported_state, "restarts": 0, "since_ms": 0})
                });
                let tasks: Vec<TaskStatus> = serde_json::from_value(running.collect()).unwrap();
                let ended = state.flows().tasks().ended_on(node, &tasks);
                commit(&mut self.state, Command::ReportTasks { node, epoch: EPOCH, tasks, ended }).unwrap();
            }
        }
    }

    pub(super) fn stop(&mut self, instance: &str) {
        self.run(Command::SetInstance { instance: instance.into(), desired: DesiredInstanceState::Stopped });
    }

    pub(super) fn label(&mut self, worker: usize, labels: &str) {
        self.run(Command::SetLabels { nodes: vec![id(worker)], set: labels.parse().unwrap(), removed: vec![] });
    }

    /// Drains the worker with this 0-based index, and reports it as stopped.
    pub(super) fn drain(&mut self, worker: usize) {
        self.run(Command::SetDesiredState {
            nodes: vec![id(worker)],
            desired: DesiredNodeState::Drained,
            grace_ms: None,
        });
        self.run(connected(worker, NodeState::Stopped));
    }

    pub(super) fn unplaced(&self, instance: &str) -> Option<Unplaced> {
        self.state.unplaced(self.state.flows().instances().get(instance).unwrap(), 0)
    }

    /// Lets every remaining wave of an instance's rollout succeed.
    pub(super) fn finish_rollout(&mut self, instance: &str) {
        let mut deadlines = Deadlines::default();
        for round in 0..20 {
            let rollout = self.state.flows().instances().get(instance).unwrap().rollout.clone().unwrap();
            if rollout.state == RolloutState::Complete {
                return;
            }
            for command in deadlines.due_commands(&self.state, round * MIN_READY_TIME_MS) {
                self.run(command);
            }
        }
        panic!("the rollout did not complete");
    }

    /// Round-trips the state through a snapshot.
    pub(super) fn reload(&mut self) {
        let mut bytes = Vec::new();
        snapshot::write(&self.state, &[], &mut bytes).unwrap();
        self.state = snapshot::read(&mut &bytes[..]).unwrap().0;
    }

    /// Formats each task as `INSTANCE@WORKER`, followed by its data note.
    pub(super) fn tasks(&self) -> Vec<String> {
        let lines = self.state.flows().tasks().iter().map(|task| {
            let node = &self.state.nodes().node(task.node).unwrap().name;
            let note = task.data_note.as_deref().unwrap_or("");
            format!("{}@{node} {note}", task.instance).trim().to_owned()
        });
        lines.collect()
    }
}
