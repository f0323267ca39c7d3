//! Compares two clones of the state.

use crate::machine::State;
use crate::nodes::diff_key;
use longshore_wire::{NodeId, Slot};
use std::collections::BTreeSet;
use std::sync::Arc;

impl State {
    /// Whether the state differs from `other`, an earlier or later clone, at most in keys and topics. Only compares
    /// pointers, so it is cheap enough to call on every change. A change that was reverted counts as a difference.
    pub fn same_except_kv(&self, other: &Self) -> bool {
        let same_cluster = match (&self.cluster, &other.cluster) {
            (Some(mine), Some(theirs)) => Arc::ptr_eq(mine, theirs),
            (None, None) => true,
            _ => false,
        };
        same_cluster
            && self.credentials.ptr_eq(&other.credentials)
            && self.tokens.ptr_eq(&other.tokens)
            && self.nodes.ptr_eq(&other.nodes)
            && self.ring.ptr_eq(&other.ring)
            && self.secrets.is_same(&other.secrets)
            && self.queue.is_same(&other.queue)
            && self.apps.ptr_eq(&other.apps)
            && self.instances.ptr_eq(&other.instances)
            && self.tasks.ptr_eq(&other.tasks)
            && self.locations.all.ptr_eq(&other.locations.all)
    }

    /// The workers whose record, tasks or owner may differ from `other`, an earlier clone; `None` if any worker may be
    /// affected. Shared parts are skipped, so the cost depends on the number of differences.
    pub fn changed_workers(&self, other: &Self) -> Option<BTreeSet<NodeId>> {
        if !self.apps.ptr_eq(&other.apps)
            || !self.instances.ptr_eq(&other.instances)
            || !self.secrets.is_same(&other.secrets)
        {
            return None;
        }
        let mut changed: BTreeSet<NodeId> = self.nodes.diff(&other.nodes).map(|item| *diff_key(&item)).collect();
        changed.extend(self.tasks.diff(&other.tasks).map(|item| diff_key(&item).1));
        let moved: BTreeSet<Slot> = self.ring.moved_slots(&other.ring).collect();
        if !moved.is_empty() {
            changed.extend(self.workers().map(|worker| worker.id).filter(|id| moved.contains(&id.slot())));
        }
        Some(changed)
    }
}
