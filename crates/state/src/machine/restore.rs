//! The same cluster under a new control group, after a restored snapshot or a lost quorum.

use crate::auth::credentials::Holder;
use crate::event::{CLUSTER, NewEvent};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::responses::Responses;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::level::TOPICS;
use longshore_wire::{NodeId, Role};
use std::sync::Arc;

/// How much there is of everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Counts {
    /// Control nodes.
    pub control_nodes: usize,
    /// Workers.
    pub workers: usize,
    /// Credentials, revoked ones too.
    pub credentials: usize,
    /// Apps.
    pub apps: usize,
    /// Started flows.
    pub instances: usize,
    /// Tasks.
    pub tasks: usize,
    /// Keys.
    pub keys: usize,
}

impl State {
    /// How much there is of everything.
    pub fn counts(&self) -> Counts {
        Counts {
            control_nodes: self.controls().count(),
            workers: self.workers().count(),
            credentials: self.credentials.len(),
            apps: self.apps.len(),
            instances: self.instances.len(),
            tasks: self.tasks.len(),
            keys: self.kv.len(),
        }
    }

    /// Prepares the state for a new group with one control node, as if by log entry `index`. Cluster id, credentials, workers,
    /// apps, flows and keys stay, and counters jump ahead. All control nodes are removed; a control credential that only `former` could use
    /// becomes `founder`'s. Every slot gets its next owner under an epoch above `epoch`: workers obey no lower epoch than the
    /// highest they have seen, and this state may be older than that. All outcomes are forgotten, because the old group may
    /// have carried out requests that this state does not know.
    pub fn restore(&mut self, index: u64, former: Option<NodeId>, founder: NodeId, epoch: u64) {
        self.applied = index;
        self.dedup = Arc::new(self.dedup.forgotten_up_to(index));
        if self.level() >= longshore_wire::level::TOPICS {
            self.responses = Responses::evicted_up_to(index);
        }
        let controls: Vec<_> = self.controls().cloned().collect();
        let replaced = std::mem::take(&mut self.controls);
        if let Some(cluster) = &mut self.cluster {
            Arc::make_mut(cluster).replaced.extend(replaced);
        }
        for mut node in controls {
            if node.is_worker() {
                Arc::make_mut(&mut node.roles).remove(&Role::Control);
                Arc::make_mut(&mut node.boots).remove(&Role::Control);
                self.nodes.insert(node.id, Arc::new(node));
                continue;
            }
            self.unregister(index, &node);
        }
        let former = former.map(Holder::Node);
        let own = |role, holder: &Option<Holder>| role == Role::Control && holder.is_some() && *holder == former;
        let names: Vec<String> =
            self.credentials().filter(|each| own(each.role, &each.holder)).map(|each| each.name.clone()).collect();
        for name in names {
            if let Some(credential) = self.credentials.get_mut(&name) {
                Arc::make_mut(credential).holder = Some(Holder::Node(founder));
            }
        }
        self.cancel_deletions();
        self.ring.reset_owners(epoch);
        self.hold_exclusive_tasks();
        let stamp = self.stamp;
        self.skip_counters(epoch);
        self.begin_lost_history(stamp);
    }

    /// The old group may have given out higher revisions and fencing numbers than this state knows: but not a million a second.
    fn skip_counters(&mut self, seconds: u64) {
        let least = seconds.saturating_mul(1_000_000).max(self.applied);
        self.stamp = least.max(self.stamp + 1);
        // The history begins here, so every older watch gets a gap.
        self.kv.restore_revision(least.max(self.kv.revision() + 1));
        self.topics.skip_to(least);
        if self.level() >= TOPICS {
            let text = "the cluster was restored or recovered; events before this one may be missing".to_owned();
            self.topics.record(CLUSTER, seconds.saturating_mul(1000), &NewEvent::action("cluster.restored", text));
        }
        for mut node in self.nodes().cloned().collect::<Vec<_>>() {
            node.generation.0 = node.generation.0.max(seconds);
            self.insert_node(node);
        }
        let leased = self.tasks.values().filter(|task| task.is_wanted() && task.has_lease());
        for mut task in leased.map(|task| Task::clone(task)).collect::<Vec<_>>() {
            task.start_anew(self.stamp);
            self.insert_task(task);
        }
    }

    /// Raises the feature level to what a safe restore needs, unless an operator holds it. The restored node is the only member of
    /// its group, so it would raise the level at its first start anyway.
    pub fn raise_level_for_restore(&mut self) {
        if self.level() < DURABLE_WORKERS
            && !self.is_level_held()
            && let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut)
        {
            (cluster.level, cluster.level_release) = (DURABLE_WORKERS, env!("CARGO_PKG_VERSION").to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::snapshot::tests::full;
    use longshore_wire::{NodeId, SLOTS, Slot};

    #[test]
    fn only_the_control_nodes_go() {
        let before = full();
        let mut after = before.clone();
        let (index, founder) = (before.applied() + 1, NodeId::from_u128(99));
        after.restore(index, None, founder, 1_000_000);
        let (was, is) = (before.counts(), after.counts());
        assert!(was.control_nodes > 0 && was.workers > 0 && was.keys > 0, "{was:?}");
        assert_eq!(is.control_nodes, 0);
        assert_eq!(crate::Counts { control_nodes: was.control_nodes, ..is }, was);
        assert_eq!((after.applied(), after.kv_revision()), (index, 1_000_000_000_000));
        assert!(after.kv_changes(before.kv_revision()).is_err(), "a watch gets a gap");
        let replaced = before.controls().map(|node| node.id).collect();
        assert_eq!(after.cluster(), Some(&crate::Cluster { replaced, ..before.cluster().unwrap().clone() }));
        assert!((0..SLOTS).all(|number| after.ring().owner(Slot(number)).is_none()));
        after.ring.set_owners(&[founder]);
        assert!(after.ring().owner(Slot(0)).is_some_and(|(owner, epoch)| owner == founder && epoch.0 > 1_000_000));
    }
}
