//! Maintains the membership of the Raft group: adds registered control nodes, chooses the voters, and removes nodes
//! that were unregistered or have been disconnected for a long time. It makes one change at a time.

use super::{Leader, Leading};
use crate::consensus::{Group, GroupStatus};
use crate::peers::Presence;
use longshore_state::State;
use longshore_wire::{Failure, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// A learner that lags by more entries than this is not promoted, because it would delay commits.
const LAG: u64 = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Change {
    AddLearner(NodeId),
    SetVoters(BTreeSet<NodeId>),
    Remove(NodeId),
}

pub(super) async fn run(mut leader: Leader) {
    loop {
        let leading = leader.next_turn().await;
        step(&leader, leading).await;
    }
}

async fn step(Leader { group, peers, timers, .. }: &Leader, leading: Leading) {
    let presence = |node| peers.presence(node);
    let state = group.state();
    let Some(change) = next_change(&state, &group.status(), presence, timers.voter_grace) else { return };
    match &change {
        Change::AddLearner(node) => tracing::info!(node = state.node_name(*node), "adding a control node to the group"),
        Change::SetVoters(voters) => {
            let voters = voters.iter().map(|voter| state.node_name(*voter)).collect::<Vec<_>>().join(", ");
            tracing::info!(voters, "changing the voters of the group");
        }
        Change::Remove(node) => tracing::info!(node = state.node_name(*node), "removing a control node from the group"),
    }
    if let Err(failure) = make(group, leading.term, change).await {
        tracing::warn!(%failure, "failed to change the control group's membership; retrying");
    }
}

async fn make(group: &Group, term: u64, change: Change) -> Result<(), Failure> {
    match change {
        Change::AddLearner(node) => group.add_learner(term, node).await,
        Change::SetVoters(voters) => group.set_voters(term, voters).await,
        Change::Remove(node) => group.remove_member(term, node).await,
    }
}

/// Returns the most urgent change, if any. This node is the leader, so it is never removed or demoted.
fn next_change(
    state: &State,
    status: &GroupStatus,
    presence: impl Fn(NodeId) -> Presence,
    grace: Duration,
) -> Option<Change> {
    // Finish an interrupted joint-consensus change first. Otherwise the old voters would be needed indefinitely.
    if let Some(wanted) = &status.unfinished {
        return Some(Change::SetVoters(wanted.clone()));
    }
    let registered: BTreeSet<NodeId> = state.controls().map(|node| node.id).collect();
    let members: BTreeSet<NodeId> = status.voters.union(&status.learners).copied().collect();
    let connected = |node: &NodeId| presence(*node) == Presence::Connected;
    if let Some(joiner) = registered.difference(&members).find(|node| connected(node)) {
        return Some(Change::AddLearner(*joiner));
    }
    if let Some(removed) = status.learners.difference(&registered).next() {
        return Some(Change::Remove(*removed));
    }
    let wanted = state.cluster().map_or(1, |cluster| cluster.voters_wanted as usize);
    let away = |node: &&NodeId| **node != status.node && presence(**node).away_for(grace);
    let voters = wanted_voters(status, wanted, &registered, (connected, away));
    if let Some(voters) = voters {
        return Some(Change::SetVoters(voters));
    }
    // A learner that stays disconnected is removed from the group. It stays registered, so it is added again when it
    // reconnects.
    status.learners.iter().find(away).map(|learner| Change::Remove(*learner))
}

/// Returns the desired set of voters, or `None` if no change is needed or possible.
fn wanted_voters(
    status: &GroupStatus,
    wanted: usize,
    registered: &BTreeSet<NodeId>,
    (connected, away): (impl Fn(&NodeId) -> bool, impl Fn(&&NodeId) -> bool),
) -> Option<BTreeSet<NodeId>> {
    let mut voters = status.voters.clone();
    let caught_up = |node: &NodeId| matches!(status.lag.get(node), Some(Some(lag)) if *lag <= LAG);
    let healthy = status.learners.iter().find(|node| connected(node) && caught_up(node));
    if let Some(removed) = status.voters.difference(registered).find(|node| **node != status.node) {
        voters.remove(removed);
        if voters.len() < wanted {
            voters.extend(healthy);
        }
        // The removed node stops once it is demoted, so the remaining voters must have a quorum without it.
        if voters.iter().filter(|node| connected(node)).count() * 2 > voters.len() {
            return Some(voters);
        }
        voters.clone_from(&status.voters);
    }
    let dead = status.voters.iter().find(away);
    if voters.len() > wanted {
        // Demote disconnected voters first, even within the grace period: the connected ones may be needed for a
        // quorum.
        let others = || status.voters.iter().rev().filter(|node| **node != status.node);
        let spare = dead.or_else(|| others().find(|node| !connected(node))).or_else(|| others().next())?;
        voters.remove(spare);
    } else {
        let learner = healthy?;
        if voters.len() >= wanted {
            voters.remove(dead?);
        }
        voters.insert(*learner);
    }
    Some(voters)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_state::{Command, ControlNode, Proposal};
    use longshore_wire::{ClusterId, RequestId};

    const GRACE: Duration = Duration::from_secs(10);

    fn id(number: u128) -> NodeId {
        NodeId::from_u128(number)
    }

    fn cluster(controls: u128) -> State {
        let register = |number| {
            Command::RegisterControl(ControlNode {
                node: id(number),
                name: format!("c{number}"),
                boot: RequestId::from_u128(number),
                addresses: vec![],
                release: String::new(),
                level: 1,
            })
        };
        let init =
            Command::InitCluster { cluster_id: ClusterId::default(), name: "test".to_owned(), verifiers: vec![] };
        let commands = std::iter::once(init).chain((1..=controls).map(register));
        let proposals: Vec<_> = (1..)
            .zip(commands)
            .map(|(number, command)| Proposal {
                request_id: RequestId::from_u128(number),
                since: 0,
                now_ms: 0,
                command,
            })
            .collect();
        let mut state = State::default();
        assert!(state.apply(1, &proposals).iter().all(Result::is_ok));
        state
    }

    fn status(voters: &[u128], learners: &[u128]) -> GroupStatus {
        let ids = |numbers: &[u128]| numbers.iter().map(|number| id(*number)).collect::<BTreeSet<_>>();
        GroupStatus {
            node: id(1),
            leader: Some(id(1)),
            is_leader: true,
            term: 1,
            last: None,
            committed: None,
            applied: None,
            snapshot: None,
            purged: None,
            voters: ids(voters),
            unfinished: None,
            learners: ids(learners),
            millis_since_quorum_ack: None,
            lag: (2..9).map(|number| (id(number), Some(0))).collect(),
        }
    }

    fn removal(number: u128) -> Proposal {
        let command = Command::RemoveNode { node: id(number) };
        Proposal { request_id: RequestId::from_u128(1000 + number), since: 0, now_ms: 0, command }
    }

    fn voters(numbers: &[u128]) -> Option<Change> {
        Some(Change::SetVoters(numbers.iter().map(|number| id(*number)).collect()))
    }

    const fn connected(_: NodeId) -> Presence {
        Presence::Connected
    }

    #[test]
    fn new_nodes_join_as_learners_before_they_vote() {
        let state = cluster(4);
        assert_eq!(next_change(&state, &status(&[1], &[]), connected, GRACE), Some(Change::AddLearner(id(2))));
        assert_eq!(next_change(&state, &status(&[1], &[2, 3, 4]), connected, GRACE), voters(&[1, 2]));
        assert_eq!(next_change(&state, &status(&[1, 2, 3], &[4]), connected, GRACE), None);
        assert_eq!(next_change(&state, &status(&[1, 2, 3, 4], &[]), connected, GRACE), voters(&[1, 2, 3]));
        let mut lagging = status(&[1], &[2, 3, 4]);
        lagging.lag.clear();
        assert_eq!(next_change(&state, &lagging, connected, GRACE), None);
    }

    #[test]
    fn dead_voter_is_replaced_after_the_grace_period() {
        let state = cluster(4);
        let third_away = |time| move |node| if node == id(3) { Presence::Away(time) } else { connected(node) };
        let group = status(&[1, 2, 3], &[4]);
        assert_eq!(next_change(&state, &group, third_away(GRACE / 2), GRACE), None);
        assert_eq!(next_change(&state, &group, third_away(GRACE), GRACE), voters(&[1, 2, 4]));
        let group = status(&[1, 2, 3], &[]);
        assert_eq!(next_change(&cluster(3), &group, third_away(GRACE), GRACE), None);
    }

    #[test]
    fn disconnected_voters_are_demoted_first_to_preserve_quorum() {
        let disconnected = |numbers: &'static [u128]| {
            move |node| {
                if numbers.iter().any(|number| id(*number) == node) {
                    Presence::Away(GRACE / 2)
                } else {
                    connected(node)
                }
            }
        };
        let five = status(&[1, 2, 3, 4, 5], &[]);
        assert_eq!(next_change(&cluster(5), &five, disconnected(&[2, 3]), GRACE), voters(&[1, 2, 4, 5]));
        let four = status(&[1, 2, 4, 5], &[3]);
        assert_eq!(next_change(&cluster(5), &four, disconnected(&[2]), GRACE), voters(&[1, 4, 5]));
    }

    #[test]
    fn unregistered_nodes_are_removed_except_the_leader() {
        assert_eq!(next_change(&cluster(0), &status(&[1], &[]), connected, GRACE), None);
        assert_eq!(next_change(&cluster(2), &status(&[1, 2], &[3]), connected, GRACE), Some(Change::Remove(id(3))));
        assert_eq!(next_change(&cluster(2), &status(&[1, 2, 3], &[]), connected, GRACE), voters(&[1, 2]));
        let mut state = cluster(4);
        state.apply(9, &[removal(3)])[0].as_ref().unwrap();
        assert_eq!(next_change(&state, &status(&[1, 2, 3], &[4]), connected, GRACE), voters(&[1, 2, 4]), "in one step");
    }

    #[test]
    fn leaving_voter_is_not_demoted_while_the_others_lack_a_quorum() {
        let mut state = cluster(4);
        state.apply(9, &[removal(3)])[0].as_ref().unwrap();
        let second_away = |node| if node == id(2) { Presence::Away(GRACE / 2) } else { connected(node) };
        assert_eq!(next_change(&state, &status(&[1, 2, 3], &[]), second_away, GRACE), Some(Change::AddLearner(id(4))));
        assert_eq!(next_change(&cluster(2), &status(&[1, 2, 3], &[]), second_away, GRACE), None);
        assert_eq!(next_change(&state, &status(&[1, 2, 3], &[4]), second_away, GRACE), voters(&[1, 2, 4]));
    }

    #[test]
    fn interrupted_change_is_finished_first() {
        let mut group = status(&[1, 2, 3], &[4]);
        group.unfinished = Some([1, 2, 3].map(id).into());
        assert_eq!(next_change(&cluster(5), &group, connected, GRACE), voters(&[1, 2, 3]));
    }

    #[test]
    fn disconnected_learner_is_removed_until_it_reconnects() {
        let state = cluster(4);
        let third_away = |time| move |node| if node == id(3) { Presence::Away(time) } else { connected(node) };
        let group = status(&[1, 2, 4], &[3]);
        assert_eq!(next_change(&state, &group, third_away(GRACE / 2), GRACE), None);
        assert_eq!(next_change(&state, &group, third_away(GRACE), GRACE), Some(Change::Remove(id(3))));
        assert_eq!(next_change(&state, &status(&[1, 2, 4], &[]), third_away(GRACE), GRACE), None);
        assert_eq!(next_change(&state, &status(&[1, 2, 4], &[]), connected, GRACE), Some(Change::AddLearner(id(3))));
    }
}
