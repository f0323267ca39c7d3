//! Tests of when `--bootstrap` creates a cluster, and when it does not.

use super::cluster::{Node, anywhere, bootstrap, listen, uri};
use crate::consensus::{GroupError, Limits};
use crate::options::Bootstrap;
use longshore_wire::ClusterId;
use std::net::TcpListener;

fn cluster_id(node: &Node) -> Option<ClusterId> {
    node.group.state().cluster().map(|cluster| cluster.id)
}

/// Adds `joiner` to the group of `leader`, and checks that it receives the same cluster id.
async fn joins(leader: &Node, joiner: &Node) {
    leader.add(joiner).await;
    joiner.until("the joiner has the state", |group| group.state().cluster().is_some()).await;
    assert_eq!(cluster_id(joiner), cluster_id(leader));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrapping_node_without_data_joins_an_existing_cluster() {
    let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = Node::start(folders[0].path(), 1, anywhere(), vec![], bootstrap()).await.unwrap();
    let known = vec![uri(first.address)];
    let second = Node::start(folders[1].path(), 2, anywhere(), known, bootstrap()).await.unwrap();
    joins(&first, &second).await;
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_bootstraps_create_one_cluster() {
    let folders = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let listeners = [listen(anywhere()).await, listen(anywhere()).await];
    let all = [uri(listeners[0].local_addr()), uri(listeners[1].local_addr())];
    let mut starting = listeners.into_iter().zip(&folders).zip(1..).map(|((listener, folder), id)| {
        let own = vec![uri(listener.local_addr())];
        Node::start_as(folder.path(), id, listener, own, (all.to_vec(), bootstrap(), Limits::default()))
    });
    let (first, second) = tokio::join!(starting.next().unwrap(), starting.next().unwrap());
    let (first, second) = (first.unwrap(), second.unwrap());
    assert!(cluster_id(&first).is_some(), "the node with the smaller id creates the cluster");
    joins(&first, &second).await;
    second.stop().await;
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_address_blocks_bootstrap_unless_forced() {
    let folder = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind(anywhere()).unwrap();
    let known = vec![uri(silent.local_addr().unwrap())];
    let result = Node::start(folder.path(), 1, anywhere(), known.clone(), bootstrap()).await;
    let Err(error @ GroupError::MayExist(_)) = result.map(|node| cluster_id(&node)) else {
        panic!("expected GroupError::MayExist")
    };
    let error = error.to_string();
    assert!(error.contains(&silent.local_addr().unwrap().to_string()) && error.contains("=force"), "{error}");

    let folder = tempfile::tempdir().unwrap();
    let force = bootstrap().map(|options| Bootstrap { force: true, ..options });
    let node = Node::start(folder.path(), 1, anywhere(), known, force).await.unwrap();
    assert!(cluster_id(&node).is_some());
    node.stop().await;
}
