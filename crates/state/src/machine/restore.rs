//! Moves the state to a new Raft group, when a snapshot is restored or a lost quorum is recovered.

use crate::auth::credentials::{Credential, Holder};
use crate::event::CLUSTER_ACTOR;
use crate::events::body::EventBody;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::outcome::ApplyContext;
use crate::responses::Responses;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::level::TOPICS;
use longshore_wire::{NodeId, Role};
use std::sync::Arc;

/// The number of objects of each kind in the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Counts {
    pub control_nodes: usize,
    pub workers: usize,
    /// The number of credentials, including revoked ones.
    pub credentials: usize,
    pub apps: usize,
    pub instances: usize,
    pub tasks: usize,
    pub keys: usize,
}

impl State {
    /// Counts the nodes, credentials, apps, instances, tasks and keys.
    pub fn counts(&self) -> Counts {
        Counts {
            control_nodes: self.nodes().controls().count(),
            workers: self.nodes().workers().count(),
            credentials: self.auth().credentials.len(),
            apps: self.flows.apps.by_name.len(),
            instances: self.flows.instances.by_name.len(),
            tasks: self.flows.tasks.by_instance.len(),
            keys: self.kv.len(),
        }
    }

    /// Prepares the state for a new Raft group with a single node, as if by log entry `index`.
    ///
    /// - The cluster id, credentials, workers, apps, flows and keys are preserved, and counters jump ahead.
    /// - All control nodes are removed. A control credential bound to `old_node` is rebound to `new_node`.
    /// - Every slot's next owner gets an epoch above `epoch`. Workers reject epochs below the highest that they have
    ///   seen, and this state may be older than that.
    /// - All cached outcomes are evicted, because the old group may have applied requests that this state lacks.
    /// - Nothing that is queued is sent any more, for the same reason.
    pub fn restore(&mut self, index: u64, old_node: Option<NodeId>, new_node: NodeId, epoch: u64) {
        self.nodes_mut().applied = index;
        self.dedup = Arc::new(self.dedup.evicted_up_to(index));
        if self.level() >= longshore_wire::level::TOPICS {
            self.responses = Responses::evicted_up_to(index);
        }
        self.nodes_mut().remember_voters();
        self.check_clock_of_restore(epoch.saturating_mul(1000));
        let controls: Vec<_> = self.nodes().controls().cloned().collect();
        let replaced = std::mem::take(&mut self.nodes_mut().controls);
        if let Some(cluster) = &mut self.nodes_mut().cluster {
            Arc::make_mut(cluster).replaced.extend(replaced);
        }
        for mut node in controls {
            if node.is_worker() {
                Arc::make_mut(&mut node.roles).remove(&Role::Control);
                Arc::make_mut(&mut node.boots).remove(&Role::Control);
                self.nodes_mut().by_id.insert(node.id, Arc::new(node));
                continue;
            }
            self.nodes_mut().unregister(index, &node);
        }
        let old_node = old_node.map(Holder::Node);
        let is_rebound = |credential: &&Credential| {
            credential.role == Role::Control && credential.holder.is_some() && credential.holder == old_node
        };
        let names: Vec<String> =
            self.auth().credentials().filter(is_rebound).map(|credential| credential.name.clone()).collect();
        for name in names {
            if let Some(credential) = self.auth_mut().credentials.get_mut(&name) {
                Arc::make_mut(credential).holder = Some(Holder::Node(new_node));
            }
        }
        self.flows.nodes_mut().cancel_deletions();
        self.outboxes.forget_expected_records();
        self.nodes_mut().ring.reset_owners(epoch);
        self.flows.suspend_exclusive_tasks();
        let snapshot_revision = self.nodes().last_revision;
        self.advance_counters(epoch);
        self.flows.nodes_mut().start_lost_history(snapshot_revision);
        let ctx = ApplyContext { index, now_ms: epoch.saturating_mul(1000), reply_budget: 0 };
        self.flows.end_rollouts_after_restore(ctx);
        self.update_queue(ctx).end_after_restore();
        self.track_restored_access(ctx);
    }

    /// Advances all counters past any value that the old group can have issued, assuming fewer than a million revisions
    /// and fencing numbers per second. `seconds` is the current Unix time.
    fn advance_counters(&mut self, seconds: u64) {
        let min_revision = seconds.saturating_mul(1_000_000).max(self.nodes().applied);
        self.nodes_mut().last_revision = min_revision.max(self.nodes().last_revision + 1);
        // The key history restarts here, so every older watch gets a gap.
        self.kv.restore_revision(min_revision.max(self.kv.revision() + 1));
        self.topics.skip_to(min_revision);
        let level = self.level();
        if level >= TOPICS {
            self.topics.record_event(level, CLUSTER_ACTOR, seconds.saturating_mul(1000), &EventBody::Restored);
        }
        for mut node in self.nodes().iter().cloned().collect::<Vec<_>>() {
            node.generation.0 = node.generation.0.max(seconds);
            self.nodes_mut().insert_node(node);
        }
        let leased = self.flows.tasks.by_instance.values().filter(|task| task.should_run() && task.has_lease());
        for mut task in leased.map(|task| Task::clone(task)).collect::<Vec<_>>() {
            task.restart_and_fence(self.nodes().last_revision);
            self.flows.tasks.insert(task);
        }
    }

    /// Raises the feature level to the minimum for a safe restore, unless an operator has pinned the level. The
    /// restored node is its Raft group's only member, so it would raise the level at its first start anyway.
    pub fn raise_level_for_restore(&mut self) {
        if self.level() < DURABLE_WORKERS
            && !self.is_level_pinned()
            && let Some(cluster) = self.nodes_mut().cluster.as_mut().map(Arc::make_mut)
        {
            cluster.level = DURABLE_WORKERS;
            cluster.level_release = env!("CARGO_PKG_VERSION").to_owned();
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::snapshot::tests::populated_state;
    use longshore_wire::{NodeId, SLOTS, Slot};

    #[test]
    fn restore_removes_only_control_nodes() {
        let before = populated_state();
        let mut after = before.clone();
        let index = before.applied() + 1;
        let restoring_node = NodeId::from_u128(99);
        after.restore(index, None, restoring_node, 1_000_000);
        let old = before.counts();
        let new = after.counts();
        assert!(old.control_nodes > 0 && old.workers > 0 && old.keys > 0, "{old:?}");
        assert_eq!(new.control_nodes, 0);
        assert_eq!(crate::Counts { control_nodes: old.control_nodes, ..new }, old);
        assert_eq!((after.applied(), after.kv_revision()), (index, 1_000_000_000_000));
        assert!(after.kv_changes(before.kv_revision()).is_err(), "a watch gets a gap");
        let replaced = before.nodes().controls().map(|node| node.id).collect();
        assert_eq!(after.cluster(), Some(&crate::Cluster { replaced, ..before.cluster().unwrap().clone() }));
        assert!((0..SLOTS).all(|number| after.nodes().ring().owner(Slot(number)).is_none()));
        after.nodes_mut().ring.set_owners(&[restoring_node]);
        assert!(
            after
                .nodes()
                .ring()
                .owner(Slot(0))
                .is_some_and(|(owner, epoch)| owner == restoring_node && epoch.0 > 1_000_000)
        );
    }
}
