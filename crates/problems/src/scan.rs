//! The inputs and the result of one run of all checks.

use crate::finding::Finding;
use longshore_api::status::ProblemSubject;
use longshore_state::{Node, State, Task};
use longshore_wire::diagnostics::Diagnostics;
use longshore_wire::peer::NodeHealth;
use longshore_wire::task::NodeState;
use longshore_wire::{Failure, NodeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

pub(crate) const DAY_MS: u64 = 24 * 3600 * 1000;

/// Everything that the checks read. They use no clock and no IO.
#[derive(Debug, Default)]
pub struct Inputs {
    pub me: NodeId,
    pub now_ms: u64,
    pub quorum: bool,
    pub state: Arc<State>,
    /// The registered control nodes, and any other members of the Raft group.
    pub controls: BTreeSet<NodeId>,
    /// The voters of the Raft group.
    pub voters: BTreeSet<NodeId>,
    /// Lacks the workers whose state this node cannot know.
    pub worker_states: HashMap<NodeId, NodeState>,
    /// Lacks the control nodes that have not responded.
    pub health: BTreeMap<NodeId, NodeHealth>,
    pub diagnostics: BTreeMap<NodeId, Result<Diagnostics, Failure>>,
}

#[derive(Debug)]
pub struct Scan {
    pub inputs: Inputs,
    pub findings: Vec<Finding>,
    /// The displayed state of each task, in the order of the state's tasks.
    pub task_states: Vec<String>,
    /// The indexes of the findings that each worker has itself.
    by_worker: HashMap<NodeId, Vec<usize>>,
}

impl Scan {
    pub(crate) fn from_findings(inputs: Inputs, findings: Vec<Finding>, task_states: Vec<String>) -> Self {
        let mut by_worker = HashMap::<_, Vec<_>>::new();
        for (index, finding) in findings.iter().enumerate() {
            for worker in finding.scope.affected_workers() {
                by_worker.entry(*worker).or_default().push(index);
            }
        }
        Self { inputs, findings, task_states, by_worker }
    }

    /// The findings about a worker and its tasks, causes first.
    pub fn findings_on(&self, worker: NodeId) -> impl Iterator<Item = &Finding> {
        self.by_worker.get(&worker).into_iter().flatten().map(|index| &self.findings[*index])
    }

    /// The worst finding about a node or its tasks.
    pub fn worst_of_node(&self, node: &Node) -> Option<&Finding> {
        let is_about_control =
            |it: &&Finding| it.subject == ProblemSubject::ControlNode && it.name.as_ref() == Some(&node.name);
        let of_cluster = if node.is_control() { &self.findings[..] } else { &[] };
        worst(of_cluster.iter().filter(is_about_control).chain(self.findings_on(node.id)))
    }

    /// The worst finding about a task. A critical one of its machine counts too, unless the task has its own.
    pub fn worst_of_task(&self, task: &Task) -> Option<&Finding> {
        let own = self.findings_on(task.node).filter(|it| it.is_about(task));
        let of_machine = self.findings_on(task.node).filter(|it| it.subject == ProblemSubject::Worker);
        worst(own.chain(of_machine.filter(|it| it.is_critical())))
    }
}

/// Returns the first of the most severe findings.
fn worst<'a>(findings: impl Iterator<Item = &'a Finding>) -> Option<&'a Finding> {
    findings.min_by_key(|finding| !finding.is_critical())
}

impl Inputs {
    pub fn worker_state(&self, worker: NodeId) -> Option<NodeState> {
        self.worker_states.get(&worker).copied()
    }

    pub fn is_worker_connected(&self, worker: NodeId) -> bool {
        self.worker_state(worker).is_some_and(NodeState::is_connected)
    }

    /// Only a leader marks nodes as down, so without a quorum the replicated flag may be stale.
    pub fn is_control_connected(&self, id: NodeId) -> bool {
        self.health.contains_key(&id) && (!self.quorum || self.state.nodes().node(id).is_none_or(|node| node.alive))
    }

    /// The diagnostics of the control nodes that have responded.
    pub fn reports(&self) -> impl Iterator<Item = (NodeId, &Diagnostics)> {
        self.diagnostics.iter().filter_map(|(id, report)| Some((*id, report.as_ref().ok()?)))
    }

    pub(crate) const fn age_ms(&self, time_ms: u64) -> u64 {
        self.now_ms.saturating_sub(time_ms)
    }
}
