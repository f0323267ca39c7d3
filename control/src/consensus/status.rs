//! The status of the group, expressed without openraft types.

use super::adapter::convert;
use super::adapter::types::{LogId, Metrics, ServerMetrics};
use longshore_storage::Log;
use longshore_wire::NodeId;
use openraft::ServerState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Leadership {
    /// `None` while there is no leader, or the leader has lost its majority.
    pub(crate) leader: Option<NodeId>,
    /// The current Raft term.
    pub(crate) term: u64,
    /// Whether this node is the leader.
    pub(crate) is_leader: bool,
}

/// The Raft status of the group, as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupStatus {
    /// The id of this control node.
    pub(crate) node: NodeId,
    /// The leader, if one is known.
    pub(crate) leader: Option<NodeId>,
    /// Whether this node is the leader.
    pub(crate) is_leader: bool,
    pub(crate) term: u64,
    /// Last index of the log.
    pub(crate) last_index: Option<u64>,
    /// Last index known to be committed.
    pub(crate) committed: Option<u64>,
    /// Last index applied.
    pub(crate) applied: Option<u64>,
    /// Last index included in the newest snapshot.
    pub(crate) snapshot: Option<u64>,
    /// Last index that has been purged.
    pub(crate) purged: Option<u64>,
    /// The voting members. During joint consensus, this includes both the old and the new voters.
    pub(crate) voters: BTreeSet<NodeId>,
    /// The new voters during joint consensus, in which each decision needs a majority of both sets.
    pub(crate) pending_voters: Option<BTreeSet<NodeId>>,
    /// The non-voting members.
    pub(crate) learners: BTreeSet<NodeId>,
    /// On the leader, the last index that each member has stored. Lacks the members that have not responded yet.
    pub(crate) matched: BTreeMap<NodeId, u64>,
}

impl GroupStatus {
    /// On the leader, how many entries a member lags behind.
    pub(crate) fn lag(&self, node: NodeId) -> Option<u64> {
        Some(self.last_index.unwrap_or(0).saturating_sub(*self.matched.get(&node)?))
    }
}

/// Returns the log index of an optional log id.
fn index(id: Option<&LogId>) -> Option<u64> {
    id.map(|id| id.index)
}

/// Builds the group's status from openraft's metrics, the log and the last applied index.
pub(super) fn status(metrics: &Metrics, log: &Log, applied: Option<u64>) -> GroupStatus {
    let membership = metrics.membership_config.membership();
    let replication = metrics.replication.iter().flatten();
    GroupStatus {
        node: metrics.id,
        leader: metrics.current_leader,
        is_leader: metrics.state == ServerState::Leader,
        term: metrics.current_term,
        last_index: metrics.last_log_index,
        committed: log.committed().map(|position| position.index),
        applied,
        snapshot: index(metrics.snapshot.as_ref()),
        purged: index(metrics.purged.as_ref()),
        voters: membership.voter_ids().collect(),
        pending_voters: match membership.get_joint_config().as_slice() {
            [_, .., new_voters] => Some(new_voters.iter().copied().collect()),
            _ => None,
        },
        learners: membership.non_write_voter_ids().collect(),
        matched: replication.filter_map(|(node, matched)| Some((*node, index(matched.as_ref())?))).collect(),
    }
}

/// Returns the leadership, treating an apparently partitioned leader as absent because requests to it would only time
/// out. On the leader, `acked` is the time since a majority responded. On a follower, `silence` is the time since the
/// leader's last message. The one that applies must be below `leader_timeout`.
pub(super) fn leadership(
    metrics: &ServerMetrics,
    acked: Option<Duration>,
    silence: Duration,
    leader_timeout: Duration,
) -> Leadership {
    let is_leader = metrics.state == ServerState::Leader;
    let in_contact = if is_leader {
        let is_only_voter = metrics.membership_config.voter_ids().all(|voter| voter == metrics.id);
        is_only_voter || acked.is_none_or(|acked| acked < leader_timeout)
    } else {
        silence < leader_timeout
    };
    let leader = if in_contact { metrics.current_leader } else { None };
    Leadership { leader, term: convert::to_stored_vote(&metrics.vote).term, is_leader: is_leader && in_contact }
}

/// All members of the group.
pub(super) fn members(metrics: &ServerMetrics) -> BTreeSet<NodeId> {
    convert::to_stored_members(metrics.membership_config.membership()).nodes
}
