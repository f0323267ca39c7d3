//! Request forwarding through a relay node, over every carrier.

use crate::inbox::{Inbox, REQUEST_TIMEOUT, authenticated_pair, inbox_sessions, start, wait_for_cancel};
use longshore_transport::{Carrier, Head, RejectAll, Request, Session, SessionHandler};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

on_every_carrier!(
    replies_and_failures_are_relayed_unchanged,
    the_deadline_is_propagated,
    an_overdue_request_is_not_forwarded,
    a_cancellation_reaches_the_worker,
    losing_the_caller_cancels_the_request_on_the_worker,
    losing_the_worker_makes_the_outcome_unknown,
    a_request_forwarded_to_a_closed_session_is_not_done,
    a_failed_request_can_be_retried,
);

/// The head of an echo request addressed to a worker.
const HEAD: Head<'_> = Head { class: "echo", worker: Some(NodeId::from_u128(3)), id: RequestId::from_u128(7) };

/// Handles a request that the relay could not forward. The request's class selects the behaviour.
fn on_failure(request: Request, failure: Failure) {
    match request.class.as_str() {
        "retried" => request.spawn(async move { Ok(format!("{:?}", failure.outcome).into()) }),
        "waits" => request.spawn(pending()),
        _ => request.reply(Err(failure)),
    }
}

/// Forwards every request to one session.
struct Forwarder(Session);

impl SessionHandler for Forwarder {
    fn request(&self, _: &Session, mut request: Request) {
        if request.class == "overdue" {
            request.deadline = Instant::now() - Duration::from_secs(1);
        }
        request.forward(&self.0, on_failure);
    }
}

/// A caller that is connected to a worker through a relay node.
struct Relay {
    /// The caller's session with the relay.
    caller: Session,
    /// The relay's session with the caller.
    caller_side: Session,
    /// The relay's session with the worker.
    worker_side: Session,
    /// The worker's session with the relay.
    worker: Session,
    /// The requests that reach the worker.
    inbox: Inbox,
}

async fn start_relay(carrier: Carrier) -> Relay {
    let (worker_side, worker, inbox) = inbox_sessions(carrier).await;
    let (dialed, accepted) = authenticated_pair(carrier).await;
    let caller_side = start(accepted, Arc::new(Forwarder(worker_side.clone())));
    Relay { caller: start(dialed, Arc::new(RejectAll)), caller_side, worker_side, worker, inbox }
}

async fn replies_and_failures_are_relayed_unchanged(carrier: Carrier) {
    let mut relay = start_relay(carrier).await;
    let mut calls = JoinSet::new();
    for number in 0..200_u32 {
        let caller = relay.caller.clone();
        calls.spawn(async move {
            let body = vec![number as u8; if number % 50 == 0 { 200_000 } else { 64 }];
            assert_eq!(caller.request(HEAD, body.clone(), REQUEST_TIMEOUT).await.unwrap(), body);
        });
    }
    for _ in 0..200 {
        let mut request = relay.inbox.request().await;
        assert_eq!(request.head(), HEAD);
        let body = std::mem::take(&mut request.body);
        request.reply(Ok(body));
    }
    calls.join_all().await;
    let failure = Failure { code: Code::Conflict, message: "no".to_owned(), outcome: Outcome::Done };
    let reject = async { relay.inbox.request().await.reply(Err(failure.clone())) };
    let (result, ()) = tokio::join!(relay.caller.request(HEAD, "", REQUEST_TIMEOUT), reject);
    assert_eq!(result, Err(failure));
    assert_eq!((relay.worker_side.pending_calls(), relay.caller_side.inbound_request_count()), (0, 0));
}

async fn the_deadline_is_propagated(carrier: Carrier) {
    let mut relay = start_relay(carrier).await;
    let timeout = Duration::from_millis(1500);
    let started = Instant::now();
    let call = async {
        let error = relay.caller.request(HEAD, "", timeout).await.unwrap_err();
        assert_eq!((error.code, error.outcome), (Code::Timeout, Outcome::Unknown));
    };
    let work = async {
        let request = relay.inbox.request().await;
        assert!(request.deadline > started && request.deadline <= Instant::now() + timeout);
        wait_for_cancel(request).await;
    };
    tokio::join!(call, work);
}

async fn an_overdue_request_is_not_forwarded(carrier: Carrier) {
    let mut relay = start_relay(carrier).await;
    let error = relay.caller.request("overdue", "", REQUEST_TIMEOUT).await.unwrap_err();
    assert_eq!((error.code, error.outcome), (Code::Timeout, Outcome::NotDone), "{error}");
    let reply = async { relay.inbox.request().await.reply(Ok("in time".into())) };
    assert_eq!(tokio::join!(relay.caller.request(HEAD, "", REQUEST_TIMEOUT), reply).0.unwrap(), "in time");
}

async fn a_cancellation_reaches_the_worker(carrier: Carrier) {
    let mut relay = start_relay(carrier).await;
    let request = tokio::select! {
        _ = relay.caller.request(HEAD, "", REQUEST_TIMEOUT) => panic!("the request completed without a reply"),
        request = relay.inbox.request() => request,
    };
    wait_for_cancel(request).await;
    assert_eq!(
        (
            relay.worker_side.pending_calls(),
            relay.caller_side.inbound_request_count(),
            relay.worker.inbound_request_count()
        ),
        (0, 0, 0)
    );
}

async fn losing_the_caller_cancels_the_request_on_the_worker(carrier: Carrier) {
    let mut relay = start_relay(carrier).await;
    let disconnect = async {
        let request = relay.inbox.request().await;
        relay.caller_side.abort();
        wait_for_cancel(request).await;
    };
    let (result, ()) = tokio::join!(relay.caller.request(HEAD, "", REQUEST_TIMEOUT), disconnect);
    assert_eq!(result.unwrap_err().outcome, Outcome::Unknown);
}

async fn losing_the_worker_makes_the_outcome_unknown(carrier: Carrier) {
    let mut relay = start_relay(carrier).await;
    let disconnect = async {
        let _request = relay.inbox.request().await;
        relay.worker.abort();
        relay.worker_side.closed().await;
    };
    let (result, ()) = tokio::join!(relay.caller.request(HEAD, "", REQUEST_TIMEOUT), disconnect);
    let failure = result.unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::Unavailable, Outcome::Unknown), "{failure}");
    assert!(!relay.caller.is_closed());
}

async fn a_request_forwarded_to_a_closed_session_is_not_done(carrier: Carrier) {
    let relay = start_relay(carrier).await;
    relay.worker_side.close(Failure::new(Code::NotOwner, "the worker has moved"));
    let failure = relay.caller.request(HEAD, "", REQUEST_TIMEOUT).await.unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::Unavailable, Outcome::NotDone), "{failure}");
    assert!(failure.message.contains("the worker has moved"), "{failure}");
}

async fn a_failed_request_can_be_retried(carrier: Carrier) {
    let mut relay = start_relay(carrier).await;
    let reject = async { relay.inbox.request().await.reply(Err(Failure::new(Code::NotOwner, "not here"))) };
    assert_eq!(tokio::join!(relay.caller.request("retried", "", REQUEST_TIMEOUT), reject).0.unwrap(), "NotDone");
    relay.worker.abort();
    relay.worker_side.closed().await;
    // The second attempt is cancelled at the caller's deadline.
    let result = relay.caller.request("waits", "", Duration::from_millis(300)).await;
    assert_eq!(result.unwrap_err().code, Code::Timeout);
    while relay.caller_side.inbound_request_count() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
