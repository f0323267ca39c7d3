//! The control nodes: the replicated state, and the leader's placer, deadlines and monitor.

use super::START_UNIX_MS;
use super::alerts::MAX_SILENCE_MS;
use super::site::Host;
use crate::tasks::Offer;
use longshore_problems::{Inputs, Monitor, Scan, run_checks};
use longshore_state::placement::Placer;
use longshore_state::queue::QueueCommand;
use longshore_state::{
    Command, ControlNode, Deadlines, JoinGrant, Outcome, Proposal, Scope, State, Token, WorkerNode, snapshot,
};
use longshore_wire::credential::Verifier;
use longshore_wire::diagnostics::Diagnostics;
use longshore_wire::level::CURRENT;
use longshore_wire::peer::NodeHealth;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterId, Digest, Labels, NodeId, RequestId, Role};
use std::sync::Arc;

/// The least time between two scans for problems.
const SCAN_INTERVAL_MS: u64 = 2000;
/// A new leader starts its timers again, so it needs this long to announce what its predecessor had not.
const NEW_LEADER_MS: u64 = 60_000;

/// The replicated state, and what only the current leader knows.
pub(super) struct Cluster {
    pub(super) state: State,
    placer: Placer,
    /// The log index for which the placer has last planned.
    planned_index: Option<u64>,
    deadlines: Deadlines,
    monitor: Monitor,
    next_scan_at: u64,
    /// The time from which the leader must have announced the problems that it has inherited.
    pub(super) caught_up_at: u64,
    /// The starts of reboots that have been proposed, each with the index of its worker.
    pub(super) reboots_in_flight: Vec<(usize, QueueCommand)>,
}

impl Cluster {
    /// Returns a cluster with this state, whose leader has just been elected.
    pub(super) fn new(state: State) -> Self {
        Self {
            state,
            placer: Placer::default(),
            planned_index: None,
            deadlines: Deadlines::default(),
            monitor: Monitor::default(),
            next_scan_at: 0,
            caught_up_at: 0,
            reboots_in_flight: Vec::new(),
        }
    }

    /// Returns a new cluster at this feature level, without workers.
    pub(super) fn bootstrap(level: u32) -> Self {
        let mut cluster = Self::new(State::default());
        let init = Command::InitCluster { cluster_id: ClusterId::default(), name: "shops".into(), verifiers: vec![] };
        cluster.apply(init, 0).unwrap();
        cluster.add_control(NodeId::from_u128(1), 0);
        cluster.apply(Command::SetLevel { level }, 0).unwrap();
        cluster
    }

    /// Returns the cluster that is restored from a snapshot of this state.
    pub(super) fn restore(mut state: State, now: u64) -> Self {
        let node = NodeId::from_u128((START_UNIX_MS + now).into());
        state.restore(state.applied() + 1, None, node, (START_UNIX_MS + now) / 1000);
        let mut cluster = Self { caught_up_at: now + MAX_SILENCE_MS, ..Self::new(state) };
        cluster.add_control(node, now);
        cluster
    }

    /// Registers the only control node, which owns every worker.
    fn add_control(&mut self, node: NodeId, now: u64) {
        let boot = RequestId::default();
        let control =
            ControlNode { node, name: "control".into(), boot, addresses: vec![], release: "1".into(), level: CURRENT };
        self.apply(Command::RegisterControl(control), now).unwrap();
        self.apply(Command::SetRing { owners: vec![node] }, now).unwrap();
    }

    /// Applies a command as the next log entry.
    pub(super) fn apply(&mut self, command: Command, now: u64) -> Outcome {
        let command = self.state.rollouts().plan(command)?;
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
        if now >= self.next_scan_at {
            self.next_scan_at = now + SCAN_INTERVAL_MS;
            commands.extend(self.monitor.due_commands(&self.scan(now), now));
        }
        commands
    }

    /// Runs the checks behind `status`. The control node itself has no fault.
    pub(super) fn scan(&self, now: u64) -> Scan {
        let (nodes, now_ms) = (self.state.nodes(), START_UNIX_MS + now);
        let me = nodes.controls().next().unwrap().id;
        run_checks(Inputs {
            me,
            now_ms,
            quorum: true,
            state: Arc::new(self.state.clone()),
            controls: [me].into(),
            voters: [me].into(),
            worker_states: nodes.workers().map(|node| (node.id, nodes.node_state(node))).collect(),
            health: [(me, NodeHealth::default())].into(),
            diagnostics: [(me, Ok(Diagnostics { time_ms: now_ms, ..Diagnostics::default() }))].into(),
        })
    }

    /// Replaces the leader with one that has loaded the state from a snapshot.
    pub(super) fn change_leader(&mut self, now: u64) {
        let mut bytes = Vec::new();
        snapshot::write(&self.state, b"", &mut bytes).unwrap();
        let (loaded, _) = snapshot::read(&mut bytes.as_slice()).unwrap();
        assert!(
            loaded.flows().instances().iter().eq(self.state.flows().instances().iter()),
            "a snapshot changed an instance"
        );
        assert!(loaded.flows().tasks().iter().eq(self.state.flows().tasks().iter()), "a snapshot changed a task");
        assert!(loaded.open_problems().iter().eq(self.state.open_problems().iter()), "a snapshot changed a problem");
        *self = Self { caught_up_at: self.caught_up_at.max(now + NEW_LEADER_MS), ..Self::new(loaded) };
    }
}

/// The commands with which a machine joins and registers with a credential of its own.
pub(super) fn join(host: &Host, replaces: Option<NodeId>) -> [Command; 5] {
    let Host { node, level, .. } = *host;
    let name = format!("site{}", host.site);
    let credential = format!("c{node}").to_lowercase();
    let verifier = verifier(credential.clone());
    let grant = JoinGrant {
        verifier: verifier.clone(),
        uses: 1,
        used: 0,
        used_ms: None,
        labels: Labels::default(),
        replaces,
        hold: false,
    };
    let token = Token {
        name: credential.clone(),
        scope: Scope::Join,
        digest: Digest([0; 32]),
        created_ms: 0,
        expires_ms: None,
        join: Some(grant),
        selector: None,
        maker: None,
        login: None,
    };
    let runtimes = vec!["exec".into(), "compose".into()];
    [
        Command::CreateToken(token),
        Command::Join { labels: None, token: credential.clone(), name: name.clone(), verifier },
        Command::BindCredential { credential: credential.clone(), node },
        Command::RegisterWorker(WorkerNode { node, name, runtimes, credential, secret: 1, ..WorkerNode::default() }),
        Command::SetWorkerLevel { node, boot: RequestId::default(), level },
    ]
}

/// The command that records a worker's offer of runtimes, unless the state has it.
pub(super) fn register_offer(cluster: &State, node: NodeId, offer: Offer) -> Option<Command> {
    let record = cluster.nodes().node(node).unwrap();
    (*record.runtimes != *offer.runtimes || *record.missing_runtimes != *offer.missing).then(|| {
        Command::RegisterWorker(WorkerNode {
            node,
            name: record.name.clone(),
            runtimes: offer.runtimes,
            missing_runtimes: offer.missing,
            credential: record.credential.to_string(),
            secret: record.secret,
            ..WorkerNode::default()
        })
    })
}

/// The command with which a proxy reports the state of its worker's connection.
pub(super) fn set_connected(cluster: &State, node: NodeId, state: NodeState, now: u64) -> Command {
    let (owner, epoch) = cluster.nodes().owner_of(node).unwrap();
    let since_ms = START_UNIX_MS + now;
    Command::SetConnected { node, epoch, owner, state, since_ms, transport: String::new(), remote: None, clone: None }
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
