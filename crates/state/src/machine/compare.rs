//! Compares two clones of the state.

use crate::flows::record::Instance;
use crate::machine::State;
use crate::nodes::diff_key;
use imbl::ordmap::DiffItem;
use longshore_wire::{NodeId, Slot};
use std::collections::BTreeSet;
use std::sync::Arc;

impl State {
    /// Whether the state differs from `other`, an earlier or later clone, at most in keys and topics. Only compares
    /// pointers, so it is cheap enough to call on every change. A change that was reverted counts as a difference.
    pub fn same_except_kv(&self, other: &Self) -> bool {
        let same_cluster = match (&self.nodes().cluster, &other.nodes().cluster) {
            (Some(mine), Some(theirs)) => Arc::ptr_eq(mine, theirs),
            (None, None) => true,
            _ => false,
        };
        same_cluster
            && self.auth().credentials.ptr_eq(&other.auth().credentials)
            && self.auth().tokens.ptr_eq(&other.auth().tokens)
            && self.nodes().by_id.ptr_eq(&other.nodes().by_id)
            && self.nodes().ring.ptr_eq(&other.nodes().ring)
            && self.flows.secrets.is_same(&other.flows.secrets)
            && self.queue.is_same(&other.queue)
            && self.flows.apps.by_name.ptr_eq(&other.flows.apps.by_name)
            && self.flows.instances.by_name.ptr_eq(&other.flows.instances.by_name)
            && self.flows.tasks.by_instance.ptr_eq(&other.flows.tasks.by_instance)
            && self.flows.locations.all.ptr_eq(&other.flows.locations.all)
    }

    /// The workers whose record, tasks or owner may differ from `other`, an earlier clone; `None` if any worker may be
    /// affected. Shared parts are skipped, so the cost depends on the number of differences.
    pub fn changed_workers(&self, other: &Self) -> Option<BTreeSet<NodeId>> {
        if !self.flows.apps.by_name.ptr_eq(&other.flows.apps.by_name)
            || !self.flows.instances.by_name.diff(&other.flows.instances.by_name).all(is_only_progress)
            || !self.flows.secrets.is_same(&other.flows.secrets)
        {
            return None;
        }
        let mut changed: BTreeSet<NodeId> =
            self.nodes().by_id.diff(&other.nodes().by_id).map(|item| *diff_key(&item)).collect();
        changed.extend(self.flows.tasks.by_instance.diff(&other.flows.tasks.by_instance).map(|item| diff_key(&item).1));
        if !self.queue.is_same(&other.queue) {
            changed.extend(other.queue.workers_awaiting_settings());
        }
        let moved: BTreeSet<Slot> = self.nodes().ring.moved_slots(&other.nodes().ring).collect();
        if !moved.is_empty() {
            changed.extend(self.nodes().workers().map(|worker| worker.id).filter(|id| moved.contains(&id.slot())));
        }
        Some(changed)
    }
}

/// Whether only an instance's rollouts have changed. A wave reaches its workers through their tasks.
fn is_only_progress(difference: DiffItem<'_, '_, String, Arc<Instance>>) -> bool {
    let DiffItem::Update { old, new } = difference else { return false };
    let without_rollouts =
        |it: &Instance| Instance { rollout: None, secret_rollout: None, plan_revision: 0, ..it.clone() };
    without_rollouts(old.1) == without_rollouts(new.1)
}
