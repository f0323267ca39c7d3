//! A retried write is applied once and returns the original response, on any control node.

use crate::harness::cluster::Cluster;
use crate::harness::process::wait_for;
use futures_util::future::try_join_all;
use longshore_api::requests::{self, Exec};
use longshore_api::tokens::{self, NewToken, Scope};
use longshore_api::{Client, Code, Outcome, files, kv, leases, snapshots};
use tokio::runtime::Runtime;

/// Runs all request id checks, with one client per control node. The last check kills the first control node.
pub(super) fn check(cluster: &mut Cluster, runtime: &Runtime, nodes: &[Client; 3]) {
    runtime.block_on(async {
        concurrent_retries_create_one_token(nodes).await;
        a_command_runs_once(nodes).await;
        an_upload_is_stored_once(nodes).await;
        a_write_grants_one_lease(nodes).await;
    });

    // The original response is still available after the node that sent it has died.
    let id = runtime.block_on(nodes[0].request_id()).unwrap();
    let create = |node: usize| {
        let call = nodes[node].call(tokens::CREATE, []).body(&token("survivor")).request_id(&id);
        runtime.block_on(call.into_future()).map(|created| created.token).map_err(|error| error.to_string())
    };
    let first = create(0).unwrap();
    assert_eq!(create(1).unwrap(), first);
    cluster.controls[0].kill();
    assert_eq!(wait_for("the retry", || create(2)), first);
}

/// Builds a request to create a read-only token.
fn token(name: &str) -> NewToken {
    NewToken { name: name.to_owned(), scope: Scope::Read, ..NewToken::default() }
}

async fn concurrent_retries_create_one_token(nodes: &[Client; 3]) {
    let id = nodes[0].request_id().await.unwrap();
    let create = |node: &Client, name| node.call(tokens::CREATE, []).body(&token(name)).request_id(&id).into_future();
    let created = try_join_all(nodes.iter().map(|node| create(node, "ci"))).await.unwrap();
    let secret = &created[0].token;
    assert!(created.iter().all(|each| each.token == *secret));

    let reused = create(&nodes[1], "other").await.unwrap_err();
    assert_eq!((reused.code(), reused.outcome()), (Code::Conflict, Outcome::NotDone));

    let revocation = nodes[0].request_id().await.unwrap();
    for node in nodes {
        assert!(node.call(tokens::REVOKE, ["ci"]).request_id(&revocation).await.unwrap().revoked);
    }
    assert_eq!(create(&nodes[2], "ci").await.unwrap().token, *secret);
    assert!(nodes[2].call(tokens::LIST, []).await.unwrap().is_empty(), "a late retry must not revive the token");

    let snapshot = nodes[0].call(snapshots::SAVE, []).send().await.unwrap().bytes().await.unwrap();
    assert!(!String::from_utf8_lossy(&snapshot).contains(secret));
}

async fn a_command_runs_once(nodes: &[Client; 3]) {
    let id = nodes[0].request_id().await.unwrap();
    let command = ["cat", "/proc/sys/kernel/random/uuid"].map(str::to_owned).to_vec();
    let exec = Exec { nodes: vec!["worker-1".to_owned()], command, ..Exec::default() };
    let mut outputs = Vec::new();
    for node in nodes {
        let response = node.call(requests::EXEC, []).body(&exec).request_id(&id).send().await.unwrap();
        assert_eq!(response.header(requests::WORKERS), Some("1"));
        outputs.push(String::from_utf8(response.bytes().await.unwrap().into()).unwrap());
    }
    assert!(outputs.iter().all(|output| output.contains("stdout") && *output == outputs[0]), "{outputs:?}");
}

async fn an_upload_is_stored_once(nodes: &[Client; 3]) {
    let id = nodes[0].request_id().await.unwrap();
    let upload = |node: &Client| {
        node.call(files::UPLOAD, []).upload(std::io::Cursor::new(vec![7; 1 << 20]), 1 << 20).request_id(&id)
    };
    assert_eq!(upload(&nodes[0]).await.unwrap().holder, upload(&nodes[1]).await.unwrap().holder);
}

async fn a_write_grants_one_lease(nodes: &[Client; 3]) {
    let id = nodes[0].request_id().await.unwrap();
    let query = kv::PutQuery { lease: Some("1h".to_owned()) };
    for node in nodes {
        assert!(node.call(kv::PUT, ["leased"]).query(&query).request_id(&id).await.unwrap().created);
    }
    assert_eq!(nodes[0].call(leases::LIST, []).await.unwrap().len(), 1);
}
