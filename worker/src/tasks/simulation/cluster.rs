//! The control nodes: the replicated state, and the leader's placer and deadlines.

use super::START_UNIX_MS;
use longshore_state::placement::Placer;
use longshore_state::{Command, ControlNode, Deadlines, Holder, Outcome, Proposal, State, WorkerNode, snapshot};
use longshore_wire::credential::Verifier;
use longshore_wire::level::CURRENT;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, Epoch, NodeId, RequestId, Role};

/// The epoch in which the only control node owns every worker.
pub(super) const EPOCH: Epoch = Epoch(1);

/// The replicated state, and what only the current leader knows.
pub(super) struct Cluster {
    pub(super) state: State,
    placer: Placer,
    /// The log index for which the placer has last planned.
    planned_index: Option<u64>,
    deadlines: Deadlines,
}

impl Cluster {
    /// Returns a cluster with this state, whose leader has just been elected.
    pub(super) fn new(state: State) -> Self {
        Self { state, placer: Placer::default(), planned_index: None, deadlines: Deadlines::default() }
    }

    /// Returns a new cluster at the current feature level. Each of its workers is connected and has its own credential.
    pub(super) fn bootstrap(sites: usize) -> Self {
        let node = control_id();
        let name = "control".to_owned();
        let boot = RequestId::default();
        let mut commands = vec![
            Command::InitCluster { cluster_id: ClusterId::default(), name: name.clone(), verifiers: Vec::new() },
            Command::RegisterControl(ControlNode {
                node,
                name,
                boot,
                addresses: vec![],
                release: "1".into(),
                level: CURRENT,
            }),
            Command::SetRing { owners: vec![node] },
            Command::SetLevel { level: CURRENT },
        ];
        for site in 0..sites {
            let node = worker_id(site);
            let name = format!("site{site}");
            let worker = WorkerNode {
                node,
                name: name.clone(),
                runtimes: vec!["exec".to_owned()],
                credential: name.clone(),
                secret: 1,
                ..WorkerNode::default()
            };
            commands.extend([
                Command::RegisterWorker(worker),
                Command::CreateCredential { verifier: verifier(name), holder: Some(Holder::Node(node)) },
                Command::SetWorkerLevel { node, boot, level: CURRENT },
                set_connected(site, NodeState::Ready, 0),
            ]);
        }
        let mut cluster = Self::new(State::default());
        for command in commands {
            cluster.apply(command, 0).unwrap();
        }
        cluster
    }

    /// Applies a command as the next log entry.
    pub(super) fn apply(&mut self, command: Command, now: u64) -> Outcome {
        let since = self.state.applied();
        let request_id = RequestId::from_u128(since.into());
        self.state.apply(since + 1, &[Proposal { request_id, since, now_ms: START_UNIX_MS + now, command }]).remove(0)
    }

    /// Returns the commands that the leader proposes now.
    pub(super) fn due_commands(&mut self, now: u64) -> Vec<Command> {
        let mut commands = Vec::new();
        if self.planned_index.replace(self.state.applied()) != Some(self.state.applied()) {
            commands = self.placer.plan(&self.state);
        }
        commands.extend(self.deadlines.due_commands(&self.state, now));
        commands
    }

    /// Replaces the leader with one that has loaded the state from a snapshot.
    pub(super) fn change_leader(&mut self) {
        let mut bytes = Vec::new();
        snapshot::write(&self.state, b"", &mut bytes).unwrap();
        let (loaded, _) = snapshot::read(&mut bytes.as_slice()).unwrap();
        assert!(loaded.instances().eq(self.state.instances()), "a snapshot changed an instance");
        assert!(loaded.tasks().eq(self.state.tasks()), "a snapshot changed a task");
        *self = Self::new(loaded);
    }
}

/// Returns the node id of the simulated worker with the index `site`.
pub(super) fn worker_id(site: usize) -> NodeId {
    NodeId::from_u128(site as u128 + 2)
}

/// The command with which a proxy reports the state of its worker's connection.
pub(super) fn set_connected(site: usize, state: NodeState, now: u64) -> Command {
    Command::SetConnected {
        node: worker_id(site),
        epoch: EPOCH,
        owner: control_id(),
        state,
        since_ms: START_UNIX_MS + now,
        transport: String::new(),
        remote: None,
        clone: None,
    }
}

fn control_id() -> NodeId {
    NodeId::from_u128(1)
}

/// Returns a dummy verifier for the worker credential with this name.
fn verifier(credential: String) -> Verifier {
    Verifier {
        credential,
        role: Role::Worker,
        salt: vec![1; 16],
        iterations: 4096,
        stored_key: vec![2; 32],
        server_key: vec![3; 32],
    }
}
