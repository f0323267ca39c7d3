//! The openraft type configuration, and aliases for the types derived from it.

use bytes::Bytes;
use longshore_state::Outcome;
use longshore_wire::NodeId;
use openraft::EmptyNode;
use openraft::type_config::alias;
use std::fmt;

openraft::declare_raft_types!(
    pub(crate) Types:
        D = Batch,
        R = Outcomes,
        NodeId = NodeId,
        Node = EmptyNode,
);

pub(in crate::consensus) type LogId = alias::LogIdOf<Types>;
pub(in crate::consensus) type RaftVote = alias::VoteOf<Types>;
pub(in crate::consensus) type RaftEntry = alias::EntryOf<Types>;
pub(in crate::consensus) type Membership = openraft::Membership<NodeId, EmptyNode>;
pub(in crate::consensus) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(in crate::consensus) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
/// openraft's metrics of the local Raft member.
pub(in crate::consensus) type Metrics = openraft::RaftMetrics<Types>;
/// The part of the metrics that does not change with every entry.
pub(in crate::consensus) type ServerMetrics = openraft::metrics::RaftServerMetrics<Types>;

/// The encoded proposals of one log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Batch(pub(in crate::consensus) Bytes);

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of proposals", self.0.len())
    }
}

/// The outcomes of one log entry, one for each proposal.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Outcomes(pub(in crate::consensus) Vec<Outcome>);
