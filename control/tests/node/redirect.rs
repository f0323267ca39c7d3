//! Tests of the redirect address and retry delay that a control node sends when it closes a session.

use crate::harness;
use crate::worker::{AttachOutcome, TestWorker, connect_client};
use longshore_transport::Session;
use longshore_wire::{Code, Role};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Upper bound for any wait in these tests.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_does_not_move_is_redirected_to_its_new_owner() {
    let first = harness::start("c1", &[]).await;
    let mut waiting = JoinSet::new();
    let mut sessions: Vec<Session> = Vec::new();
    for number in 1..=4 {
        let worker = TestWorker::new(number);
        let session = worker.attach_to_owner(&first.uri, "worker").await.session;
        sessions.push(session.clone());
        waiting.spawn(async move { (session, worker.wait_for_move().await) });
    }
    let second = harness::start("c2", std::slice::from_ref(&first.uri)).await;
    let moved =
        timeout(TEST_TIMEOUT, waiting.join_next()).await.expect("a worker gets the notification").unwrap().unwrap();
    let (session, owner) = moved;
    assert_eq!(owner, second.control.node_id());
    assert!(!session.is_closed(), "the worker can connect to the new owner first");
    let close = timeout(TEST_TIMEOUT, session.closed()).await.expect("a worker that does not move is disconnected");
    assert_eq!(close.reason.code, Code::NotOwner, "{close:?}");
    assert_eq!((close.redirect_to.first(), close.retry_after), (Some(&second.uri), None));
    let still_open = sessions.iter().filter(|session| !session.is_closed()).count();
    assert!(still_open > 0, "the first node keeps its own workers");
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_rejects_sessions_with_a_retry_delay() {
    let node = harness::start_with_limit("c1", &[], (Role::Control.name(), harness::CONTROL_SECRET), 2).await;
    let mut owned = Vec::new();
    for number in 1..=2 {
        owned.push(TestWorker::new(number).attach_to_owner(&node.uri, "worker").await);
    }
    let third = TestWorker::new(3);
    let rejected = [third.connect(&node.uri, "worker").await, connect_client(4, &node.uri, "client").await];
    for session in rejected.into_iter().flatten() {
        let close = timeout(TEST_TIMEOUT, session.closed()).await.expect("the node is full");
        assert_eq!((close.reason.code, close.redirect_to.len()), (Code::Busy, 0), "{close:?}");
        let wait = close.retry_after.expect("the rejection has a retry delay");
        assert!((Duration::from_secs(5)..=Duration::from_secs(10)).contains(&wait), "{wait:?}");
    }
    assert!(owned.iter().all(|owned| !owned.session.is_closed()), "existing sessions stay open");
    owned.remove(0).session.abort();
    let attached = async {
        loop {
            let Some(session) = third.connect(&node.uri, "worker").await else { continue };
            if let AttachOutcome::Accepted(_) = third.attach(&session).await {
                return;
            }
        }
    };
    timeout(TEST_TIMEOUT, attached).await.expect("one more session fits again");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_node_redirects_workers_that_it_does_not_own() {
    let first = harness::start("c1", &[]).await;
    let full = harness::start_with_limit(
        "c2",
        std::slice::from_ref(&first.uri),
        (Role::Control.name(), harness::CONTROL_SECRET),
        1,
    )
    .await;
    let only_session = async {
        loop {
            let Some(session) = connect_client(100, &full.uri, "client").await else { continue };
            // The handshake ends before the node counts the session, so a worker could still take its place.
            while !session.is_closed() {
                let metrics = full.request("GET /metrics", "", b"").await.body;
                if String::from_utf8_lossy(&metrics).contains("\nlongshore_sessions 1\n") {
                    return session;
                }
            }
        }
    };
    let only_session = timeout(TEST_TIMEOUT, only_session).await.expect("one session fits");
    let rejections = async {
        let mut redirected = false;
        for number in (1..=16).cycle() {
            let Some(session) = TestWorker::new(number).connect(&full.uri, "worker").await else { continue };
            let close = session.closed().await;
            assert_eq!(close.reason.code, Code::Busy, "{close:?}");
            match close.redirect_to.first() {
                Some(owner) => {
                    assert_eq!((owner, close.retry_after), (&first.uri, None));
                    redirected = true;
                }
                // The node knows no owner until it has received the state.
                None => assert!(close.retry_after.is_some(), "{close:?}"),
            }
            if redirected && close.redirect_to.is_empty() {
                return;
            }
        }
    };
    timeout(TEST_TIMEOUT, rejections).await.expect("some workers belong to the first node, some to the full one");
    assert!(!only_session.is_closed(), "the first session stays open");
    first.stop().await;
    full.stop().await;
}
