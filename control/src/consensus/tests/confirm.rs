//! Tests that leadership is confirmed only by the stored votes of a majority.

use super::cluster::{TEST_TIMEOUT, leader_index, start_three_voters};
use crate::consensus::confirm::{ResponsiveVoters, has_voted_for, read_index};
use longshore_wire::peer::ConfirmLeaderRequest;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn current_leader_is_confirmed_and_former_leader_is_not() {
    let (_dirs, nodes) = start_three_voters().await;
    let former = leader_index(&nodes);
    nodes[former].put("key", "1").await.unwrap();
    let mut responsive = ResponsiveVoters::new();
    for _ in 0..2 {
        let applied = nodes[former].group.status().applied;
        assert!(
            read_index(nodes[former].group.engine(), &mut responsive).await >= applied,
            "confirmed first by querying all voters, then only the responsive ones"
        );
    }
    assert_eq!(responsive.len(), 2, "the leader and one follower");
    for node in nodes.iter().filter(|node| node.id != nodes[former].id) {
        assert_eq!(
            read_index(node.group.engine(), &mut ResponsiveVoters::new()).await,
            None,
            "{} does not lead",
            node.id
        );
    }
    let request = ConfirmLeaderRequest { leader: nodes[former].id, term: nodes[former].group.status().term };
    nodes[former].group.transfer_leadership(TEST_TIMEOUT).await;
    let old_votes = nodes.iter().filter(|node| has_voted_for(node.group.engine(), request)).count();
    assert!(old_votes <= 1, "a majority must have voted for the new leader: {old_votes}");
    assert_eq!(read_index(nodes[former].group.engine(), &mut responsive).await, None);
    let leader = &nodes[leader_index(&nodes)];
    leader.put("key", "2").await.unwrap();
    assert!(read_index(leader.group.engine(), &mut ResponsiveVoters::new()).await >= leader.group.status().applied);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_a_majority_is_not_confirmed() {
    let (_dirs, mut nodes) = start_three_voters().await;
    let leader = nodes.remove(leader_index(&nodes));
    leader.put("key", "1").await.unwrap();
    let mut responsive = ResponsiveVoters::new();
    assert!(read_index(leader.group.engine(), &mut responsive).await.is_some());
    let last = nodes.pop().unwrap();
    for node in nodes {
        node.stop().await;
    }
    assert!(
        read_index(leader.group.engine(), &mut responsive).await.is_some(),
        "the other follower is queried when the responsive one is gone"
    );
    last.stop().await;
    assert_eq!(read_index(leader.group.engine(), &mut responsive).await, None);
    leader.stop().await;
}
