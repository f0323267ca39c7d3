//! Conversions between openraft's types and ours.

use super::types::{Batch, LogId, Membership, RaftEntry, RaftVote, SnapshotMeta, StoredMembership};
use longshore_storage::{Entry, Members, Payload, Position, SnapshotMetadata, Vote};
use longshore_wire::NodeId;
use openraft::EntryPayload;
use openraft::impls::leader_id_adv::LeaderId;

/// Converts an openraft log id to the stored log position.
pub(in crate::consensus) fn to_position(id: &LogId) -> Position {
    let leader = id.committed_leader_id();
    Position { term: leader.term, leader: leader.node_id, index: id.index }
}

/// Converts a stored log position to an openraft log id.
pub(in crate::consensus) fn to_log_id(position: Position) -> LogId {
    LogId::new(leader_id(position.term, position.leader), position.index)
}

/// Builds openraft's id for the leader of a term.
pub(in crate::consensus) fn leader_id(term: u64, node: NodeId) -> LeaderId<u64, NodeId> {
    LeaderId { term, node_id: node }
}

pub(in crate::consensus) fn to_stored_vote(vote: &RaftVote) -> Vote {
    let leader = vote.leader_id();
    Vote { term: leader.term, node: leader.node_id, committed: vote.is_committed() }
}

pub(in crate::consensus) fn to_raft_vote(to_raft_vote: Vote) -> RaftVote {
    match to_raft_vote.committed {
        true => RaftVote::new_committed(to_raft_vote.term, to_raft_vote.node),
        false => RaftVote::new(to_raft_vote.term, to_raft_vote.node),
    }
}

pub(in crate::consensus) fn to_stored_members(membership: &Membership) -> Members {
    Members {
        voters: membership.get_joint_config().clone(),
        nodes: membership.nodes().map(|(node, _)| *node).collect(),
    }
}

pub(in crate::consensus) fn to_raft_membership(members: &Members) -> Membership {
    Membership::new_with_defaults(members.voters.clone(), members.nodes.iter().copied())
}

pub(in crate::consensus) fn to_stored_entry(to_stored_entry: RaftEntry) -> Entry {
    let payload = match to_stored_entry.payload {
        EntryPayload::Blank => Payload::Blank,
        EntryPayload::Normal(batch) => Payload::Proposals(batch.0),
        EntryPayload::Membership(changed) => Payload::Members(to_stored_members(&changed)),
    };
    Entry { position: to_position(&to_stored_entry.log_id), payload }
}

pub(in crate::consensus) fn to_raft_entry(entry: Entry) -> RaftEntry {
    let payload = match entry.payload {
        Payload::Blank => EntryPayload::Blank,
        Payload::Proposals(bytes) => EntryPayload::Normal(Batch(bytes)),
        Payload::Members(members) => EntryPayload::Membership(to_raft_membership(&members)),
    };
    RaftEntry { log_id: to_log_id(entry.position), payload }
}

/// Extracts openraft's membership, and the log id that set it, from a snapshot's metadata.
pub(in crate::consensus) fn stored_membership(meta: &SnapshotMetadata) -> StoredMembership {
    StoredMembership::new(meta.members_at.map(to_log_id), to_raft_membership(&meta.members))
}

pub(in crate::consensus) fn to_raft_snapshot_meta(meta: &SnapshotMetadata) -> SnapshotMeta {
    SnapshotMeta { last_log_id: meta.applied.map(to_log_id), last_membership: stored_membership(meta) }
}

pub(in crate::consensus) fn to_stored_snapshot_meta(to_stored_snapshot_meta: &SnapshotMeta) -> SnapshotMetadata {
    SnapshotMetadata {
        applied: to_stored_snapshot_meta.last_log_id.as_ref().map(to_position),
        members: to_stored_members(to_stored_snapshot_meta.last_membership.membership()),
        members_at: to_stored_snapshot_meta.last_membership.log_id().as_ref().map(to_position),
    }
}
