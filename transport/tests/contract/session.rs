//! Requests, notifications and session shutdown, over every carrier.

use crate::harness::with_timeout;
use crate::inbox::{
    EchoHandler, Inbox, Incoming, REQUEST_TIMEOUT, authenticated_pair, echo_sessions, fake_authenticated,
    in_memory_sessions, inbox_sessions, start, wait_for_cancel,
};
use longshore_transport::{
    Carrier, CloseInfo, Head, Link, RejectAll, Request, Session, SessionHandler, SessionOptions, memory_pair,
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
    let (worker, control) = echo_sessions(carrier).await;
    for number in 0..100_u32 {
        let body = number.to_be_bytes().to_vec();
        assert_eq!(worker.request("echo", body.clone(), REQUEST_TIMEOUT).await.unwrap(), body);
    }
    let mut concurrent = JoinSet::new();
    for number in 0..300_u32 {
        let worker = worker.clone();
        concurrent.spawn(async move {
            let body = vec![number as u8; if number % 50 == 0 { 300_000 } else { 40 }];
            assert_eq!(worker.request("echo", body.clone(), REQUEST_TIMEOUT).await.unwrap(), body);
        });
    }
    concurrent.join_all().await;
    assert_eq!((worker.pending_calls(), control.inbound_request_count()), (0, 0));
    assert_eq!(control.peer().carrier, carrier);
}

async fn a_large_request_and_its_reply_arrive_intact(carrier: Carrier) {
    let (worker, _control) = echo_sessions(carrier).await;
    let body: Vec<u8> = (0..1_500_000_u32).map(|index| (index.wrapping_mul(0x9e37_79b1) >> 24) as u8).collect();
    assert!(worker.request("echo", body.clone(), REQUEST_TIMEOUT).await.unwrap() == body);
    let too_large = worker.request("echo", vec![0; 3 * 1024 * 1024], REQUEST_TIMEOUT).await.unwrap_err();
    assert_eq!((too_large.code, too_large.outcome), (Code::TooLarge, Outcome::NotDone));
    assert!(worker.request("echo", "still there", REQUEST_TIMEOUT).await.is_ok());
}

async fn the_head_and_the_deadline_reach_the_peer(carrier: Carrier) {
    let (worker, _control, mut inbox) = inbox_sessions(carrier).await;
    let head = Head { class: "echo", worker: Some(NodeId::from(9)), id: RequestId::from_u128(7) };
    for request_timeout in [Duration::from_millis(200), Duration::from_millis(1600)] {
        let started = Instant::now();
        let call = async {
            let error = worker.request(head, "slow", request_timeout).await.unwrap_err();
            assert_eq!((error.code, error.outcome), (Code::Timeout, Outcome::Unknown));
            assert!(started.elapsed() >= request_timeout);
        };
        let serve = async {
            let request = inbox.request().await;
            assert_eq!((request.head(), &request.body[..]), (head, &b"slow"[..]));
            assert!(
                request.deadline >= started + request_timeout
                    && request.deadline <= Instant::now() + request_timeout + REQUEST_TIMEOUT / 1000
            );
            wait_for_cancel(request).await;
        };
        tokio::join!(call, serve);
    }
}

async fn failures_reach_the_caller_unchanged(carrier: Carrier) {
    let (worker, _control, mut inbox) = inbox_sessions(carrier).await;
    let rejection = Failure { code: Code::Conflict, message: "no".to_owned(), outcome: Outcome::Done };
    let call = worker.request("any", "", REQUEST_TIMEOUT);
    let (result, ()) = tokio::join!(call, async { inbox.request().await.reply(Err(rejection.clone())) });
    assert_eq!(result, Err(rejection));

    let call = worker.request("any", "", REQUEST_TIMEOUT);
    let (dropped, ()) = tokio::join!(call, async { drop(inbox.request().await) });
    assert!(dropped.is_err_and(|failure| (failure.code, failure.outcome) == (Code::Internal, Outcome::Unknown)));

    let call = worker.request("any", "", REQUEST_TIMEOUT);
    let (large, ()) = tokio::join!(call, async { inbox.request().await.reply(Ok(vec![0; 3_000_000].into())) });
    assert!(large.is_err_and(|failure| (failure.code, failure.outcome) == (Code::TooLarge, Outcome::Done)));
}

async fn a_dropped_call_is_cancelled_at_the_peer(carrier: Carrier) {
    let (worker, control, mut inbox) = inbox_sessions(carrier).await;
    let request = tokio::select! {
        _ = worker.request("any", "", REQUEST_TIMEOUT) => panic!("the request completed without a reply"),
        request = inbox.request() => request,
    };
    wait_for_cancel(request).await;
    assert_eq!((worker.pending_calls(), control.inbound_request_count()), (0, 0));
}

async fn queued_messages_are_sent_before_the_goodbye(carrier: Carrier) {
    let (dialed, accepted) = authenticated_pair(carrier).await;
    let (mut worker_inbox, handler) = Inbox::new();
    let worker = start(dialed, handler);
    let (mut inbox, handler) = Inbox::new();
    let control = start(accepted, handler);
    let shut_down = async {
        let request = inbox.request().await;
        for number in 0..50_u8 {
            control.notify("count", vec![number; 10_000]).await.unwrap();
        }
        request.reply(Ok(vec![9; 500_000].into()));
        control.close(Failure::new(Code::Unavailable, "this node is leaving"));
        let error = control.request("late", "", REQUEST_TIMEOUT).await.unwrap_err();
        assert_eq!((error.code, error.outcome), (Code::Unavailable, Outcome::NotDone));
    };
    let (result, ()) = tokio::join!(worker.request("last", "", REQUEST_TIMEOUT), shut_down);
    assert!(result.unwrap() == vec![9; 500_000]);
    for number in 0..50_u8 {
        let incoming = worker_inbox.next().await;
        assert!(
            matches!(incoming, Some(Incoming::Notification(class, body)) if class == "count" && body == vec![number; 10_000])
        );
    }
    assert!(worker_inbox.next().await.is_none(), "the handler is dropped");
    assert_eq!(worker.closed().await.reason.message, "this node is leaving");
}

async fn a_redirect_reaches_the_dialer(carrier: Carrier) {
    let (worker, control, _inbox) = inbox_sessions(carrier).await;
    let close_info = CloseInfo {
        reason: Failure::new(Code::NotOwner, "another node owns this worker"),
        retry_after: Some(Duration::from_millis(1500)),
        redirect_to: vec!["longshore://a.example:8137;transport=tls".parse().unwrap()],
    };
    control.close(close_info.clone());
    assert_eq!(control.close_info(), Some(close_info.clone()));
    assert_eq!((worker.closed().await, control.closed().await), (close_info.clone(), close_info));
    let error = worker.request("late", "", REQUEST_TIMEOUT).await.unwrap_err();
    assert_eq!(error.outcome, Outcome::NotDone);
    assert!(error.message.contains("another node owns this worker"), "{error}");
}

async fn an_abort_makes_the_outcome_unknown(carrier: Carrier) {
    let (worker, control, mut inbox) = inbox_sessions(carrier).await;
    let abort = async {
        let request = inbox.request().await;
        control.abort();
        wait_for_cancel(request).await;
    };
    let (result, ()) = tokio::join!(worker.request("any", "", REQUEST_TIMEOUT), abort);
    assert_eq!(result.unwrap_err().outcome, Outcome::Unknown, "the request arrived and may have been executed");
    worker.closed().await;
    assert!(worker.is_closed() && inbox.next().await.is_none());
}

async fn a_session_runs_inside_a_stream(carrier: Carrier) {
    let (outer, _control, mut inbox) = inbox_sessions(carrier).await;
    let client_link = Link::tunnel(outer.open("tunnel", "").await.unwrap());
    let server_link = Link::tunnel(inbox.stream().await);
    let inner = start(fake_authenticated(client_link, true), Arc::new(RejectAll));
    let other = start(fake_authenticated(server_link, false), Arc::new(EchoHandler::default()));
    for size in [0, 10, 1_500_000] {
        assert!(inner.request("echo", vec![7; size], REQUEST_TIMEOUT).await.unwrap() == vec![7; size]);
    }
    inner.close(Failure::new(Code::Conflict, "enough"));
    assert_eq!(other.closed().await.reason.message, "enough");
    assert!(!outer.is_closed());
}

#[tokio::test]
async fn dropping_the_last_handle_closes_the_session() {
    let (client, server) = in_memory_sessions(&SessionOptions::default(), Arc::new(EchoHandler::default()));
    let second = client.clone();
    drop(client);
    assert!(with_timeout(second.request("echo", "", REQUEST_TIMEOUT)).await.is_ok());
    drop(second);
    assert_eq!(with_timeout(server.closed()).await.reason.message, "the session is no longer used");
}

#[tokio::test]
async fn a_disconnect_without_a_goodbye_is_detected() {
    let (a, b) = memory_pair();
    let session = start(fake_authenticated(a, true), Arc::new(RejectAll));
    drop(b);
    let close_info = with_timeout(session.closed()).await;
    assert!(close_info.reason.message.contains("without a goodbye"), "{close_info:?}");
}

#[tokio::test]
async fn a_panic_in_the_handler_closes_the_session() {
    struct PanickingHandler;
    impl SessionHandler for PanickingHandler {
        fn request(&self, _: &Session, _: Request) {
            panic!("simulated handler panic");
        }
    }
    let (client, server) = in_memory_sessions(&SessionOptions::default(), Arc::new(PanickingHandler));
    let failure = with_timeout(client.request("any", "", REQUEST_TIMEOUT)).await.unwrap_err();
    assert_eq!(failure.outcome, Outcome::Unknown);
    assert_eq!(with_timeout(server.closed()).await.reason.code, Code::Internal);
}

#[tokio::test]
async fn requests_over_the_limit_are_busy_and_the_session_stays_open() {
    let ping_every = Duration::from_millis(20);
    let lost_after = Duration::from_millis(400);
    let options = SessionOptions {
        ping_interval: ping_every,
        liveness_timeout: lost_after,
        max_requests: 2,
        ..SessionOptions::default()
    };
    let (mut inbox, handler) = Inbox::new();
    let (client, server) = in_memory_sessions(&options, handler);
    let mut hanging = JoinSet::new();
    for _ in 0..3 {
        let client = client.clone();
        hanging.spawn(async move { client.request("any", "", REQUEST_TIMEOUT).await });
    }
    let failure = with_timeout(hanging.join_next()).await.unwrap().unwrap().unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::Busy, Outcome::NotDone));
    // No request gets a reply for longer than the liveness timeout, but pings keep the session open.
    assert!(timeout(2 * lost_after, client.closed()).await.is_err());
    assert!(client.rtt().is_some() && server.inbound_request_count() == 2);
    inbox.request().await.reply(Ok("answered".into()));
    assert_eq!(with_timeout(hanging.join_next()).await.unwrap().unwrap().unwrap(), "answered");
}

#[tokio::test]
async fn a_suspended_process_keeps_its_session() {
    let ping_every = Duration::from_millis(100);
    let lost_after = Duration::from_millis(500);
    let options =
        SessionOptions { ping_interval: ping_every, liveness_timeout: lost_after, ..SessionOptions::default() };
    let (client, _there) = in_memory_sessions(&options, Arc::new(EchoHandler::default()));
    assert!(with_timeout(client.request("echo", "before", REQUEST_TIMEOUT)).await.is_ok());
    // Block the runtime's only thread, which suspends both ends.
    std::thread::sleep(3 * lost_after);
    assert!(timeout(lost_after / 2, client.closed()).await.is_err(), "{:?}", client.close_info());
    assert!(with_timeout(client.request("echo", "after", REQUEST_TIMEOUT)).await.is_ok());
}
