//! Keeps a member whose disk was reverted to an earlier copy from breaking the promises that it has forgotten.
//!
//! ```text
//! every append and vote request says how far the receiver is known to have stored the log
//!   └─ its log is shorter ─▶ it refuses all of them ─▶ it asks enough other voters for their terms and last entries
//!        ─▶ it acts as if it had voted in the highest term, and stored the newest entry ─▶ the leader refills its log
//! ```
//!
//! Each majority that the member was part of includes one of the voters that it asks, so their answers cover whatever it
//! has promised. This is the recovery protocol of Viewstamped Replication. Unlike joining under a new id, it also works
//! with two voters, and when all of them were reverted to different moments.

use super::Group;
use super::messages::Append;
use longshore_spawn::spawn_blocking;
use longshore_storage::Position;
use longshore_wire::peer::NodeHealth;
use longshore_wire::{Code, Failure, NodeId};
use openraft::async_runtime::WatchReceiver as _;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// How often the members tell each other how far they have stored the log.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two rounds of questions.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Recognizes a reverted member, which may be this one. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ReversionGuard {
    state: Arc<Mutex<GuardState>>,
    detected: Arc<Notify>,
}

#[derive(Debug, Default)]
struct GuardState {
    /// See [`NodeHealth::stored`]. Only committed entries count, because no leader removes those.
    stored: BTreeMap<NodeId, u64>,
    /// The highest index that this node has stored and lost.
    lost: u64,
    /// The value of `lost` that `floor` covers.
    covered: u64,
    floor: Option<Floor>,
}

/// The most that a reverted member can have promised.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Floor {
    term: u64,
    /// The term and the index of an entry.
    last: (u64, u64),
}

impl ReversionGuard {
    pub(super) fn new(stored: BTreeMap<NodeId, u64>) -> Self {
        Self { state: Arc::new(Mutex::new(GuardState { stored, ..GuardState::default() })), ..Self::default() }
    }

    /// The highest committed index that `node` is known to have stored.
    pub(super) fn stored_by(&self, node: NodeId) -> u64 {
        self.state().stored.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn stored(&self) -> BTreeMap<NodeId, u64> {
        self.state().stored.clone()
    }

    /// Compares this node's `last` index with one that it was known to have `stored` before that was read.
    pub(super) fn compare(&self, last: u64, stored: u64) {
        if last < stored && self.state().note_loss(stored) {
            tracing::warn!(
                last,
                stored,
                "this node's data is older than what it has acknowledged; it does not vote until the other voters have told it what it has lost"
            );
            self.detected.notify_one();
        }
    }

    /// Checks that this node may follow or confirm the leader of `term`.
    pub(super) fn check_leader(&self, term: u64) -> Result<(), Failure> {
        self.check(|floor| term >= floor.term)
    }

    /// Checks that this node may vote in `term` for a candidate with this `last` entry. That includes itself.
    pub(super) fn check_candidate(&self, term: u64, last: Option<Position>) -> Result<(), Failure> {
        self.check(|floor| term > floor.term && last.map_or((0, 0), |last| (last.term, last.index)) >= floor.last)
    }

    fn check(&self, is_allowed: impl FnOnce(Floor) -> bool) -> Result<(), Failure> {
        let state = self.state();
        if state.lost == state.covered && state.floor.is_none_or(is_allowed) {
            return Ok(());
        }
        Err(Failure::new(Code::Unavailable, "this control node has lost part of its log, and is recovering"))
    }

    /// Ends the wait of a reverted node if enough voters have answered. Returns whether it still waits.
    fn recover(&self, lost: u64, me: NodeId, answers: &BTreeMap<NodeId, NodeHealth>) -> bool {
        let mut state = self.state();
        if state.covered < lost
            && let Some(floor) = Floor::from_answers(me, lost, answers)
        {
            tracing::info!("the other voters have answered; this node takes part in the Raft group again");
            (state.covered, state.floor) = (lost, Some(floor));
        }
        state.covered < state.lost
    }

    /// Raises the known indexes, and forgets those of former members.
    fn merge(&self, indexes: impl Iterator<Item = (NodeId, u64)>, is_member: impl Fn(&NodeId) -> bool) {
        let stored = &mut self.state().stored;
        for (node, index) in indexes {
            stored.entry(node).and_modify(|known| *known = index.max(*known)).or_insert(index);
        }
        stored.retain(|node, _| is_member(node));
    }

    fn state(&self) -> MutexGuard<'_, GuardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl GuardState {
    /// Returns whether the loss is news.
    fn note_loss(&mut self, index: u64) -> bool {
        let is_news = index > self.lost;
        self.lost = self.lost.max(index);
        is_news
    }
}

impl Floor {
    /// Returns `None` while a majority that included `me` may have no other voter among those that have answered.
    fn from_answers(me: NodeId, lost: u64, answers: &BTreeMap<NodeId, NodeHealth>) -> Option<Self> {
        let last = |health: &NodeHealth| (health.last_term, health.last.unwrap_or(0));
        // A node that knows no voters has no log, or is of a release that does not report its terms.
        let answers = BTreeMap::from_iter(answers.iter().filter(|(_, health)| !health.voters.is_empty()));
        // This node's own list of voters may be outdated.
        let newest = answers.values().max_by_key(|health| last(health))?;
        let others = || newest.voters.iter().filter(|voter| **voter != me);
        // If none of them has the lost entry, further voters were reverted.
        let enough = if last(newest).1 < lost { usize::MAX } else { newest.voters.len() / 2 + 1 };
        let term = answers.values().map(|health| health.term).max()?;
        (others().filter(|voter| answers.contains_key(voter)).count() >= others().count().min(enough))
            .then(|| Self { term, last: last(newest) })
    }
}

/// Retires this node if it has committed entries that the sender of `append` lacks, because no leader can replace those.
pub(super) fn check_not_diverged(group: &Group, append: &Append) -> Result<(), Failure> {
    let engine = group.engine();
    // A deposed leader knows of no commit after the change that has left this node alone.
    let has_elected_itself = group.is_leader() && {
        let members = Arc::clone(&engine.raft.server_metrics().borrow_watched().membership_config);
        members.voter_ids().count() == 1 && append.committed.map(|it| it.index) > members.log_id().map(|it| it.index)
    };
    let is_current = engine.log.vote().is_none_or(|vote| append.leader.term >= vote.term);
    let mut positions = append.previous.into_iter().chain(append.entries.iter().map(|entry| entry.position));
    let is_overwritten = engine.log.committed().is_some_and(|own| {
        is_current && positions.any(|position| position.index <= own.index && position.term > own.term)
    });
    let reason = if has_elected_itself {
        "this data directory is a copy from when this control node was the cluster's only voter"
    } else if is_overwritten {
        "this control node has acknowledged writes that the leader lacks, because another one was reverted to an earlier copy"
    } else {
        return Ok(());
    };
    engine.peers.retire(reason.to_owned());
    Err(Failure::new(Code::Conflict, reason))
}

/// Exchanges and stores the members' progress, and asks the other voters for help once this node is found to be reverted.
pub(super) async fn run(group: Group, dir: PathBuf) {
    let engine = group.engine();
    let guard = &engine.reversion;
    let mut persisted = guard.stored();
    loop {
        // Only an answer from after the loss was noticed counts.
        let lost = guard.state().lost;
        let answers = group.health_of_all().await;
        let is_waiting = guard.recover(lost, engine.node, &answers);
        let status = group.status();
        let committed = status.committed.unwrap_or(0);
        let acknowledged = status.matched.iter().map(|(node, index)| (*node, committed.min(*index)));
        let reported = answers.into_values().flat_map(|health| health.stored);
        let is_member = |node: &NodeId| status.voters.contains(node) || status.learners.contains(node);
        guard.merge(acknowledged.chain(reported), is_member);
        let own = guard.stored_by(engine.node);
        guard.compare(engine.last_index(), own);
        let stored = guard.stored();
        if stored != persisted && stored.len() > 1 {
            persisted.clone_from(&stored);
            let dir = dir.clone();
            if let Ok(Err(error)) = spawn_blocking(move || longshore_storage::write_progress(&dir, &stored)).await {
                tracing::debug!(%error, "failed to store the progress of the members");
            }
        }
        if is_waiting {
            sleep(RETRY_DELAY).await;
        } else {
            let _ = timeout(EXCHANGE_INTERVAL, guard.detected.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId::from_u128(1);

    /// The answers of `(node, term, last index)` in a group of `voters`. Each last entry is from term 1.
    fn answers(voters: u128, nodes: &[(u128, u64, u64)]) -> BTreeMap<NodeId, NodeHealth> {
        let voters = || (1..=voters).map(NodeId::from_u128).collect();
        let health = |term, last| NodeHealth { term, last_term: 1, last, voters: voters(), ..NodeHealth::default() };
        nodes.iter().map(|(node, term, last)| (NodeId::from_u128(*node), health(*term, Some(*last)))).collect()
    }

    fn entry(index: u64) -> Option<Position> {
        Some(Position { term: 1, leader: ME, index })
    }

    #[test]
    fn reverted_node_waits_for_a_voter_of_each_of_its_majorities() {
        for (voters, others, is_enough) in [(2, 1, true), (3, 1, false), (3, 2, true), (5, 2, false), (5, 3, true)] {
            let nodes = Vec::from_iter((1..=others + 1).map(|node| (node, 1, 10)));
            assert_eq!(
                Floor::from_answers(ME, 10, &answers(voters, &nodes)).is_some(),
                is_enough,
                "{others} of {voters}"
            );
        }
    }

    #[test]
    fn reverted_node_waits_for_all_voters_if_none_has_shown_the_lost_entry() {
        let nodes = [1, 2, 3, 4, 5].map(|node| (node, 1, 10));
        assert_eq!(Floor::from_answers(ME, 11, &answers(5, &nodes[..4])), None);
        assert_eq!(Floor::from_answers(ME, 11, &answers(5, &nodes)), Some(Floor { term: 1, last: (1, 10) }));
    }

    #[test]
    fn reverted_node_keeps_the_promises_that_it_may_have_made() {
        let guard = ReversionGuard::default();
        guard.compare(20, 20);
        assert!(guard.check_candidate(2, entry(20)).is_ok());
        guard.compare(10, 20);
        assert!(guard.check_leader(9).is_err() && guard.check_candidate(9, entry(99)).is_err());
        assert!(!guard.recover(20, ME, &answers(3, &[(1, 1, 10), (2, 4, 15), (3, 3, 25)])));
        guard.compare(10, 20);
        assert!(guard.check_leader(4).is_ok() && guard.check_candidate(5, entry(25)).is_ok());
        assert!(guard.check_leader(3).is_err(), "it may have voted in term 4");
        assert!(guard.check_candidate(4, entry(25)).is_err(), "it may have voted for another one");
        assert!(guard.check_candidate(5, entry(24)).is_err(), "it may have acknowledged entry 25");
    }
}
