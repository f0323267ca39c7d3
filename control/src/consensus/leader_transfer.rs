//! Hands off leadership and the vote before this node stops, which avoids an election timeout (Raft thesis §3.10).

use super::adapter::convert;
use super::group::Group;
use longshore_storage::{Position, Vote};
use longshore_wire::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Timeout for the successor's election: a few messages and two fsyncs, with a margin for a busy disk.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

impl Group {
    /// If this node is the leader, transfers leadership to the most up-to-date follower, waiting at most `max_wait`. If
    /// there is no successor, the other nodes hold an election once this node is gone.
    pub(crate) async fn transfer_leadership(&self, max_wait: Duration) {
        self.transfer_leadership_among(|_| true, max_wait).await;
    }

    /// Transfers leadership until another node leads, for about `limit`, and returns whether one does. A transfer that
    /// takes too long ends in an election, which this node may win again.
    pub(crate) async fn resign(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            self.transfer_leadership(TRANSFER_TIMEOUT).await;
            if self.wait_for_other_leader(TRANSFER_TIMEOUT).await {
                return true;
            }
        }
        false
    }

    /// Like [`Group::transfer_leadership`], but the successor must be one of `candidates`.
    pub(super) async fn transfer_leadership_to(&self, candidates: &BTreeSet<NodeId>, max_wait: Duration) {
        self.transfer_leadership_among(|node| candidates.contains(node), max_wait).await;
    }

    async fn transfer_leadership_among(&self, is_eligible: impl Fn(&NodeId) -> bool, max_wait: Duration) {
        if let Some(successor) = self.pick_successor(is_eligible) {
            self.hand_over_to(successor, max_wait).await;
        }
    }

    /// Transfers leadership, or steps down if the successor does not take over.
    pub(super) async fn hand_over_to(&self, successor: NodeId, max_wait: Duration) {
        let term = self.status().term;
        if let Err(fatal) = self.engine().raft.trigger().transfer_leader(successor).await {
            tracing::debug!(%fatal, "failed to transfer leadership");
            return;
        }
        if self.wait_for_other_leader(max_wait.min(TRANSFER_TIMEOUT)).await {
            tracing::info!(%successor, "the leadership was transferred");
            return;
        }
        tracing::warn!(%successor, "the new leader did not take over in time; the voters will elect one");
        self.step_down(term, successor).await;
    }

    /// Waits at most `limit` until another node leads, and returns whether that happened.
    async fn wait_for_other_leader(&self, limit: Duration) -> bool {
        let me = self.engine().node;
        let mut leadership = self.leadership();
        let other_leader = leadership.wait_for(|current| current.leader.is_some_and(|leader| leader != me));
        timeout(limit, other_leader).await.is_ok()
    }

    /// Ends this node's leadership of `term`. After a failed transfer, openraft refuses writes until the next election,
    /// for which neither this node nor the other voters may stand if their disks are low.
    ///
    /// Only a higher vote deposes a leader, so this node handles the vote request that the successor should have sent.
    /// The response goes nowhere, and a real request has its log checked again.
    async fn step_down(&self, term: u64, successor: NodeId) {
        let status = self.status();
        if !status.is_leader || status.term != term {
            return;
        }
        let vote = convert::to_raft_vote(Vote { term: term + 1, node: successor, committed: false });
        let beyond_the_log = convert::to_log_id(Position { term: term + 1, leader: successor, index: 0 });
        let mut request = VoteRequest::new(vote, Some(beyond_the_log));
        request.leadership_transfer_from = self.engine().log.vote().map(convert::to_raft_vote);
        if let Err(fatal) = self.engine().raft.vote(request).await {
            tracing::debug!(%fatal, "failed to step down");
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
        let is_candidate = |node: &NodeId| *node != status.node && connected.contains(node) && is_eligible(node);
        let candidates = status.voters.iter().copied().filter(is_candidate);
        candidates.filter_map(|node| Some((status.lag(node)?, node))).min().map(|(_, node)| node)
    }
}
