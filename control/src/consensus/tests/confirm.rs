//! Tests that leadership is confirmed only by the stored votes of a majority.

use super::cluster::{PATIENCE, leader_of, three};
use crate::consensus::confirm::{Responsive, has_vote_of, read_index};
use longshore_wire::peer::Confirm;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn current_leader_is_confirmed_and_former_leader_is_not() {
    let (_folders, nodes) = three().await;
    let former = leader_of(&nodes);
    nodes[former].put("key", "1").await.unwrap();
    let mut responsive = Responsive::new();
    for _ in 0..2 {
        let applied = nodes[former].group.status().applied;
        assert!(
            read_index(nodes[former].group.engine(), &mut responsive).await >= applied,
            "confirmed first by querying all voters, then only the responsive ones"
        );
    }
    assert_eq!(responsive.len(), 2, "the leader and one follower");
    for node in nodes.iter().filter(|node| node.id != nodes[former].id) {
        assert_eq!(read_index(node.group.engine(), &mut Responsive::new()).await, None, "{} does not lead", node.id);
    }
    let request = Confirm { leader: nodes[former].id, term: nodes[former].group.status().term };
    nodes[former].group.transfer_leadership(PATIENCE).await;
    let old_votes = nodes.iter().filter(|node| has_vote_of(node.group.engine(), request)).count();
    assert!(old_votes <= 1, "a majority must have voted for the new leader: {old_votes}");
    assert_eq!(read_index(nodes[former].group.engine(), &mut responsive).await, None);
    let leader = &nodes[leader_of(&nodes)];
    leader.put("key", "2").await.unwrap();
    assert!(read_index(leader.group.engine(), &mut Responsive::new()).await >= leader.group.status().applied);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_a_majority_is_not_confirmed() {
    let (_folders, mut nodes) = three().await;
    let leader = nodes.remove(leader_of(&nodes));
    leader.put("key", "1").await.unwrap();
    let mut responsive = Responsive::new();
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
