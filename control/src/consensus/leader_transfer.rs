//! Hands off leadership and the vote before this node stops, which avoids an election timeout (Raft thesis §3.10).

use super::group::Group;
use longshore_wire::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for the successor's election: a few messages and two fsyncs, with a margin for a busy disk.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl Group {
    /// If this node is the leader, transfers leadership to the most up-to-date follower, waiting at most `max_wait`. If
    /// there is no successor, the other nodes hold an election once this node is gone.
    pub(crate) async fn transfer_leadership(&self, max_wait: Duration) {
        self.transfer_leadership_among(|_| true, max_wait).await;
    }

    /// Like [`Group::transfer_leadership`], but the successor must be one of `candidates`.
    pub(super) async fn transfer_leadership_to(&self, candidates: &BTreeSet<NodeId>, max_wait: Duration) {
        self.transfer_leadership_among(|node| candidates.contains(node), max_wait).await;
    }

    async fn transfer_leadership_among(&self, is_eligible: impl Fn(&NodeId) -> bool, max_wait: Duration) {
        let Some(successor) = self.pick_successor(is_eligible) else { return };
        let me = self.engine().node;
        let mut leadership = self.leadership();
        if let Err(fatal) = self.engine().raft.trigger().transfer_leader(successor).await {
            tracing::debug!(%fatal, "failed to transfer leadership");
            return;
        }
        let transferred = leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != me));
        match timeout(max_wait.min(TRANSFER_TIMEOUT), transferred).await {
            Ok(_) => tracing::info!(%successor, "the leadership was transferred"),
            Err(_) => tracing::warn!(%successor, "the new leader did not take over in time; the voters will elect one"),
        }
    }

    /// Waits at most `limit` until this node is no longer a voter, and returns whether that happened. The latest
    /// membership counts even if it is uncommitted, because the preceding change was confirmed by both the old and the
    /// new voters.
    pub(crate) async fn wait_until_not_voter(&self, limit: Duration) -> bool {
        let me = self.engine().node;
        let mut metrics = self.engine().raft.metrics();
        let demoted = async {
            while metrics.borrow_and_update().membership_config.membership().voter_ids().any(|voter| voter == me) {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        timeout(limit, demoted).await.is_ok()
    }

    /// Picks the eligible, connected voter with the least lag. Returns `None` if this node is not the leader.
    fn pick_successor(&self, is_eligible: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        let status = self.status();
        if !status.is_leader {
            return None;
        }
        let connected = self.engine().peers.connected();
        let lag = |node: &NodeId| status.lag.get(node).copied().flatten();
        let is_candidate = |node: &NodeId| *node != status.node && connected.contains(node) && is_eligible(node);
        let candidates = status.voters.iter().copied().filter(is_candidate);
        candidates.filter_map(|node| Some((lag(&node)?, node))).min().map(|(_, node)| node)
    }
}
