//! Tests of when `--bootstrap` creates a cluster, and when it does not.

use super::cluster::{TestNode, any_port, bootstrap, listen, uri};
use crate::consensus::{CompactionLimits, GroupError};
use crate::options::Bootstrap;
use longshore_wire::ClusterId;
use std::net::TcpListener;

fn cluster_id(node: &TestNode) -> Option<ClusterId> {
    node.group.state().cluster().map(|cluster| cluster.id)
}

/// Adds `joiner` to the group of `leader`, and checks that it receives the same cluster id.
async fn assert_joins(leader: &TestNode, joiner: &TestNode) {
    leader.add(joiner).await;
    joiner.wait_until("the joiner has the state", |group| group.state().cluster().is_some()).await;
    assert_eq!(cluster_id(joiner), cluster_id(leader));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrapping_node_without_data_joins_an_existing_cluster() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = TestNode::start(dirs[0].path(), 1, any_port(), vec![], bootstrap()).await.unwrap();
    let known = vec![uri(first.address)];
    let second = TestNode::start(dirs[1].path(), 2, any_port(), known, bootstrap()).await.unwrap();
    assert_joins(&first, &second).await;
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_bootstraps_create_one_cluster() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let listeners = [listen(any_port()).await, listen(any_port()).await];
    let all = [uri(listeners[0].local_addr()), uri(listeners[1].local_addr())];
    let mut starting = listeners.into_iter().zip(&dirs).zip(1..).map(|((listener, dir), id)| {
        let own = vec![uri(listener.local_addr())];
        TestNode::start_with_listener(
            dir.path(),
            id,
            listener,
            own,
            (all.to_vec(), bootstrap(), CompactionLimits::default()),
        )
    });
    let (first, second) = tokio::join!(starting.next().unwrap(), starting.next().unwrap());
    let (first, second) = (first.unwrap(), second.unwrap());
    assert!(cluster_id(&first).is_some(), "the node with the smaller id creates the cluster");
    assert_joins(&first, &second).await;
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_address_blocks_bootstrap_unless_forced() {
    let dir = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind(any_port()).unwrap();
    let known = vec![uri(silent.local_addr().unwrap())];
    let result = TestNode::start(dir.path(), 1, any_port(), known.clone(), bootstrap()).await;
    let Err(error @ GroupError::MayExist(_)) = result.map(|node| cluster_id(&node)) else {
        panic!("expected GroupError::MayExist")
    };
    let error = error.to_string();
    assert!(error.contains(&silent.local_addr().unwrap().to_string()) && error.contains("=force"), "{error}");

    let dir = tempfile::tempdir().unwrap();
    let force = bootstrap().map(|options| Bootstrap { force: true, ..options });
    let node = TestNode::start(dir.path(), 1, any_port(), known, force).await.unwrap();
    assert!(cluster_id(&node).is_some());
    node.stop().await;
}
