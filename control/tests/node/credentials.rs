//! Tests that revoking a credential closes its client, tunneled worker and control node sessions, and no others, and
//! that responses to wrong secrets are delayed even in tunnels.

use crate::harness::{self, TestNode};
use crate::worker::{TestWorker, connect_client};
use longshore_transport::{Identity, Keyring, Link, Secret, Session, client_handshake, make_verifier};
use longshore_wire::credential::MIN_ITERATIONS;
use longshore_wire::{NodeId, Role, class, encode};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Far more than the expected second, so that the tests do not depend on speed. The actual time is printed.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The secret of the control node that has its own credential.
const THIRD_NODE_SECRET: &str = "a secret of the third control node";

/// Creates a credential whose secret is `text`. `holder` names the only node that may use it.
async fn create_credential(node: &TestNode, credential: &str, role: Role, text: &str, holder: Option<&str>) {
    let secret = Secret::from_bytes(text.as_bytes()).unwrap();
    let verifier = make_verifier(&secret, credential, role, MIN_ITERATIONS);
    let body = json!({"verifier": verifier, "node": holder}).to_string();
    let created = node.request("POST /v1/credentials", "", body.as_bytes()).await;
    assert_eq!((created.status, &created.json()["valid"]), (201, &1.into()), "{}", created.head);
    let response = String::from_utf8(created.body).unwrap();
    assert!(!response.contains("key"), "verifiers are never sent: {response}");
}

async fn revoke(node: &TestNode, credential: &str) -> Value {
    node.request(&format!("POST /v1/credentials/{credential}/revoke"), "", b"").await.json()
}

/// Waits for the session to close because of a revocation, and prints the time elapsed since `since`.
async fn assert_closed_as_revoked(session: &Session, what: &str, since: Instant) {
    let reason = tokio::time::timeout(TEST_TIMEOUT, session.closed()).await.expect("the session is closed").reason;
    println!("{what}: closed {:?} after the revocation request", since.elapsed());
    assert!(reason.message.contains("was revoked"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_reaches_clients_tunnels_and_control_nodes() {
    let first = harness::start("c1", &[]).await;
    first.wait_until("/v1/cluster", |status| status["members"][0]["role"] == "voter").await;
    create_credential(&first, "control-3", Role::Control, THIRD_NODE_SECRET, Some("c3")).await;
    let second = harness::start("c2", std::slice::from_ref(&first.uri)).await;
    let third =
        harness::start_with_credential("c3", std::slice::from_ref(&first.uri), "control-3", THIRD_NODE_SECRET).await;
    for node in [&first, &second] {
        node.wait_until("/v1/cluster", |status| {
            let members = status["members"].as_array().unwrap();
            members.len() == 3 && members.iter().all(|member| member["role"] == "voter" && member["alive"] == true)
        })
        .await;
    }
    for (credential, role) in [("client-2", Role::Client), ("worker-2", Role::Worker)] {
        create_credential(&first, credential, role, harness::WORKER_SECRET, None).await;
    }

    let client = connect(&second, 1, "client-2").await;
    let other = connect(&second, 2, "client").await;
    let (outer, inner) = connect_through_tunnel(&first).await;

    let since = Instant::now();
    assert_eq!(revoke(&first, "client-2").await["revoked"], true);
    assert_closed_as_revoked(&client, "a client's session on another control node", since).await;
    let since = Instant::now();
    assert_eq!(revoke(&second, "worker-2").await["revoked"], true);
    assert_closed_as_revoked(&inner, "the session in a tunnel", since).await;
    assert_closed_as_revoked(&outer, "the outer session", since).await;
    assert!(!other.is_closed(), "another credential's session stays open");
    assert!(connect_client(9, &second.uri, "client-2").await.is_none());

    assert_eq!(revoke(&first, "control-3").await["revoked"], true);
    for node in [&first, &second] {
        node.wait_until("/v1/cluster", |status| {
            status["members"]
                .as_array()
                .unwrap()
                .iter()
                .any(|member| member["name"] == "c3" && member["alive"] == false)
        })
        .await;
    }
    let last = first.request("POST /v1/credentials/control/revoke", "", b"").await;
    assert_eq!(last.status, 409, "the Raft group must not revoke its own last credential: {:?}", last.json());
    for node in [third, second, first] {
        node.stop().await;
    }
}

/// Connects as a client whose node id is derived from `number`, retrying until the node accepts the credential.
async fn connect(node: &TestNode, number: u128, credential: &str) -> Session {
    let start = Instant::now();
    loop {
        // A new credential takes a moment to reach the other control nodes.
        if let Some(session) = connect_client(number, &node.uri, credential).await {
            return session;
        }
        assert!(start.elapsed() < TEST_TIMEOUT, "{credential} is rejected");
    }
}

/// Connects a worker that another node owns, tunneled through `node`. Returns the outer and the inner session.
async fn connect_through_tunnel(node: &TestNode) -> (Session, Session) {
    let start = Instant::now();
    for number in 10.. {
        assert!(start.elapsed() < TEST_TIMEOUT, "no worker belongs to another node");
        let owned = TestWorker::new(number).attach_to_owner(&node.uri, "worker-2").await;
        if let Some(outer) = owned.outer {
            return (outer, owned.session);
        }
    }
    unreachable!("the range is unbounded")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_secrets_are_throttled_in_tunnels() {
    let first = harness::start("c1", &[]).await;
    let second = harness::start("c2", std::slice::from_ref(&first.uri)).await;
    second
        .wait_until("/v1/cluster", |status| status["members"].as_array().is_some_and(|members| members.len() == 2))
        .await;
    let start = Instant::now();
    let worker = loop {
        assert!(start.elapsed() < TEST_TIMEOUT, "the worker is rejected");
        if let Some(session) = TestWorker::new(1).connect(&second.uri, "worker").await {
            break session;
        }
    };
    let mut guessing = JoinSet::new();
    let since = Instant::now();
    for guess in 0..3 {
        let stream = worker.open(class::TUNNEL, encode(&first.control.node_id())).await.unwrap();
        guessing.spawn(async move {
            let me = Identity::new(NodeId::from_u128(guess), Role::Control, "test", "test");
            let secret = Secret::from_bytes(format!("guess number {guess} at the secret").as_bytes()).unwrap();
            client_handshake(Link::tunnel(stream), &me, &Keyring::new(secret, "control".to_owned())).await.map(drop)
        });
    }
    assert!(guessing.join_all().await.into_iter().all(|result| result.is_err()));
    // The first rejection is delayed by 0.5 s, and the third by 2 s.
    assert!(since.elapsed() >= Duration::from_secs(2), "{:?}", since.elapsed());
    second.stop().await;
    first.stop().await;
}
