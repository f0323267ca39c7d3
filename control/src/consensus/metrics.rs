//! Raft metrics of this node: counters since its start, and gauges that are computed on each scrape.

use super::Group;
use super::status::Leadership;
use crate::metrics::{Label, write_family, write_gauges};
use longshore_wire::NodeId;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::fmt;
use std::sync::{Mutex, PoisonError};

/// The metrics that are updated as events happen.
#[derive(Debug, Default)]
pub(super) struct GroupMetrics {
    /// The last known leader, for detecting leader changes.
    leader: Mutex<Option<NodeId>>,
    leader_changes: Counter,
    /// Number of proposals that are waiting for their outcome.
    pending: Gauge,
    /// Number of finished proposals, by outcome: `committed` or `failed`.
    proposals: Family<Label, Counter>,
    /// How often a slow reader lost unread data, by stream.
    readers_cut_off: Family<Label, Counter>,
    pub(super) snapshot_installs: Counter,
}

/// Tracks proposals that are waiting for their outcome. They count as failed if this is dropped unfinished.
pub(super) struct PendingProposals<'a> {
    metrics: &'a GroupMetrics,
    /// Number of proposals that this guard tracks.
    count: u32,
    /// The `outcome` label under which the proposals are counted on drop: `committed` or `failed`.
    outcome: &'static str,
}

impl GroupMetrics {
    /// Records the current leader. A leaderless period followed by the same leader does not count as a change.
    pub(super) fn record_leader(&self, leadership: Leadership) {
        let Some(leader) = leadership.leader else { return };
        let before = self.leader.lock().unwrap_or_else(PoisonError::into_inner).replace(leader);
        if before.is_some_and(|before| before != leader) {
            self.leader_changes.inc();
        }
    }

    /// Counts `count` proposals as pending until the returned guard is dropped.
    pub(super) fn track_proposals(&self, count: u32) -> PendingProposals<'_> {
        self.pending.inc_by(count.into());
        PendingProposals { metrics: self, count, outcome: "failed" }
    }

    /// Returns the counter of proposals with this outcome: `committed` or `failed`.
    fn outcome_counter(&self, outcome: &'static str) -> Counter {
        self.proposals.get_or_create_owned(&[("outcome", outcome)])
    }
}

impl PendingProposals<'_> {
    /// Records whether the proposals were committed.
    pub(super) fn finish<T, E>(mut self, result: &Result<T, E>) {
        if result.is_ok() {
            self.outcome = "committed";
        }
    }
}

impl Drop for PendingProposals<'_> {
    fn drop(&mut self) {
        self.metrics.pending.dec_by(self.count.into());
        self.metrics.outcome_counter(self.outcome).inc_by(self.count.into());
    }
}

impl Group {
    /// The counter of readers of `stream` that were too slow, and lost data that they had not read yet.
    pub(crate) fn slow_reader_counter(&self, stream: &'static str) -> Counter {
        self.engine().metrics.readers_cut_off.get_or_create_owned(&[("stream", stream)])
    }

    /// Registers the metrics of the group.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let engine = self.engine();
        let metrics = &engine.metrics;
        // Create both series up front, so that the first failure shows as an increase.
        let _committed = metrics.outcome_counter("committed");
        let _failed = metrics.outcome_counter("failed");
        for (name, help, counter) in [
            ("longshore_raft_leader_changes", "Leader changes seen by this node", &metrics.leader_changes),
            (
                "longshore_raft_snapshot_installs",
                "Snapshots received from other control nodes and installed",
                &metrics.snapshot_installs,
            ),
            (
                "longshore_raft_snapshot_received_bytes",
                "Snapshot bytes received from other control nodes",
                &engine.snapshot_receiver.received,
            ),
            (
                "longshore_owner_moves",
                "Number of times a worker moved to another control node",
                &self.events().owner_moves,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry.register(
            "longshore_raft_proposals",
            "Proposals handled by this node, including those forwarded by other nodes",
            metrics.proposals.clone(),
        );
        registry.register(
            "longshore_readers_cut_off",
            "Times a stream reader fell behind and its unread data was no longer retained",
            metrics.readers_cut_off.clone(),
        );
        registry.register(
            "longshore_raft_proposals_pending",
            "Proposals on this node that are waiting for their outcome",
            metrics.pending.clone(),
        );
        registry.register("longshore_raft_fsync_seconds", "Latency of Raft log fsyncs", engine.log.sync_durations());
        registry.register_collector(Box::new(self.clone()));
    }
}

impl Collector for Group {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let status = self.status();
        let health = self.health();
        let snapshot = self.storage_status().snapshot;
        let has_leader = self.leadership().borrow().leader.is_some();
        let gauges = [
            ("longshore_raft_term", "Current Raft term.", Some(status.term)),
            (
                "longshore_raft_has_leader",
                "Whether this node knows of a leader with a quorum.",
                Some(has_leader.into()),
            ),
            ("longshore_raft_is_leader", "Whether this node is the leader.", Some(status.is_leader.into())),
            ("longshore_raft_voters", "Number of voting control nodes.", Some(status.voters.len() as u64)),
            ("longshore_raft_committed_index", "Last log index committed.", Some(status.committed.unwrap_or(0))),
            ("longshore_raft_applied_index", "Last log index applied.", Some(status.applied.unwrap_or(0))),
            ("longshore_raft_log_bytes", "Size of the Raft log's entries in bytes.", Some(health.log_bytes)),
            ("longshore_raft_snapshot_index", "Last log index in the newest snapshot.", health.snapshot),
            (
                "longshore_raft_snapshot_bytes",
                "Size of the newest snapshot in bytes.",
                snapshot.map(|snapshot| snapshot.size),
            ),
            (
                "longshore_raft_snapshot_age_seconds",
                "Age of the newest snapshot in seconds.",
                health.snapshot_age_ms.map(|age| age / 1000),
            ),
            ("longshore_disk_free_bytes", "Free bytes on the data directory's file system.", health.disk_free),
            ("longshore_disk_size_bytes", "Size of the data directory's file system in bytes.", health.disk_total),
            (
                "longshore_disk_short",
                "Whether disk space is so low that this node does not accept writes or lead.",
                Some(health.disk_short.into()),
            ),
        ];
        write_gauges(&mut encoder, gauges)?;
        // Only the leader knows the lag of each member.
        let help = "Log entries by which a member lags behind; reported by the leader only.";
        let state = self.state();
        let others = status.matched.keys().filter(|node| **node != status.node);
        let lags = others.filter_map(|node| Some(([state.nodes().node_name(*node)], status.lag(*node)?)));
        write_family(&mut encoder, ("longshore_raft_member_lag_entries", help), ["member"], lags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_proposal_is_counted_as_committed_or_failed() {
        let metrics = GroupMetrics::default();
        let committed = metrics.track_proposals(3);
        let rejected = metrics.track_proposals(2);
        let dropped = metrics.track_proposals(1);
        assert_eq!(metrics.pending.get(), 6);
        committed.finish(&Ok::<_, ()>(()));
        rejected.finish(&Err::<(), _>(()));
        drop(dropped);
        let counts = ["committed", "failed"].map(|outcome| metrics.outcome_counter(outcome).get());
        assert_eq!((metrics.pending.get(), counts), (0, [3, 3]));
    }

    #[test]
    fn return_of_the_same_leader_is_not_a_leader_change() {
        let metrics = GroupMetrics::default();
        let changes = |leader: Option<u64>| {
            metrics.record_leader(Leadership { leader: leader.map(NodeId::from), ..Leadership::default() });
            metrics.leader_changes.get()
        };
        let leaders = [Some(1), Some(1), None, Some(1), Some(2), None, Some(1)];
        assert_eq!(leaders.map(changes), [0, 0, 0, 0, 1, 1, 2]);
    }
}
