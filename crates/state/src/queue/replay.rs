//! The sites of a reboot that has no clearance, as below feature level 12: only the label `site` counts.

use super::Queue;
use crate::nodes::Nodes;
use longshore_wire::NodeId;
use longshore_wire::service::SITE_LABEL;

pub(super) fn is_neighbour_rebooting(queue: &Queue, nodes: &Nodes, worker: NodeId) -> bool {
    let in_site = queue.reboots(nodes).filter(|(other, _)| share_site(nodes, worker, *other));
    in_site.last().is_some_and(|(other, _)| other != worker)
}

pub(super) fn share_site(nodes: &Nodes, one: NodeId, other: NodeId) -> bool {
    let site = |worker| nodes.node(worker)?.label(SITE_LABEL)?;
    site(one).is_some() && site(one) == site(other)
}

impl Queue {
    /// Keeps the settings that have passed below feature level 12, as far as their entries are still retained.
    pub(crate) fn keep_earlier_settings(&mut self) {
        for entry in self.entries.values() {
            for (worker, target) in entry.targets(None) {
                let is_removed = target.name.is_some();
                if target.state() == super::TargetState::Done && !is_removed {
                    self.overlays.change(worker, entry);
                }
            }
        }
    }
}
