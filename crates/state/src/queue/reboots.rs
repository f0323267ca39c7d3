//! Decides which machines may be rebooted together: one of each site, and one that also runs a control node.

use super::Queue;
use super::record::{End, Entry, Phase, Target, TargetState};
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use longshore_wire::service::SITE_LABEL;
use longshore_wire::{Code, NodeId, Outcome};
use std::collections::BTreeMap;

/// The machines that a reboot has taken down, in all entries together.
pub struct Reboots<'a> {
    nodes: &'a Nodes,
    by_site: BTreeMap<&'a str, NodeId>,
    /// One that also runs a control node.
    with_control: Option<NodeId>,
}

impl<'a> Reboots<'a> {
    pub fn new(queue: &Queue, nodes: &'a Nodes) -> Self {
        let mut reboots = Self { nodes, by_site: BTreeMap::new(), with_control: None };
        for entry in queue.entries().filter(|entry| may_hold_site(entry)) {
            for (worker, target) in entry.targets(None).filter(|(worker, target)| is_down(nodes, *worker, target)) {
                reboots.insert(worker);
                if target.machine.as_ref().is_some_and(|machine| !machine.controls.is_empty()) {
                    reboots.with_control = Some(worker);
                }
            }
        }
        reboots
    }

    /// Counts a machine as down in its site.
    pub fn insert(&mut self, worker: NodeId) {
        self.by_site.extend(self.nodes.node(worker).and_then(site).map(|site| (site, worker)));
    }

    /// The other connected workers of this worker's site.
    pub fn neighbours(&self, worker: NodeId) -> impl Iterator<Item = &'a Node> {
        let own = self.nodes.node(worker).and_then(site);
        let others = self.nodes.workers().filter(move |node| node.id != worker && !node.is_disconnected());
        others.filter(move |node| own.is_some() && site(node) == own)
    }

    /// The node that must be back before this worker's machine is rebooted. `controls` are the control nodes on it.
    pub fn obstacle(&self, worker: NodeId, controls: &[NodeId]) -> Option<NodeId> {
        let in_site = self.nodes.node(worker).and_then(site).and_then(|site| self.by_site.get(site).copied());
        let mut obstacles = Vec::from_iter(in_site);
        if !controls.is_empty() {
            obstacles.extend(self.with_control);
            obstacles.extend(self.nodes.controls().filter(|other| !other.alive).map(|other| other.id));
        }
        obstacles.into_iter().find(|other| *other != worker)
    }
}

/// Whether the cluster could lose its majority without these control nodes.
pub(super) fn costs_quorum(nodes: &Nodes, controls: &[NodeId]) -> bool {
    let desired = nodes.cluster().map_or(0, |cluster| cluster.desired_voters as usize);
    !controls.is_empty() && 2 * controls.len() >= nodes.controls().count().min(desired)
}

/// The workers of the same site as `worker` whose targets have not started.
pub(super) fn waiting_in_site(entry: &Entry, nodes: &Nodes, worker: NodeId) -> Vec<NodeId> {
    let Some(own) = nodes.node(worker).and_then(site) else { return Vec::new() };
    let waiting = entry.targets(None).filter(|(_, target)| target.phase == Phase::Waiting).map(|(other, _)| other);
    waiting.filter(|other| nodes.node(*other).and_then(site) == Some(own)).collect()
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

fn site(node: &Node) -> Option<&str> {
    node.label(SITE_LABEL).flatten()
}
