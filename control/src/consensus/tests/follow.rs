//! Tests that the tracking of the leader stays out of the write path.

use super::cluster::{leader_index, start_three_voters};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_do_not_wake_those_who_wait_for_another_leader() {
    const WRITES: u32 = 40;
    let (_dirs, nodes) = start_three_voters().await;
    let follower = &nodes[(leader_index(&nodes) + 1) % nodes.len()];
    let mut leadership = follower.group.leadership();
    let mut wakeups = 0;
    for _ in 0..WRITES {
        follower.put("key", "1").await.unwrap();
        follower.group.read_index().await.unwrap();
        wakeups += u32::from(leadership.borrow_and_update().has_changed());
    }
    // On a busy machine, the follower may really lose its leader a few times.
    assert!(wakeups < WRITES / 2, "{wakeups}");
    for node in nodes {
        node.stop().await;
    }
}
