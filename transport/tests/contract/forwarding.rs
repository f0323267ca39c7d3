//! Request forwarding through a relay node, over every carrier.

use crate::inbox::{Inbox, PATIENCE, cancelled, ends, session, start};
use longshore_transport::{Carrier, Head, RefuseAll, Request, Service, Session};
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

impl Service for Forwarder {
    fn request(&self, _: &Session, mut request: Request) {
        if request.class == "overdue" {
            request.deadline = Instant::now() - Duration::from_secs(1);
        }
        request.forward(&self.0, on_failure);
    }
}

/// A caller that is connected to a worker through a relay node.
struct Line {
    caller: Session,
    /// The relay's session with the caller.
    near: Session,
    /// The relay's session with the worker.
    far: Session,
    worker: Session,
    inbox: Inbox,
}

async fn start_relay(carrier: Carrier) -> Line {
    let (far, worker, inbox) = session(carrier).await;
    let (dialled, accepted) = ends(carrier).await;
    let near = start(accepted, Arc::new(Forwarder(far.clone())));
    Line { caller: start(dialled, Arc::new(RefuseAll)), near, far, worker, inbox }
}

async fn replies_and_failures_are_relayed_unchanged(carrier: Carrier) {
    let mut line = start_relay(carrier).await;
    let mut calls = JoinSet::new();
    for number in 0..200_u32 {
        let caller = line.caller.clone();
        calls.spawn(async move {
            let body = vec![number as u8; if number % 50 == 0 { 200_000 } else { 64 }];
            assert_eq!(caller.request(HEAD, body.clone(), PATIENCE).await.unwrap(), body);
        });
    }
    for _ in 0..200 {
        let mut request = line.inbox.request().await;
        assert_eq!(request.head(), HEAD);
        let body = std::mem::take(&mut request.body);
        request.reply(Ok(body));
    }
    calls.join_all().await;
    let sent = Failure { code: Code::Conflict, message: "no".to_owned(), outcome: Outcome::Done };
    let refuse = async { line.inbox.request().await.reply(Err(sent.clone())) };
    let (failed, ()) = tokio::join!(line.caller.request(HEAD, "", PATIENCE), refuse);
    assert_eq!(failed, Err(sent));
    assert_eq!((line.far.calls(), line.near.served()), (0, 0));
}

async fn the_deadline_is_propagated(carrier: Carrier) {
    let mut line = start_relay(carrier).await;
    let given = Duration::from_millis(1500);
    let begun = Instant::now();
    let call = async {
        let late = line.caller.request(HEAD, "", given).await.unwrap_err();
        assert_eq!((late.code, late.outcome), (Code::Timeout, Outcome::Unknown));
    };
    let work = async {
        let request = line.inbox.request().await;
        assert!(request.deadline > begun && request.deadline <= Instant::now() + given);
        cancelled(request).await;
    };
    tokio::join!(call, work);
}

async fn an_overdue_request_is_not_forwarded(carrier: Carrier) {
    let mut line = start_relay(carrier).await;
    let late = line.caller.request("overdue", "", PATIENCE).await.unwrap_err();
    assert_eq!((late.code, late.outcome), (Code::Timeout, Outcome::NotDone), "{late}");
    let reply = async { line.inbox.request().await.reply(Ok("in time".into())) };
    assert_eq!(tokio::join!(line.caller.request(HEAD, "", PATIENCE), reply).0.unwrap(), "in time");
}

async fn a_cancellation_reaches_the_worker(carrier: Carrier) {
    let mut line = start_relay(carrier).await;
    let request = tokio::select! {
        _ = line.caller.request(HEAD, "", PATIENCE) => panic!("the request completed without a reply"),
        request = line.inbox.request() => request,
    };
    cancelled(request).await;
    assert_eq!((line.far.calls(), line.near.served(), line.worker.served()), (0, 0, 0));
}

async fn losing_the_caller_cancels_the_request_on_the_worker(carrier: Carrier) {
    let mut line = start_relay(carrier).await;
    let cut = async {
        let request = line.inbox.request().await;
        line.near.abort();
        cancelled(request).await;
    };
    let (called, ()) = tokio::join!(line.caller.request(HEAD, "", PATIENCE), cut);
    assert_eq!(called.unwrap_err().outcome, Outcome::Unknown);
}

async fn losing_the_worker_makes_the_outcome_unknown(carrier: Carrier) {
    let mut line = start_relay(carrier).await;
    let cut = async {
        let _request = line.inbox.request().await;
        line.worker.abort();
        line.far.closed().await;
    };
    let (called, ()) = tokio::join!(line.caller.request(HEAD, "", PATIENCE), cut);
    let failure = called.unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::Unavailable, Outcome::Unknown), "{failure}");
    assert!(!line.caller.is_closed());
}

async fn a_request_forwarded_to_a_closed_session_is_not_done(carrier: Carrier) {
    let line = start_relay(carrier).await;
    line.far.close(Failure::new(Code::NotOwner, "the worker has moved"));
    let failure = line.caller.request(HEAD, "", PATIENCE).await.unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::Unavailable, Outcome::NotDone), "{failure}");
    assert!(failure.message.contains("the worker has moved"), "{failure}");
}

async fn a_failed_request_can_be_retried(carrier: Carrier) {
    let mut line = start_relay(carrier).await;
    let refuse = async { line.inbox.request().await.reply(Err(Failure::new(Code::NotOwner, "not here"))) };
    assert_eq!(tokio::join!(line.caller.request("retried", "", PATIENCE), refuse).0.unwrap(), "NotDone");
    line.worker.abort();
    line.far.closed().await;
    // The second attempt is cancelled at the caller's deadline.
    let waiting = line.caller.request("waits", "", Duration::from_millis(300)).await;
    assert_eq!(waiting.unwrap_err().code, Code::Timeout);
    while line.near.served() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}
