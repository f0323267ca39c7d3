//! Confirms with the voters that this node is still the leader (Raft §6.4), bypassing openraft's queue.
//!
//! A voter confirms as long as its stored vote is for the requesting node. It persists a vote before it promises
//! anything to another candidate, and never reverts to an older one. So if a majority confirms after a read has
//! started, no other node can have become leader before the read.
//!
//! The read index is the larger of two values: the last index that this node applied in its own term, and the last
//! commit index that it sent to followers. The first covers every acknowledged write, because this node acknowledges
//! only after applying, and entries of former leaders precede its own. The second covers writes that are visible but
//! not yet acknowledged: a follower may apply an entry, and serve reads from it, before the leader does. Leader leases
//! are not used.

use super::engine::Engine;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use longshore_transport::Session;
use longshore_wire::peer::{ConfirmLeaderReply, ConfirmLeaderRequest};
use longshore_wire::{NodeId, class, decode, encode};
use openraft::async_runtime::WatchReceiver as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;
use tokio::time::timeout;

/// The voters that responded last time are queried first. After this delay, all voters are queried.
const HEDGE_DELAY: Duration = Duration::from_millis(10);
/// After this timeout the caller falls back to openraft's own leadership check.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(300);

/// The voters that confirmed the last read. Together with this node they form a majority.
pub(super) type ResponsiveVoters = BTreeSet<NodeId>;

/// The last commit index that was sent to followers. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct AdvertisedCommit(Arc<AdvertisedState>);

/// The shared state behind `AdvertisedCommit`.
#[derive(Debug, Default)]
struct AdvertisedState {
    /// The highest commit index that was sent to a follower.
    index: AtomicU64,
    /// Notified when the commit index must be sent without delay.
    flush: Arc<Notify>,
}

impl AdvertisedCommit {
    /// Records a commit index. Must be called before the message that carries it is sent.
    pub(super) fn record(&self, committed: u64) {
        self.0.index.fetch_max(committed, Ordering::SeqCst);
    }

    /// Requests that the commit index be sent immediately, because a follower is waiting for it.
    pub(super) fn request_flush(&self) {
        self.0.flush.notify_waiters();
    }

    /// Resolves on the next call of [`Self::request_flush`], even if that precedes the first poll.
    pub(super) fn flush_requested(&self) -> OwnedNotified {
        Arc::clone(&self.0.flush).notified_owned()
    }

    /// Returns the last commit index that was sent to followers.
    fn index(&self) -> u64 {
        self.0.index.load(Ordering::SeqCst)
    }
}

/// Returns the index that must be applied before a read is served. Returns `None` if no majority confirmed the
/// leadership, or if no entry of this term has been applied yet.
pub(super) async fn read_index(engine: &Engine, responsive: &mut ResponsiveVoters) -> Option<u64> {
    let me = engine.node;
    let applied = engine.view.state_with_position().1.filter(|applied| applied.leader == me)?;
    let index = applied.index.max(engine.advertised.index());
    let request = ConfirmLeaderRequest { leader: me, term: applied.term };
    let voters = engine.raft.metrics().borrow_watched().membership_config.membership().get_joint_config().clone();
    let mut confirmed_by = ResponsiveVoters::new();
    if has_voted_for(engine, request) {
        confirmed_by.insert(me);
    }
    let preferred: ResponsiveVoters = responsive.iter().copied().filter(|node| *node != me).collect();
    let confirmation = async {
        if !preferred.is_empty() {
            let first_round = collect_confirmations(engine, request, &voters, &preferred, &mut confirmed_by);
            if timeout(HEDGE_DELAY, first_round).await.unwrap_or(false) {
                return true;
            }
        }
        let others: ResponsiveVoters = voters.iter().flatten().copied().filter(|node| *node != me).collect();
        collect_confirmations(engine, request, &voters, &others, &mut confirmed_by).await
    };
    let confirmed = timeout(CONFIRM_TIMEOUT, confirmation).await.unwrap_or(false);
    *responsive = confirmed_by;
    confirmed.then_some(index)
}

/// Whether this node's stored vote is for the leader and term in `request`.
pub(super) fn has_voted_for(engine: &Engine, request: ConfirmLeaderRequest) -> bool {
    engine.log.vote().is_some_and(|vote| (vote.node, vote.term) == (request.leader, request.term))
}

/// Queries `nodes` until `confirmed_by` is a majority. Returns `false` if all have responded without forming one.
async fn collect_confirmations(
    engine: &Engine,
    request: ConfirmLeaderRequest,
    voters: &[BTreeSet<NodeId>],
    nodes: &ResponsiveVoters,
    confirmed_by: &mut ResponsiveVoters,
) -> bool {
    let sessions = nodes.iter().filter_map(|node| Some((*node, engine.peers.session(*node)?)));
    let body = encode(&request);
    let mut responses: FuturesUnordered<_> = sessions
        .map(|(node, session)| {
            let body = body.clone();
            async move { (node, request_confirmation(&session, body).await) }
        })
        .collect();
    while !is_majority(voters, confirmed_by) {
        match responses.next().await {
            Some((node, true)) => drop(confirmed_by.insert(node)),
            Some((_, false)) => (),
            None => return false,
        }
    }
    true
}

/// Sends an encoded `ConfirmLeaderRequest` to a voter. Returns whether the voter confirmed the leadership in time.
async fn request_confirmation(session: &Session, body: Vec<u8>) -> bool {
    let reply = session.request(class::RAFT_CONFIRM, body, CONFIRM_TIMEOUT).await;
    reply.is_ok_and(|reply| decode::<ConfirmLeaderReply>(&reply).is_ok_and(|confirmed| confirmed.confirmed))
}

/// Whether `confirmed_by` is a majority of every voter set. There are two sets during joint consensus.
fn is_majority(voters: &[BTreeSet<NodeId>], confirmed_by: &ResponsiveVoters) -> bool {
    !voters.is_empty() && voters.iter().all(|set| set.intersection(confirmed_by).count() * 2 > set.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a set of test node ids, with one `NodeId` for each numeric value.
    fn nodes(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId::from).collect()
    }

    #[test]
    fn joint_consensus_needs_a_majority_of_every_voter_set() {
        assert!(is_majority(&[nodes(&[1])], &nodes(&[1])));
        assert!(is_majority(&[nodes(&[1, 2, 3])], &nodes(&[1, 3])));
        assert!(!is_majority(&[nodes(&[1, 2, 3])], &nodes(&[1, 9])));
        assert!(!is_majority(&[nodes(&[1, 2])], &nodes(&[1])));
        assert!(!is_majority(&[nodes(&[1, 2, 3]), nodes(&[3, 4, 5])], &nodes(&[1, 2, 3])));
        assert!(is_majority(&[nodes(&[1, 2, 3]), nodes(&[3, 4, 5])], &nodes(&[1, 3, 4])));
        assert!(!is_majority(&[], &nodes(&[1])));
    }
}
