//! Finds the machines that a reboot has taken down, and keeps the quorum of the control nodes on them.

use super::Action;
use super::Queue;
use super::record::{End, Entry, Phase, Target, TargetState};
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::{Code, NodeId, Outcome, ShortId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The gate's permission for a reboot. It is void once one of its machines reboots, gets a change or is drained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clearance {
    /// The last revision that the gate has seen. Once the reboot has started, the revision of that start.
    pub(crate) revision: u64,
    /// The machine, and the others of its sites.
    pub(crate) machines: BTreeSet<ShortId>,
    /// Those of them that the gate has seen as drained.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) drained: BTreeSet<ShortId>,
}

impl Clearance {
    pub(crate) fn new(nodes: &Nodes, machines: BTreeSet<ShortId>) -> Self {
        let clearance = Self { revision: nodes.last_revision, machines, drained: BTreeSet::new() };
        Self { drained: clearance.newly_drained(nodes).collect(), ..clearance }
    }

    pub(crate) fn newly_drained<'a>(&'a self, nodes: &'a Nodes) -> impl Iterator<Item = ShortId> + 'a {
        let machines = self.workers(nodes).filter_map(|id| nodes.node(id));
        let drained = machines.filter(|node| node.desired_state == DesiredNodeState::Drained);
        drained.map(|node| node.short_id).filter(|id| !self.drained.contains(id))
    }

    pub(crate) fn workers<'a>(&'a self, nodes: &'a Nodes) -> impl Iterator<Item = NodeId> + 'a {
        self.machines.iter().filter_map(|id| nodes.short_ids.get(id).copied())
    }
}

impl Queue {
    /// The machines that a reboot has taken down, in all entries together.
    pub(crate) fn reboots<'a>(&'a self, nodes: &'a Nodes) -> impl Iterator<Item = (NodeId, &'a Target)> {
        let targets = self.entries().filter(|entry| may_hold_site(entry)).flat_map(|entry| entry.targets(None));
        targets.filter(|(worker, target)| is_down(nodes, *worker, target))
    }

    /// The latest reboot that has taken this worker's machine down.
    pub(crate) fn reboot_of(&self, nodes: &Nodes, worker: NodeId) -> Option<&Target> {
        let targets = self.entries().filter(|entry| may_hold_site(entry)).filter_map(|entry| entry.target(worker));
        targets.rev().find(|target| is_down(nodes, worker, target))
    }

    /// Whether a worker has been given new settings, and the outcome is not known yet.
    pub(crate) fn is_configuring(&self, nodes: &Nodes, worker: NodeId) -> bool {
        let has_started = |entry: &Entry| entry.target(worker).is_some_and(|it| it.state() == TargetState::Started);
        self.due(nodes, worker)
            .iter()
            .any(|entry| matches!(entry.request.action, Action::Configure { .. }) && has_started(entry))
    }

    /// Whether a machine that runs these control nodes must wait until another control node is back.
    pub fn awaits_control_node(&self, nodes: &Nodes, worker: NodeId, controls: &[NodeId]) -> bool {
        let has_control = |target: &Target| target.machine.as_ref().is_some_and(|machine| !machine.controls.is_empty());
        let rebooting = || self.reboots(nodes).filter(|(_, target)| has_control(target)).map(|(other, _)| other).last();
        let dead = nodes.controls().filter(|other| !other.alive).map(|other| other.id);
        !controls.is_empty() && dead.chain(rebooting()).any(|other| other != worker)
    }
}

/// Whether the cluster could lose its majority without these control nodes.
pub(super) fn costs_quorum(nodes: &Nodes, controls: &[NodeId]) -> bool {
    let desired = nodes.cluster().map_or(0, |cluster| cluster.desired_voters as usize);
    !controls.is_empty() && 2 * controls.len() >= nodes.controls().count().min(desired)
}

/// A cheap test for [`holds_site`].
pub(super) fn may_hold_site(entry: &Entry) -> bool {
    entry.is_reboot() && entry.counts[TargetState::Started] + entry.counts[TargetState::Unknown] > 0
}

/// Whether one of the entry's machines is down, so that deleting the entry would let the next of its site be rebooted.
pub(super) fn holds_site(entry: &Entry, nodes: &Nodes) -> bool {
    may_hold_site(entry) && entry.targets(None).any(|(worker, target)| is_down(nodes, worker, target))
}

/// Whether a reboot is in progress, or its machine has not been seen since it was given up.
fn is_down(nodes: &Nodes, worker: NodeId, target: &Target) -> bool {
    match &target.phase {
        Phase::Started(_) => true,
        Phase::Ended { end: End::Failed(failure), time_ms, .. } if failure.outcome == Outcome::Unknown => {
            // A machine that was still up when it was given up may go down at any time.
            let is_late = failure.code == Code::Timeout;
            nodes.node(worker).is_some_and(|node| node.is_disconnected() && (is_late || node.since_ms <= *time_ms))
        }
        Phase::Ended { end: End::Restored, .. } if target.machine.is_some() => {
            nodes.node(worker).is_some_and(Node::is_disconnected)
        }
        Phase::Waiting | Phase::Ended { .. } => false,
    }
}
