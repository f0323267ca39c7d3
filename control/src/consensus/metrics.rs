//! Metrics of the Raft group at this node: counters since its start, and values that are looked up.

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

/// The counters.
#[derive(Debug, Default)]
pub(super) struct GroupMetrics {
    leader: Mutex<Option<NodeId>>,
    leader_changes: Counter,
    pending: Gauge,
    proposals: Family<Label, Counter>,
    cut_off: Family<Label, Counter>,
    pub(super) snapshot_installs: Counter,
}

/// Proposals that wait for their outcome. Dropped unfinished, they count as failed.
pub(super) struct Pending<'a> {
    metrics: &'a GroupMetrics,
    count: u32,
    outcome: &'static str,
}

impl GroupMetrics {
    /// Notes who leads. A pause without leader is no change, if the same one comes back.
    pub(super) fn note_leader(&self, now: Leadership) {
        let Some(leader) = now.leader else { return };
        let before = self.leader.lock().unwrap_or_else(PoisonError::into_inner).replace(leader);
        if before.is_some_and(|before| before != leader) {
            self.leader_changes.inc();
        }
    }

    /// Notes that so many proposals have come.
    pub(super) fn begin(&self, count: u32) -> Pending<'_> {
        self.pending.inc_by(count.into());
        Pending { metrics: self, count, outcome: "failed" }
    }

    fn finished(&self, outcome: &'static str) -> Counter {
        self.proposals.get_or_create_owned(&[("outcome", outcome)])
    }
}

impl Pending<'_> {
    /// Notes the result.
    pub(super) fn finish<T, E>(mut self, result: &Result<T, E>) {
        if result.is_ok() {
            self.outcome = "committed";
        }
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.metrics.pending.dec_by(self.count.into());
        self.metrics.finished(self.outcome).inc_by(self.count.into());
    }
}

impl Group {
    /// Counts how often a reader of this stream was too slow, and lost what it had not read yet.
    pub(crate) fn cut_off_readers(&self, stream: &'static str) -> Counter {
        self.engine().metrics.cut_off.get_or_create_owned(&[("stream", stream)])
    }

    /// Registers the metrics of the group.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let (engine, metrics) = (self.engine(), &self.engine().metrics);
        // From the start, so that the first failure shows as a change.
        let (_committed, _failed) = (metrics.finished("committed"), metrics.finished("failed"));
        for (name, help, counter) in [
            ("longshore_raft_leader_changes", "How often this node has seen another leader", &metrics.leader_changes),
            (
                "longshore_raft_snapshot_installs",
                "Snapshots that this node took over from others",
                &metrics.snapshot_installs,
            ),
            (
                "longshore_raft_snapshot_received_bytes",
                "Bytes of snapshots that came from other control nodes",
                &engine.snapshot_receiver.received,
            ),
            (
                "longshore_owner_moves",
                "How often a worker has got another owner, as this node has seen it",
                &self.events().moves,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        registry.register(
            "longshore_raft_proposals",
            "Proposals at this node, those of other nodes included",
            metrics.proposals.clone(),
        );
        registry.register(
            "longshore_readers_cut_off",
            "How often a reader of a stream was told that what it lacks is forgotten",
            metrics.cut_off.clone(),
        );
        registry.register(
            "longshore_raft_proposals_pending",
            "Proposals at this node that wait for their outcome",
            metrics.pending.clone(),
        );
        registry.register("longshore_raft_fsync_seconds", "How long the log's syncs take", engine.log.sync_times());
        registry.register_collector(Box::new(self.clone()));
    }
}

impl Collector for Group {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (status, health, snapshot) = (self.status(), self.health(), self.storage().snapshot);
        let has_leader = self.leadership().borrow().leader.is_some();
        let gauges = [
            ("longshore_raft_term", "Current Raft term.", Some(status.term)),
            ("longshore_raft_has_leader", "Whether this node knows a leader with a majority.", Some(has_leader.into())),
            ("longshore_raft_is_leader", "Whether this node leads.", Some(status.is_leader.into())),
            ("longshore_raft_voters", "Control nodes that vote.", Some(status.voters.len() as u64)),
            ("longshore_raft_committed_index", "Last log index committed.", Some(status.committed.unwrap_or(0))),
            ("longshore_raft_applied_index", "Last log index applied.", Some(status.applied.unwrap_or(0))),
            ("longshore_raft_log_bytes", "Bytes of the Raft log's entries.", Some(health.log_bytes)),
            ("longshore_raft_snapshot_index", "Last log index in the newest snapshot.", health.snapshot),
            ("longshore_raft_snapshot_bytes", "Bytes of the newest snapshot.", snapshot.map(|snapshot| snapshot.size)),
            (
                "longshore_raft_snapshot_age_seconds",
                "Age of the newest snapshot.",
                health.snapshot_age_ms.map(|age| age / 1000),
            ),
            ("longshore_disk_free_bytes", "Bytes free below the data directory.", health.disk_free),
            ("longshore_disk_size_bytes", "Bytes of the file system below the data directory.", health.disk_total),
            (
                "longshore_disk_short",
                "Whether so little is free there that this node takes no writes and does not lead.",
                Some(health.disk_short.into()),
            ),
        ];
        write_gauges(&mut encoder, gauges)?;
        // Only the leader knows.
        let help = "Log entries that a member lacks; told by the leader.";
        let state = self.state();
        let lags = status.lag.iter().filter_map(|(node, lag)| Some(([state.node_name(*node)], (*lag)?)));
        write_family(&mut encoder, ("longshore_raft_member_lag_entries", help), ["member"], lags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_proposal_is_committed_or_failed_in_the_end() {
        let metrics = GroupMetrics::default();
        let (committed, refused, dropped) = (metrics.begin(3), metrics.begin(2), metrics.begin(1));
        assert_eq!(metrics.pending.get(), 6);
        committed.finish(&Ok::<_, ()>(()));
        refused.finish(&Err::<(), _>(()));
        drop(dropped);
        let counts = ["committed", "failed"].map(|outcome| metrics.finished(outcome).get());
        assert_eq!((metrics.pending.get(), counts), (0, [3, 3]));
    }

    #[test]
    fn a_leader_that_comes_back_is_no_change() {
        let metrics = GroupMetrics::default();
        let changes = |leader: Option<u64>| {
            metrics.note_leader(Leadership { leader: leader.map(NodeId::from), ..Leadership::default() });
            metrics.leader_changes.get()
        };
        let leaders = [Some(1), Some(1), None, Some(1), Some(2), None, Some(1)];
        assert_eq!(leaders.map(changes), [0, 0, 0, 0, 1, 1, 2]);
    }
}
