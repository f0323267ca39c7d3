//! Requests, notifications and session shutdown, over every carrier.

use crate::harness::with_timeout;
use crate::inbox::{Arrival, Echo, Inbox, PATIENCE, cancelled, echo, ends, in_memory, proven, session, start};
use longshore_transport::{
    Carrier, Ending, Head, Link, RefuseAll, Request, Service, Session, SessionOptions, memory_pair,
};
use longshore_wire::{Code, Failure, NodeId, Outcome, RequestId};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

on_every_carrier!(
    each_request_gets_its_reply,
    a_large_request_and_its_reply_arrive_intact,
    the_head_and_the_deadline_reach_the_peer,
    failures_reach_the_caller_unchanged,
    a_dropped_call_is_cancelled_at_the_peer,
    queued_messages_are_sent_before_the_goodbye,
    a_redirect_reaches_the_dialer,
    an_abort_makes_the_outcome_unknown,
    a_session_runs_inside_a_stream,
);

async fn each_request_gets_its_reply(carrier: Carrier) {
    let (worker, control) = echo(carrier).await;
    for number in 0..100_u32 {
        let body = number.to_be_bytes().to_vec();
        assert_eq!(worker.request("echo", body.clone(), PATIENCE).await.unwrap(), body);
    }
    let mut at_once = JoinSet::new();
    for number in 0..300_u32 {
        let worker = worker.clone();
        at_once.spawn(async move {
            let body = vec![number as u8; if number % 50 == 0 { 300_000 } else { 40 }];
            assert_eq!(worker.request("echo", body.clone(), PATIENCE).await.unwrap(), body);
        });
    }
    at_once.join_all().await;
    assert_eq!((worker.calls(), control.served()), (0, 0));
    assert_eq!(control.peer().carrier, carrier);
}

async fn a_large_request_and_its_reply_arrive_intact(carrier: Carrier) {
    let (worker, _control) = echo(carrier).await;
    let body: Vec<u8> = (0..1_500_000_u32).map(|at| (at.wrapping_mul(0x9e37_79b1) >> 24) as u8).collect();
    assert!(worker.request("echo", body.clone(), PATIENCE).await.unwrap() == body);
    let too_large = worker.request("echo", vec![0; 3 * 1024 * 1024], PATIENCE).await.unwrap_err();
    assert_eq!((too_large.code, too_large.outcome), (Code::TooLarge, Outcome::NotDone));
    assert!(worker.request("echo", "still there", PATIENCE).await.is_ok());
}

async fn the_head_and_the_deadline_reach_the_peer(carrier: Carrier) {
    let (worker, _control, mut inbox) = session(carrier).await;
    let head = Head { class: "echo", worker: Some(NodeId::from(9)), id: RequestId::from_u128(7) };
    for given in [Duration::from_millis(200), Duration::from_millis(1600)] {
        let begun = Instant::now();
        let ask = async {
            let late = worker.request(head, "slow", given).await.unwrap_err();
            assert_eq!((late.code, late.outcome), (Code::Timeout, Outcome::Unknown));
            assert!(begun.elapsed() >= given);
        };
        let serve = async {
            let request = inbox.request().await;
            assert_eq!((request.head(), &request.body[..]), (head, &b"slow"[..]));
            assert!(request.deadline >= begun + given && request.deadline <= Instant::now() + given + PATIENCE / 1000);
            cancelled(request).await;
        };
        tokio::join!(ask, serve);
    }
}

async fn failures_reach_the_caller_unchanged(carrier: Carrier) {
    let (worker, _control, mut inbox) = session(carrier).await;
    let refusal = Failure { code: Code::Conflict, message: "no".to_owned(), outcome: Outcome::Done };
    let ask = worker.request("any", "", PATIENCE);
    let (asked, ()) = tokio::join!(ask, async { inbox.request().await.reply(Err(refusal.clone())) });
    assert_eq!(asked, Err(refusal));

    let ask = worker.request("any", "", PATIENCE);
    let (dropped, ()) = tokio::join!(ask, async { drop(inbox.request().await) });
    assert!(dropped.is_err_and(|failure| (failure.code, failure.outcome) == (Code::Internal, Outcome::Unknown)));

    let ask = worker.request("any", "", PATIENCE);
    let (large, ()) = tokio::join!(ask, async { inbox.request().await.reply(Ok(vec![0; 3_000_000].into())) });
    assert!(large.is_err_and(|failure| (failure.code, failure.outcome) == (Code::TooLarge, Outcome::Done)));
}

async fn a_dropped_call_is_cancelled_at_the_peer(carrier: Carrier) {
    let (worker, control, mut inbox) = session(carrier).await;
    let request = tokio::select! {
        _ = worker.request("any", "", PATIENCE) => panic!("the request completed without a reply"),
        request = inbox.request() => request,
    };
    cancelled(request).await;
    assert_eq!((worker.calls(), control.served()), (0, 0));
}

async fn queued_messages_are_sent_before_the_goodbye(carrier: Carrier) {
    let (dialled, accepted) = ends(carrier).await;
    let (mut at_worker, service) = Inbox::new();
    let worker = start(dialled, service);
    let (mut inbox, service) = Inbox::new();
    let control = start(accepted, service);
    let leave = async {
        let request = inbox.request().await;
        for number in 0..50_u8 {
            control.notify("count", vec![number; 10_000]).await.unwrap();
        }
        request.reply(Ok(vec![9; 500_000].into()));
        control.close(Failure::new(Code::Unavailable, "this node is leaving"));
        let late = control.request("late", "", PATIENCE).await.unwrap_err();
        assert_eq!((late.code, late.outcome), (Code::Unavailable, Outcome::NotDone));
    };
    let (asked, ()) = tokio::join!(worker.request("last", "", PATIENCE), leave);
    assert!(asked.unwrap() == vec![9; 500_000]);
    for number in 0..50_u8 {
        let arrival = at_worker.next().await;
        assert!(
            matches!(arrival, Some(Arrival::Notice(class, body)) if class == "count" && body == vec![number; 10_000])
        );
    }
    assert!(at_worker.next().await.is_none(), "the handler is dropped");
    assert_eq!(worker.closed().await.reason.message, "this node is leaving");
}

async fn a_redirect_reaches_the_dialer(carrier: Carrier) {
    let (worker, control, _inbox) = session(carrier).await;
    let ending = Ending {
        reason: Failure::new(Code::NotOwner, "another node owns this worker"),
        retry_after: Some(Duration::from_millis(1500)),
        go_to: vec!["longshore://a.example:8137;transport=tls".parse().unwrap()],
    };
    control.close(ending.clone());
    assert_eq!(control.ending(), Some(ending.clone()));
    assert_eq!((worker.closed().await, control.closed().await), (ending.clone(), ending));
    let late = worker.request("late", "", PATIENCE).await.unwrap_err();
    assert_eq!(late.outcome, Outcome::NotDone);
    assert!(late.message.contains("another node owns this worker"), "{late}");
}

async fn an_abort_makes_the_outcome_unknown(carrier: Carrier) {
    let (worker, control, mut inbox) = session(carrier).await;
    let cut = async {
        let request = inbox.request().await;
        control.abort();
        cancelled(request).await;
    };
    let (asked, ()) = tokio::join!(worker.request("any", "", PATIENCE), cut);
    assert_eq!(asked.unwrap_err().outcome, Outcome::Unknown, "the request arrived and may have been executed");
    worker.closed().await;
    assert!(worker.is_closed() && inbox.next().await.is_none());
}

async fn a_session_runs_inside_a_stream(carrier: Carrier) {
    let (outer, _control, mut inbox) = session(carrier).await;
    let near = Link::tunnel(outer.open("tunnel", "").await.unwrap());
    let far = Link::tunnel(inbox.stream().await);
    let inner = start(proven(near, true), Arc::new(RefuseAll));
    let other = start(proven(far, false), Arc::new(Echo::default()));
    for size in [0, 10, 1_500_000] {
        assert!(inner.request("echo", vec![7; size], PATIENCE).await.unwrap() == vec![7; size]);
    }
    inner.close(Failure::new(Code::Conflict, "enough"));
    assert_eq!(other.closed().await.reason.message, "enough");
    assert!(!outer.is_closed());
}

#[tokio::test]
async fn dropping_the_last_handle_closes_the_session() {
    let (here, there) = in_memory(&SessionOptions::default(), Arc::new(Echo::default()));
    let second = here.clone();
    drop(here);
    assert!(with_timeout(second.request("echo", "", PATIENCE)).await.is_ok());
    drop(second);
    assert_eq!(with_timeout(there.closed()).await.reason.message, "the session is no longer used");
}

#[tokio::test]
async fn a_disconnect_without_a_goodbye_is_detected() {
    let (a, b) = memory_pair();
    let session = start(proven(a, true), Arc::new(RefuseAll));
    drop(b);
    let ending = with_timeout(session.closed()).await;
    assert!(ending.reason.message.contains("without a goodbye"), "{ending:?}");
}

#[tokio::test]
async fn a_panic_in_the_handler_closes_the_session() {
    struct Panics;
    impl Service for Panics {
        fn request(&self, _: &Session, _: Request) {
            panic!("simulated handler panic");
        }
    }
    let (here, there) = in_memory(&SessionOptions::default(), Arc::new(Panics));
    let lost = with_timeout(here.request("any", "", PATIENCE)).await.unwrap_err();
    assert_eq!(lost.outcome, Outcome::Unknown);
    assert_eq!(with_timeout(there.closed()).await.reason.code, Code::Internal);
}

#[tokio::test]
async fn requests_over_the_limit_are_busy_and_the_session_stays_open() {
    let ping_every = Duration::from_millis(20);
    let lost_after = Duration::from_millis(400);
    let options = SessionOptions { ping_every, lost_after, max_requests: 2, ..SessionOptions::default() };
    let (mut inbox, service) = Inbox::new();
    let (here, there) = in_memory(&options, service);
    let mut hanging = JoinSet::new();
    for _ in 0..3 {
        let here = here.clone();
        hanging.spawn(async move { here.request("any", "", PATIENCE).await });
    }
    let failure = with_timeout(hanging.join_next()).await.unwrap().unwrap().unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::Busy, Outcome::NotDone));
    // No request gets a reply for longer than the liveness timeout, but pings keep the session open.
    assert!(timeout(2 * lost_after, here.closed()).await.is_err());
    assert!(here.rtt().is_some() && there.served() == 2);
    inbox.request().await.reply(Ok("answered".into()));
    assert_eq!(with_timeout(hanging.join_next()).await.unwrap().unwrap().unwrap(), "answered");
}

#[tokio::test]
async fn a_suspended_process_keeps_its_session() {
    let ping_every = Duration::from_millis(100);
    let lost_after = Duration::from_millis(500);
    let options = SessionOptions { ping_every, lost_after, ..SessionOptions::default() };
    let (here, _there) = in_memory(&options, Arc::new(Echo::default()));
    assert!(with_timeout(here.request("echo", "before", PATIENCE)).await.is_ok());
    // Block the runtime's only thread, which suspends both ends.
    std::thread::sleep(3 * lost_after);
    assert!(timeout(lost_after / 2, here.closed()).await.is_err(), "{:?}", here.ending());
    assert!(with_timeout(here.request("echo", "after", PATIENCE)).await.is_ok());
}
