//! Maintains the membership of the Raft group: adds registered control nodes, chooses the voters, and removes nodes
//! that were unregistered or have been disconnected for a long time. It makes one change at a time.

use super::{LeaderContext, Tenure};
use crate::consensus::{Group, GroupStatus};
use crate::options::Timers;
use crate::peers::Presence;
use longshore_state::State;
use longshore_wire::{Failure, NodeId};
use std::collections::BTreeSet;

/// A single change to the membership of the Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
enum MembershipChange {
    AddLearner(NodeId),
    SetVoters(BTreeSet<NodeId>),
    Remove(NodeId),
}

/// Runs the leader loop that maintains the membership of the Raft group.
pub(super) async fn run(mut leader: LeaderContext) {
    loop {
        let tenure = leader.next_pass().await;
        reconcile(&leader, tenure).await;
    }
}

/// Applies the most urgent membership change, if one is needed.
async fn reconcile(LeaderContext { group, peers, timers, .. }: &LeaderContext, tenure: Tenure) {
    let presence = |node| peers.presence(node);
    let state = group.state();
    let plan = |writable: &BTreeSet<NodeId>| next_change(&state, &group.status(), (presence, writable), timers);
    // The nodes are asked only before a change, and each time anew, because one may have hung a moment ago.
    if plan(&peers.connected().into_iter().chain([peers.me().node]).collect()).is_none() {
        return;
    }
    let Some(change) = plan(&group.writable_nodes().await) else { return };
    match &change {
        MembershipChange::AddLearner(node) => {
            tracing::info!(node = state.nodes().node_name(*node), "adding a control node to the Raft group")
        }
        MembershipChange::SetVoters(voters) => {
            let voters = voters.iter().map(|voter| state.nodes().node_name(*voter)).collect::<Vec<_>>().join(", ");
            tracing::info!(voters, "changing the voters of the Raft group");
        }
        MembershipChange::Remove(node) => {
            tracing::info!(node = state.nodes().node_name(*node), "removing a control node from the Raft group")
        }
    }
    if let Err(failure) = apply_change(group, tenure.term, change).await {
        tracing::warn!(%failure, "failed to change the Raft group's membership; retrying");
    }
}

async fn apply_change(group: &Group, term: u64, change: MembershipChange) -> Result<(), Failure> {
    match change {
        MembershipChange::AddLearner(node) => group.add_learner(term, node).await,
        MembershipChange::SetVoters(voters) => group.set_voters(term, voters).await,
        MembershipChange::Remove(node) => group.remove_member(term, node).await,
    }
}

/// Returns the most urgent change, if any. This node is the leader, so it is never removed or demoted.
fn next_change(
    state: &State,
    status: &GroupStatus,
    (presence, writable): (impl Fn(NodeId) -> Presence, &BTreeSet<NodeId>),
    timers: &Timers,
) -> Option<MembershipChange> {
    // Finish an interrupted joint-consensus change first. Otherwise the old voters would be needed indefinitely.
    if let Some(pending) = &status.pending_voters {
        return Some(MembershipChange::SetVoters(pending.clone()));
    }
    let registered: BTreeSet<NodeId> = state.nodes().controls().map(|node| node.id).collect();
    let members: BTreeSet<NodeId> = status.voters.union(&status.learners).copied().collect();
    let connected = |node: &NodeId| presence(*node) == Presence::Connected;
    if let Some(joiner) = registered.difference(&members).find(|node| connected(node)) {
        return Some(MembershipChange::AddLearner(*joiner));
    }
    if let Some(removed) = status.learners.difference(&registered).next() {
        return Some(MembershipChange::Remove(*removed));
    }
    let voter_count = state.cluster().map_or(1, |cluster| cluster.desired_voters as usize);
    let is_dead = |node: &&NodeId| **node != status.node && presence(**node).is_disconnected_for(timers.voter_grace);
    // The leader is judged by its disk alone, which makes it hand over.
    let can_write = |node: &NodeId| *node == status.node || writable.contains(node);
    let voters = desired_voters(status, voter_count, &registered, (can_write, is_dead));
    if let Some(voters) = voters {
        return Some(MembershipChange::SetVoters(voters));
    }
    // A learner that stays disconnected is removed from the group. It stays registered, so it is added again when it
    // reconnects.
    status.learners.iter().find(is_dead).map(|learner| MembershipChange::Remove(*learner))
}

/// Returns the desired set of voters, or `None` if no change is needed or possible.
fn desired_voters(
    status: &GroupStatus,
    voter_count: usize,
    registered: &BTreeSet<NodeId>,
    (can_write, is_dead): (impl Fn(&NodeId) -> bool, impl Fn(&&NodeId) -> bool),
) -> Option<BTreeSet<NodeId>> {
    let mut voters = status.voters.clone();
    let healthy = status.learners.iter().find(|node| can_write(node));
    if let Some(removed) = status.voters.difference(registered).find(|node| **node != status.node) {
        voters.remove(removed);
        if voters.len() < voter_count {
            voters.extend(healthy);
        }
        // The removed node stops once it is demoted, so the remaining voters must have a quorum without it.
        if voters.iter().filter(|node| can_write(node)).count() * 2 > voters.len() {
            return Some(voters);
        }
        voters.clone_from(&status.voters);
    }
    let dead = status.voters.iter().find(is_dead);
    if voters.len() > voter_count {
        // Demote voters that cannot write first, even within the grace period: the others may be needed for a quorum.
        let others = || status.voters.iter().rev().filter(|node| **node != status.node);
        let surplus = dead.or_else(|| others().find(|node| !can_write(node))).or_else(|| others().next())?;
        voters.remove(surplus);
    } else {
        let learner = healthy?;
        if voters.len() >= voter_count {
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
    use std::time::Duration;

    /// How long a voter may be unreachable in these tests before it is replaced.
    const GRACE: Duration = Duration::from_secs(10);

    fn timers() -> Timers {
        Timers { voter_grace: GRACE, ..Timers::default() }
    }

    /// Builds a test `NodeId` whose numeric value is `number`.
    fn id(number: u128) -> NodeId {
        NodeId::from_u128(number)
    }

    /// Builds a cluster state with the registered control nodes 1 to `controls`.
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

    /// Builds the status of a Raft group with these voters and learners, led by node 1.
    fn status(voters: &[u128], learners: &[u128]) -> GroupStatus {
        let ids = |numbers: &[u128]| numbers.iter().map(|number| id(*number)).collect::<BTreeSet<_>>();
        GroupStatus {
            node: id(1),
            leader: Some(id(1)),
            is_leader: true,
            term: 1,
            last_index: None,
            committed: None,
            applied: None,
            snapshot: None,
            purged: None,
            voters: ids(voters),
            pending_voters: None,
            learners: ids(learners),
            matched: Default::default(),
        }
    }

    /// Builds the Raft proposal that removes from the cluster the test node whose id has the numeric value `number`.
    fn removal(number: u128) -> Proposal {
        let command = Command::RemoveNode { node: id(number) };
        Proposal { request_id: RequestId::from_u128(1000 + number), since: 0, now_ms: 0, command }
    }

    /// Builds the expected membership change that makes exactly these nodes the voters. `numbers` are the numeric
    /// values of their ids.
    fn voters(numbers: &[u128]) -> Option<MembershipChange> {
        Some(MembershipChange::SetVoters(numbers.iter().map(|number| id(*number)).collect()))
    }

    /// The next change if every connected node can write.
    fn change(state: &State, status: &GroupStatus, presence: impl Fn(NodeId) -> Presence) -> Option<MembershipChange> {
        let writable = (1..9).map(id).filter(|node| presence(*node) == Presence::Connected).collect();
        next_change(state, status, (presence, &writable), &timers())
    }

    /// Reports every node as connected.
    const fn connected(_: NodeId) -> Presence {
        Presence::Connected
    }

    #[test]
    fn new_nodes_join_as_learners_before_they_vote() {
        let state = cluster(4);
        assert_eq!(change(&state, &status(&[1], &[]), connected), Some(MembershipChange::AddLearner(id(2))));
        assert_eq!(change(&state, &status(&[1], &[2, 3, 4]), connected), voters(&[1, 2]));
        assert_eq!(change(&state, &status(&[1, 2, 3], &[4]), connected), None);
        assert_eq!(change(&state, &status(&[1, 2, 3, 4], &[]), connected), voters(&[1, 2, 3]));
    }

    #[test]
    fn dead_voter_is_replaced_after_the_grace_period() {
        let state = cluster(4);
        let third_disconnected =
            |time| move |node| if node == id(3) { Presence::Disconnected(time) } else { connected(node) };
        let group = status(&[1, 2, 3], &[4]);
        assert_eq!(change(&state, &group, third_disconnected(GRACE / 2)), None);
        assert_eq!(change(&state, &group, third_disconnected(GRACE)), voters(&[1, 2, 4]));
        let group = status(&[1, 2, 3], &[]);
        assert_eq!(change(&cluster(3), &group, third_disconnected(GRACE)), None);
    }

    #[test]
    fn disconnected_voters_are_demoted_first_to_preserve_quorum() {
        let disconnected = |numbers: &'static [u128]| {
            move |node| {
                if numbers.iter().any(|number| id(*number) == node) {
                    Presence::Disconnected(GRACE / 2)
                } else {
                    connected(node)
                }
            }
        };
        let five = status(&[1, 2, 3, 4, 5], &[]);
        assert_eq!(change(&cluster(5), &five, disconnected(&[2, 3])), voters(&[1, 2, 4, 5]));
        let four = status(&[1, 2, 4, 5], &[3]);
        assert_eq!(change(&cluster(5), &four, disconnected(&[2])), voters(&[1, 4, 5]));
    }

    #[test]
    fn node_that_cannot_write_is_not_counted_on_although_it_is_connected() {
        let writable = [1, 3, 4].map(id).into();
        let change = |controls, group| next_change(&cluster(controls), &group, (connected, &writable), &timers());
        assert_eq!(change(2, status(&[1], &[2])), None);
        assert_eq!(change(3, status(&[1], &[2, 3])), voters(&[1, 3]));
        assert_eq!(change(4, status(&[1, 2, 3, 4], &[])), voters(&[1, 3, 4]));
        assert_eq!(change(2, status(&[1, 2, 3], &[])), None, "the node that leaves is needed");
    }

    #[test]
    fn unregistered_nodes_are_removed_except_the_leader() {
        assert_eq!(change(&cluster(0), &status(&[1], &[]), connected), None);
        assert_eq!(change(&cluster(2), &status(&[1, 2], &[3]), connected), Some(MembershipChange::Remove(id(3))));
        assert_eq!(change(&cluster(2), &status(&[1, 2, 3], &[]), connected), voters(&[1, 2]));
        let mut state = cluster(4);
        state.apply(9, &[removal(3)])[0].as_ref().unwrap();
        assert_eq!(change(&state, &status(&[1, 2, 3], &[4]), connected), voters(&[1, 2, 4]), "in one step");
    }

    #[test]
    fn leaving_voter_is_not_demoted_while_the_others_lack_a_quorum() {
        let mut state = cluster(4);
        state.apply(9, &[removal(3)])[0].as_ref().unwrap();
        let second_disconnected =
            |node| if node == id(2) { Presence::Disconnected(GRACE / 2) } else { connected(node) };
        assert_eq!(
            change(&state, &status(&[1, 2, 3], &[]), second_disconnected),
            Some(MembershipChange::AddLearner(id(4)))
        );
        assert_eq!(change(&cluster(2), &status(&[1, 2, 3], &[]), second_disconnected), None);
        assert_eq!(change(&state, &status(&[1, 2, 3], &[4]), second_disconnected), voters(&[1, 2, 4]));
    }

    #[test]
    fn interrupted_change_is_finished_first() {
        let mut group = status(&[1, 2, 3], &[4]);
        group.pending_voters = Some([1, 2, 3].map(id).into());
        assert_eq!(change(&cluster(5), &group, connected), voters(&[1, 2, 3]));
    }

    #[test]
    fn disconnected_learner_is_removed_until_it_reconnects() {
        let state = cluster(4);
        let third_disconnected =
            |time| move |node| if node == id(3) { Presence::Disconnected(time) } else { connected(node) };
        let group = status(&[1, 2, 4], &[3]);
        assert_eq!(change(&state, &group, third_disconnected(GRACE / 2)), None);
        assert_eq!(change(&state, &group, third_disconnected(GRACE)), Some(MembershipChange::Remove(id(3))));
        assert_eq!(change(&state, &status(&[1, 2, 4], &[]), third_disconnected(GRACE)), None);
        assert_eq!(change(&state, &status(&[1, 2, 4], &[]), connected), Some(MembershipChange::AddLearner(id(3))));
    }
}
