//! Membership changes. Only the leader can make one, and only in the term in which it made the decision.

use super::adapter::convert;
use super::adapter::types::{Metrics, Types};
use super::engine::stopping_failure;
use super::forward::not_leader_failure;
use super::group::Group;
use longshore_wire::{Code, Failure, NodeId};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, EmptyNode, Precondition};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for one membership change, which commits one or two entries.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// openraft's result of a membership change.
type ChangeResult = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

impl Group {
    /// Adds a non-voting member. Returns when the change is committed, not when the node has caught up.
    ///
    /// # Errors
    /// `Unavailable` if this node is not the leader, `Conflict` while another change is in progress, `NoQuorum`
    /// (unknown) if the change is not committed in time or `term` is over.
    pub(crate) async fn add_learner(&self, term: u64, node: NodeId) -> Result<(), Failure> {
        self.change_membership(term, ChangeMembers::AddNodes(BTreeMap::from([(node, EmptyNode {})]))).await
    }

    /// Makes exactly these members the voters. The others stay as learners.
    ///
    /// # Errors
    /// As [`Group::add_learner`]; also `Conflict` if one of them is not a member.
    pub(crate) async fn set_voters(&self, term: u64, voters: BTreeSet<NodeId>) -> Result<(), Failure> {
        self.change_membership(term, ChangeMembers::ReplaceAllVoters(voters)).await
    }

    /// Removes a voter or learner. Removing a node that is not a member succeeds.
    ///
    /// # Errors
    /// As [`Group::add_learner`]; also `Conflict` if the node is the last voter.
    pub(crate) async fn remove_member(&self, term: u64, node: NodeId) -> Result<(), Failure> {
        let status = self.status();
        if status.voters.contains(&node) {
            let rest: BTreeSet<NodeId> = status.voters.into_iter().filter(|voter| *voter != node).collect();
            if rest.is_empty() {
                return Err(Failure::new(
                    Code::Conflict,
                    format!("cannot remove {node}: it is the last voter of the Raft group"),
                ));
            }
            self.set_voters(term, rest).await?;
        } else if !status.learners.contains(&node) {
            return Ok(());
        }
        self.change_membership(term, ChangeMembers::RemoveNodes(BTreeSet::from([node]))).await
    }

    /// Commits a membership change, after waiting for any change in progress.
    async fn change_membership(&self, term: u64, changes: ChangeMembers<NodeId, EmptyNode>) -> Result<(), Failure> {
        let leader =
            Precondition::CommittedLeaderId { committed_leader_id: convert::leader_id(term, self.engine().node) };
        let committed = async {
            loop {
                self.wait_for_committed_membership().await?;
                match self.engine().raft.change_membership_if(changes.clone(), true, [leader.clone()]).await {
                    Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                        ChangeMembershipError::InProgress(_),
                    ))) => tokio::task::yield_now().await,
                    result => return map_change_result(result),
                }
            }
        };
        timeout(CHANGE_TIMEOUT, committed).await.unwrap_or_else(|_| {
            Err(Failure::unknown(
                Code::NoQuorum,
                "timed out waiting for a majority to confirm the Raft group's membership change",
            ))
        })
    }

    /// Waits until the latest membership is committed.
    async fn wait_for_committed_membership(&self) -> Result<(), Failure> {
        let mut metrics = self.engine().raft.metrics();
        let is_committed =
            |current: &Metrics| current.committed_membership_config.log_id() == current.membership_config.log_id();
        while !is_committed(&metrics.borrow_and_update()) {
            metrics.changed().await.map_err(|_| stopping_failure())?;
        }
        Ok(())
    }
}

fn map_change_result(result: ChangeResult) -> Result<(), Failure> {
    match result {
        Ok(_) => Ok(()),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(not_leader_failure()),
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_) | ClientWriteError::PreconditionFailed(_))) => {
            Err(Failure::unknown(Code::NoQuorum, "the leader changed while a Raft membership change was in progress"))
        }
        Err(RaftError::APIError(error @ ClientWriteError::ChangeMembershipError(_))) => {
            Err(Failure::new(Code::Conflict, error.to_string()))
        }
        Err(RaftError::Fatal(fatal)) => Err(Failure::unknown(Code::Internal, fatal.to_string())),
    }
}
